//! Opens the stores of a gateway's files and batches.

use std::path::{Path, PathBuf};
use std::time::Duration;

use starling_batches::{Batches, Limits};
use starling_cluster::supervision::{SupervisorHandle, supervised_task};
use starling_sdk::{Mesh, SpawnError, StateStore, StoreError};

use crate::config::Config;
use crate::node::data_dir::BATCHES_DIR;

/// Lines in flight may take this fraction of the gateway's requests and of its memory for them. By
/// default, that is half of what one of several tenants may use.
const GATEWAY_FRACTION: usize = 4;
/// A request in flight holds its body, its parsed form and its tokens.
const MEMORY_PER_BODY_BYTE: usize = 4;
const REOPEN_INTERVAL: Duration = Duration::from_secs(5);

/// Hosts the `shared` store, or else one in the data directory. One that is there already is hosted
/// in any case, so that its batches outlast a change to `--actor-store`.
pub(crate) async fn start(
    config: &Config,
    limits: &starling_gateway::Limits,
    data_dir: &Path,
    shared: Option<StateStore>,
    mesh: &Mesh,
    supervisor: &SupervisorHandle,
) -> Result<Batches, SpawnError> {
    let memory_per_request = limits.request_memory / limits.max_requests;
    let limits = Limits {
        tenant_bytes: config.batch_store_size,
        max_running_lines: (limits.max_requests / GATEWAY_FRACTION).max(1) as u32,
        bytes_per_running_line: (memory_per_request / MEMORY_PER_BODY_BYTE).max(1),
        max_line_bytes: limits.max_body_size,
    };
    let batches = Batches::new(mesh, limits);
    if config.batch_store_size == 0 {
        return Ok(batches);
    }

    let dir = data_dir.join(BATCHES_DIR);
    if let Some(store) = shared {
        batches.host(store).await?;
        if !dir.exists() {
            return Ok(batches);
        }
    }

    // Requests are served without batches, so a full disk must not stop the node.
    if let Ok(store) = open(&dir, mesh).await {
        batches.host(store).await?;
    } else {
        let shared = (batches.clone(), mesh.clone());
        let reopen = move || host_when_usable(shared.0.clone(), dir.clone(), shared.1.clone());
        let task = supervised_task("batch-store", "batch-store", reopen);
        supervisor.add(task).await?;
    }
    Ok(batches)
}

async fn open(dir: &Path, mesh: &Mesh) -> Result<StateStore, StoreError> {
    let opened = Box::pin(StateStore::open_directory(dir)).await;
    mesh.report_write("batch-store", &opened);
    opened
}

async fn host_when_usable(batches: Batches, dir: PathBuf, mesh: Mesh) {
    loop {
        tokio::time::sleep(REOPEN_INTERVAL).await;
        if let Ok(store) = open(&dir, &mesh).await
            && batches.host(store).await.is_ok()
        {
            // A supervised task that ends is started again.
            return std::future::pending().await;
        }
    }
}
