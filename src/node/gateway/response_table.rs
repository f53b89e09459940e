//! Opens a gateway's stored responses, and reports on them to `starling status`.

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

/// Loads the responses. If storage is disabled, leaves them for a later start that enables it.
pub(crate) async fn open(data_dir: &Path, limits: &Limits) -> Result<Option<OpenTable>, OpenError> {
    let dir = data_dir.join(RESPONSES_DIR);
    let capacity = limits.response_store_size;
    let ttl = limits.response_store_ttl;

    if capacity == 0 {
        if dir.exists() {
            tracing::warn!(
                dir = %dir.display(),
                "--response-store-size is 0, so the responses stored earlier are neither served nor expired; remove the directory to erase them"
            );
        }
        return Ok(None);
    }

    let opening = spawn_blocking(move || {
        ResponseTable::open(&dir, capacity, ttl).map_err(|cause| OpenError { dir, cause })
    });
    let table = opening
        .await
        .expect("loading the responses does not panic")?;
    Ok(Some(OpenTable(Arc::new(table))))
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

#[cfg(test)]
mod tests {
    use starling_response_store::ResponseId;

    use super::*;

    #[tokio::test]
    async fn turning_storage_off_keeps_what_was_stored() {
        let data_dir = tempfile::tempdir().unwrap();
        let on = Limits::default();
        let off = Limits {
            response_store_size: 0,
            ..Limits::default()
        };
        let id = ResponseId::random();

        let opened = open(data_dir.path(), &on).await.unwrap().unwrap();
        let (table, now) = (&opened.0, std::time::Instant::now());
        table.enlist(id, &table.retention("a"), 1, now).unwrap();
        table.sync().await.unwrap();
        drop(opened);

        assert!(open(data_dir.path(), &off).await.unwrap().is_none());

        let opened = open(data_dir.path(), &on).await.unwrap().unwrap();
        assert_eq!(opened.0.ids(), [id]);
    }
}
