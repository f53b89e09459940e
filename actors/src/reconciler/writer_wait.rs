//! Keeps a cluster of new nodes from serving start-up weights before its writer has returned.
//!
//! Such nodes cannot tell whether there has ever been an update, so a label says that a writer will come.

use std::time::Duration;

use itertools::Itertools;
use starling_cluster::mesh::Mesh;
use tokio::time::{Instant, sleep};

use super::writer::has_label;
use crate::desired_state::{self, DesiredStore};

/// With `yes`, the node's workers start only once it knows the desired state.
const WAIT_LABEL: &str = "wait-for-writer";
const POLL_INTERVAL: Duration = Duration::from_millis(200);
const WARNING_INTERVAL: Duration = Duration::from_secs(10);

/// On a node with [`WAIT_LABEL`], waits until the replica has a state, or a member labeled
/// `writer=yes` answers that there is none. As for joining, the orchestrator sets the deadline.
pub(crate) async fn wait_for_state(mesh: &Mesh) {
    let label = mesh.local_record().labels.get(WAIT_LABEL).cloned();
    if label.is_none_or(|it| it != "yes") {
        return;
    }

    let store = mesh.extension::<DesiredStore>();
    let mut warned_at = Instant::now();
    while store.get().writer.is_none() {
        let snapshot = mesh.snapshot();
        let writers = snapshot
            .nodes
            .iter()
            .filter(|view| has_label(&view.record, "yes"))
            .map(|view| view.record.node.clone())
            .collect_vec();
        for node in writers {
            if desired_state::is_empty_on(mesh, &node).await {
                return;
            }
        }

        if warned_at.elapsed() >= WARNING_INTERVAL {
            warned_at = Instant::now();
            tracing::warn!(
                "the workers wait for the node that stores adapters and weight updates; start the one with the label writer=yes, which is the state pod of the Helm chart"
            );
        }
        sleep(POLL_INTERVAL).await;
    }
}
