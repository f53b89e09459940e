//! Restores two copies of every response after a gateway joins or leaves.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::{StreamExt, stream};
use parking_lot::Mutex;
use starling_gateway::responses::store::ResponseId;
use starling_sdk::{Incarnation, NodeId, NodeState};
use tokio::task::coop::consume_budget;
use tokio::time::{interval, sleep};

use super::pause::TICK_INTERVAL;
use super::replicas::Replicas;

const CONCURRENCY: usize = 16;
const RETRY_DELAY: Duration = Duration::from_secs(2);
/// How often to look for copies that were put here while their proper host did not respond.
const SWEEP_INTERVAL: Duration = Duration::from_secs(10);

/// Runs until the node stops.
pub(super) async fn run(replicas: Arc<Replicas>) {
    let detect_pauses = async {
        loop {
            replicas.pauses.tick(Instant::now());
            sleep(TICK_INTERVAL).await;
        }
    };
    tokio::join!(detect_pauses, repair_on_change(&replicas));
}

async fn repair_on_change(replicas: &Replicas) {
    let mut snapshots = replicas.mesh.watch();
    let mut sweeps = interval(SWEEP_INTERVAL);
    let mut repaired_for = Vec::new();
    loop {
        let hosts = reachable_hosts(replicas);
        if hosts != repaired_for {
            repaired_for = hosts;
            repair_where(replicas, |_| true).await;
        }

        tokio::select! {
            Ok(()) = snapshots.changed() => {}
            _ = sweeps.tick() => drop(repair_where(replicas, |id| !replicas.is_holder(id)).await),
            () = replicas.needs_repair.notified() => {
                sleep(RETRY_DELAY).await;
                repaired_for.clear();
            }
        }
    }
}

/// Repairs the selected copies on this node. Returns the hosts that did not respond, in whose place
/// the next ones got the copies.
pub(super) async fn repair_where(
    replicas: &Replicas,
    filter: impl Fn(ResponseId) -> bool,
) -> HashSet<NodeId> {
    let failed = Mutex::default();
    let repair = async |id| {
        consume_budget().await;
        if filter(id) {
            replicas.repair(id, &failed).await;
        }
    };
    stream::iter(replicas.table.ids())
        .for_each_concurrent(CONCURRENCY, repair)
        .await;
    failed.into_inner()
}

fn reachable_hosts(replicas: &Replicas) -> Vec<(NodeId, Incarnation)> {
    let hosts = replicas.hosts("").into_iter();
    let reachable = hosts.filter(|host| host.state != NodeState::Unreachable);
    reachable
        .map(|host| (host.record.node.clone(), host.record.incarnation))
        .collect()
}
