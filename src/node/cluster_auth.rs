//! Tracks whether the cluster uses API keys.
//!
//! Every node that learns of API keys republishes the fact and never retracts it, so the failure of
//! the last node with a key file does not expose cluster state, even on nodes that join later.

use starling_cluster::discovery::Snapshot;
use starling_cluster::mesh::Mesh;
use tokio::task::JoinSet;

/// Publishes that the cluster uses API keys: at once if `has_key_file`, and otherwise when any
/// member does. Dropping the result stops the watch.
pub(crate) fn propagate(mesh: &Mesh, has_key_file: bool) -> JoinSet<()> {
    let mut task = JoinSet::new();
    if has_key_file {
        announce(mesh);
    } else {
        let mesh = mesh.clone();
        task.spawn(async move {
            let mut snapshots = mesh.watch();
            let found = snapshots
                .wait_for(|snapshot| uses_api_keys(snapshot))
                .await
                .is_ok();
            if found {
                announce(&mesh);
            }
        });
    }
    task
}

/// Whether any member, including this node, has published that the cluster uses API keys.
pub(crate) fn uses_api_keys(snapshot: &Snapshot) -> bool {
    snapshot.nodes.iter().any(|node| node.record.uses_api_keys)
}

fn announce(mesh: &Mesh) {
    if let Err(error) = mesh.publish(|record| record.uses_api_keys = true) {
        tracing::error!(%error, "failed to announce that the cluster uses API keys");
    }
}
