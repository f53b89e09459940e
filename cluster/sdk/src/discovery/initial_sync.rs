//! Waits until a node that has just joined knows the cluster.

use std::sync::{Arc, OnceLock};
use std::time::Duration;

use starling_cluster::discovery::Snapshot;
use starling_cluster::mesh::{Extension, Mesh};
use tokio::time::{Instant, timeout_at};

/// After this time, a node whose seeds do not answer acts as a cluster of its own.
const TIMEOUT: Duration = Duration::from_secs(5);

/// Holds the end of the wait, if the node has seeds.
#[derive(Default)]
pub(crate) struct InitialSync(OnceLock<Instant>);

impl Extension for InitialSync {}

impl InitialSync {
    pub(crate) fn expect_peers(mesh: &Mesh) {
        let sync = mesh.extension::<Self>();
        sync.0.get_or_init(|| Instant::now() + TIMEOUT);
    }

    /// Waits for the records of all members. Returns at once after the node's first seconds.
    pub(crate) async fn wait(mesh: &Mesh) {
        let deadline = mesh.extension::<Self>().0.get().copied();
        let Some(deadline) = deadline.filter(|deadline| *deadline > Instant::now()) else {
            return;
        };

        let is_complete = |snapshot: &Arc<Snapshot>| {
            let mut records = snapshot.nodes.iter().map(|view| &view.record);
            records.len() > 1 && records.all(|record| record.is_complete())
        };
        drop(timeout_at(deadline, mesh.watch().wait_for(is_complete)).await);
    }
}
