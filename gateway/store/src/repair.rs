//! Restores the voters and the two copies of every response after a gateway joins or leaves.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use futures::{StreamExt, stream};
use parking_lot::Mutex;
use starling_gateway::responses::store::{LogError, ResponseId};
use starling_sdk::{Incarnation, NodeId, NodeState};
use tokio::task::coop::consume_budget;
use tokio::time::{interval, sleep};

use super::peers::FailedNodes;
use super::replicas::Replicas;

const CONCURRENCY: usize = 16;
const RETRY_DELAY: Duration = Duration::from_secs(2);
/// How often to look for copies that were put here while their proper host did not respond, and
/// to retry the responses that had no quorum.
const SWEEP_INTERVAL: Duration = Duration::from_secs(10);

/// Runs until the node stops.
pub(super) async fn run(replicas: Arc<Replicas>) {
    let replicas = &*replicas;
    let is_misplaced = |id| replicas.table.head(id).is_some() && !replicas.is_holder(id);
    let mut snapshots = replicas.mesh.watch();
    let mut sweeps = interval(SWEEP_INTERVAL);
    let mut repaired_for = Vec::new();
    let mut without_quorum = HashSet::new();
    loop {
        let hosts = reachable_hosts(replicas);
        if hosts != repaired_for {
            repaired_for = hosts;
            without_quorum = repair_where(replicas, |_| true).await.without_quorum;
        }

        tokio::select! {
            Ok(()) = snapshots.changed() => {}
            _ = sweeps.tick() => {
                let is_due = |id| without_quorum.contains(&id) || is_misplaced(id);
                without_quorum = repair_where(replicas, is_due).await.without_quorum;
            }
            () = replicas.needs_repair.notified() => {
                sleep(RETRY_DELAY).await;
                repaired_for.clear();
            }
        }
    }
}

/// What a pass over this node's responses left undone.
pub(super) struct RepairReport {
    /// The hosts that did not respond, in whose place the next ones got the copies.
    pub(super) failed: HashSet<NodeId>,
    /// The responses whose voters could not be replaced.
    pub(super) without_quorum: HashSet<ResponseId>,
}

/// Repairs the selected responses on this node.
pub(super) async fn repair_where(
    replicas: &Replicas,
    filter: impl Fn(ResponseId) -> bool,
) -> RepairReport {
    let failed = FailedNodes::default();
    let without_quorum = Mutex::new(HashSet::new());
    let repair = async |id| {
        consume_budget().await;
        if filter(id) {
            // Voters come first, so that a copy is ended or erased as decided before it spreads.
            match replicas.place_voters(id, &failed).await {
                Ok(()) => {}
                Err(LogError::NotFound) => return,
                Err(_) => {
                    without_quorum.lock().insert(id);
                }
            }
            replicas.repair(id, &failed).await;
        }
    };
    stream::iter(replicas.table.ids())
        .for_each_concurrent(CONCURRENCY, repair)
        .await;

    RepairReport {
        failed: failed.into_inner(),
        without_quorum: without_quorum.into_inner(),
    }
}

fn reachable_hosts(replicas: &Replicas) -> Vec<(NodeId, Incarnation)> {
    let hosts = replicas.hosts("").into_iter();
    let reachable = hosts.filter(|host| host.state != NodeState::Unreachable);
    reachable
        .map(|host| (host.record.node.clone(), host.record.incarnation))
        .collect()
}
