//! Tracks whether any node of the cluster uses API keys.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use starling_cluster::discovery::Snapshot;
use starling_cluster::mesh::Mesh;
use tokio::task::JoinSet;

/// Whether this node has ever seen a member that uses API keys. The flag is never cleared, so the
/// failure of the last such member does not expose cluster state.
#[derive(Debug)]
pub(crate) struct ClusterAuth {
    uses_api_keys: Arc<AtomicBool>,
    /// Watches the membership, and is aborted on drop.
    _task: JoinSet<()>,
}

impl ClusterAuth {
    pub(crate) fn watch(mesh: &Mesh) -> Self {
        let mut snapshots = mesh.watch();
        let uses_api_keys = Arc::new(AtomicBool::new(has_api_keys(&snapshots.borrow())));
        let flag = uses_api_keys.clone();
        let mut task = JoinSet::new();
        task.spawn(async move {
            let found = snapshots.wait_for(|snapshot| has_api_keys(snapshot)).await;
            flag.fetch_or(found.is_ok(), Ordering::Relaxed);
        });
        Self {
            uses_api_keys,
            _task: task,
        }
    }

    pub(crate) fn uses_api_keys(&self) -> bool {
        self.uses_api_keys.load(Ordering::Relaxed)
    }
}

fn has_api_keys(snapshot: &Snapshot) -> bool {
    snapshot.nodes.iter().any(|node| node.record.uses_api_keys)
}

/// Tells the other nodes that this node uses API keys.
pub(crate) fn announce_api_keys(mesh: &Mesh) {
    if let Err(error) = mesh.publish(|record| record.uses_api_keys = true) {
        tracing::error!(%error, "failed to announce that this node uses API keys");
    }
}
