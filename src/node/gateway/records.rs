//! Starts a gateway's request records, and reports on them to `starling status`.

use std::path::Path;

use starling_actors::node_status::update_node_status;
use starling_cluster::mesh::Mesh;
use starling_cluster::supervision::{SupervisorError, SupervisorHandle};
use starling_records::Retention;
use starling_records::actor::Records;

use crate::config::Config;
use crate::node::data_dir::RECORDS_DIR;

pub(crate) async fn start(
    config: &Config,
    data_dir: &Path,
    mesh: &Mesh,
    supervisor: &SupervisorHandle,
) -> Result<Records, SupervisorError> {
    let retention = Retention {
        time: config.request_records_time,
        bytes: config.request_records_size,
    };
    let report = |mesh: &Mesh, is_evicting| {
        update_node_status(mesh, |status| status.is_evicting_records = is_evicting);
    };
    Records::start(
        mesh,
        supervisor,
        data_dir.join(RECORDS_DIR),
        retention,
        report,
    )
    .await
}
