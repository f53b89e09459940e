//! Opens a gateway's stored responses, and reports on them to `starling status`.

use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use starling_actors::node_status::update_node_status;
use starling_cluster::mesh::Mesh;
use starling_gateway::Limits;
use starling_platform::thread::spawn_blocking;
use starling_response_store::{DatabaseError, ResponseTable};
use thiserror::Error;
use tokio::time::sleep;

use crate::node::data_dir::RESPONSES_DIR;

const REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// How long an eviction stays in the status.
const EVICTION_REPORT_DURATION: Duration = Duration::from_secs(600);

/// The stored responses in the data directory are unusable.
#[derive(Debug, Error)]
#[error("stored responses in {dir}: {cause}")]
pub struct OpenError {
    dir: PathBuf,
    cause: DatabaseError,
}

/// Closes the file when dropped, since this process may start another node on the directory.
#[derive(Debug)]
pub(crate) struct OpenTable(pub(crate) Arc<ResponseTable>);

impl Drop for OpenTable {
    fn drop(&mut self) {
        self.0.close();
    }
}

/// Loads the responses. If storage is disabled, removes them, because they would never expire.
pub(crate) async fn open(data_dir: &Path, limits: &Limits) -> Result<Option<OpenTable>, OpenError> {
    let dir = data_dir.join(RESPONSES_DIR);
    let capacity = limits.response_store_size;
    let ttl = limits.response_store_ttl;

    let opening = spawn_blocking(move || {
        let opened = match capacity {
            0 => remove(&dir).map(|()| None),
            _ => ResponseTable::open(&dir, capacity, ttl).map(Some),
        };
        opened.map_err(|cause| OpenError { dir, cause })
    });
    let table = opening
        .await
        .expect("loading the responses does not panic")?;
    Ok(table.map(|table| OpenTable(Arc::new(table))))
}

fn remove(dir: &Path) -> Result<(), DatabaseError> {
    match std::fs::remove_dir_all(dir) {
        Ok(()) => tracing::warn!("removed the stored responses, as --response-store-size is 0"),
        Err(error) if error.kind() == ErrorKind::NotFound => {}
        Err(error) => return Err(error.into()),
    }
    Ok(())
}

/// Runs until the node stops.
pub(crate) async fn report(mesh: Mesh, table: Arc<ResponseTable>) {
    loop {
        mesh.report_write("response-store", &table.check_disk());
        let evicted_at = table.evicted_at();
        let is_evicting = evicted_at.is_some_and(|at| at.elapsed() < EVICTION_REPORT_DURATION);
        update_node_status(&mesh, |status| status.is_evicting_responses = is_evicting);
        sleep(REPORT_INTERVAL).await;
    }
}
