//! Keeps a cluster of new nodes from serving start-up weights before its writer has returned.
//!
//! Such nodes cannot know whether there has ever been an update, so a label declares that a writer will come.

use std::time::Duration;

use itertools::Itertools;
use starling_cluster::mesh::Mesh;
use tokio::time::{Instant, sleep};

use super::writer::has_label;
use crate::desired_state::{self, DesiredStore};
use crate::node_status::update_node_status;

/// With `yes`, the node's workers start only once it knows the desired state.
const WAIT_LABEL: &str = "wait-for-writer";
const POLL_INTERVAL: Duration = Duration::from_millis(200);
const LOG_INTERVAL: Duration = Duration::from_secs(10);
/// A writer that restarts is back well within this time, so a longer wait needs an operator.
const ERROR_AFTER: Duration = Duration::from_secs(120);

/// Explains the wait and its remedy, in the log and in `starling status`.
pub const REASON: &str = "the workers wait for the node that stores adapters and weight updates; start the one with the label writer=yes, which is the state pod of the Helm chart";

/// On a node with [`WAIT_LABEL`], waits until the replica has a state, or a member labeled
/// `writer=yes` replies that there is none.
///
/// Workers that gave up waiting could serve outdated weights. So the wait never ends by itself: it
/// shows in the node's status, and is logged as an error after [`ERROR_AFTER`].
pub(crate) async fn wait_for_state(mesh: &Mesh) {
    let label = mesh.local_record().labels.get(WAIT_LABEL).cloned();
    if label.is_none_or(|it| it != "yes") || is_state_known(mesh).await {
        return;
    }

    update_node_status(mesh, |status| status.awaits_writer = true);
    let started_at = Instant::now();
    let mut logged_at = started_at;
    loop {
        sleep(POLL_INTERVAL).await;
        if is_state_known(mesh).await {
            break;
        }

        if logged_at.elapsed() >= LOG_INTERVAL {
            logged_at = Instant::now();
            let waited_secs = started_at.elapsed().as_secs();
            if started_at.elapsed() >= ERROR_AFTER {
                tracing::error!(waited_secs, "{REASON}");
            } else {
                tracing::warn!(waited_secs, "{REASON}");
            }
        }
    }
    update_node_status(mesh, |status| status.awaits_writer = false);
}

async fn is_state_known(mesh: &Mesh) -> bool {
    if mesh.extension::<DesiredStore>().get().writer.is_some() {
        return true;
    }

    let snapshot = mesh.snapshot();
    let writers = snapshot
        .nodes
        .iter()
        .filter(|view| has_label(&view.record, "yes"))
        .map(|view| view.record.node.clone())
        .collect_vec();
    for node in writers {
        if desired_state::is_empty_on(mesh, &node).await {
            return true;
        }
    }
    false
}
