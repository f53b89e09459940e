//! Restores the voters and the two copies of every response after a gateway joins, restarts or leaves.
//!
//! One supervised task per gateway. It makes a pass over the table when the hosts change or a write
//! asks for one, and sweeps for what is left. A pass works on at most 1,024 responses at a time. The
//! task owns only the list of unfinished responses, which a restart rebuilds with a full pass.

use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use crate::consensus::Goal;
use crate::{LogError, ResponseId};
use futures::{StreamExt, stream};
use parking_lot::Mutex;
use rand::seq::SliceRandom;
use starling_sdk::{Incarnation, NodeId, NodeState};
use tokio::task::yield_now;
use tokio::time::{Instant, sleep, sleep_until};

use super::peers::{CALLS_PER_ROUND, CONCURRENT_ROUNDS, Calls};
use super::replicas::Replicas;
use super::responder::Purpose;

const RETRY_DELAY: Duration = Duration::from_secs(2);
/// How often to look for copies that were put here while their proper host did not respond or had
/// no space, and to retry the responses that are unfinished.
const SWEEP_INTERVAL: Duration = Duration::from_secs(10);
/// Sweeps of a full store may achieve nothing for hours, so they pause for this multiple of the time
/// that they work.
const SWEEP_PAUSE_FACTOR: u32 = 10;
/// A handover or a catch-up gives up after this long without progress.
pub(super) const STALL_TIMEOUT: Duration = Duration::from_secs(15);

/// The process of a gateway.
pub(super) type Host = (NodeId, Incarnation);

/// How far this node's repairs have come.
#[derive(Default)]
pub(super) struct Progress {
    num_finished: AtomicU64,
    /// The hosts that have their share of this node's copies and votes.
    supplied: Mutex<Vec<Host>>,
}

impl Progress {
    /// Grows with each response that a pass finishes.
    pub(super) fn num_finished(&self) -> u64 {
        self.num_finished.load(Ordering::Relaxed)
    }

    pub(super) fn has_supplied(&self, host: &Host) -> bool {
        self.supplied.lock().contains(host)
    }

    fn finish_pass(&self, report: &RepairReport) {
        if report.unfinished.is_empty() {
            self.supplied.lock().clone_from(&report.supplied);
        }
    }
}

/// Runs until the node leaves.
pub(super) async fn run(replicas: Arc<Replicas>) {
    let replicas = &*replicas;
    let is_misplaced = |id| replicas.table.head(id).is_some() && !replicas.is_holder(id);
    let mut snapshots = replicas.mesh.watch();
    let mut next_sweep = Instant::now() + SWEEP_INTERVAL;
    let mut repaired_for = Vec::new();
    let mut supplied = Vec::new();
    let mut unfinished = HashSet::new();

    // The handover makes its own passes, whose proposals these would preempt.
    while !replicas.is_leaving() {
        let hosts = reachable_hosts(replicas);
        if hosts != repaired_for {
            let report = repair_where(replicas, |_| true).await;
            replicas.progress.finish_pass(&report);
            supplied = report.supplied;
            unfinished = report.unfinished;
            repaired_for = hosts;
        }

        tokio::select! {
            Ok(()) = snapshots.changed() => {}
            () = sleep_until(next_sweep) => {
                let started = Instant::now();
                let is_due = |id| unfinished.contains(&id) || is_misplaced(id);
                let mut report = repair_where(replicas, is_due).await;
                report.supplied.retain(|host| supplied.contains(host));
                replicas.progress.finish_pass(&report);

                let pause = started.elapsed() * SWEEP_PAUSE_FACTOR;
                next_sweep = Instant::now() + pause.clamp(SWEEP_INTERVAL, 6 * SWEEP_INTERVAL);
                unfinished = report.unfinished;
            }
            () = replicas.needs_repair.notified() => {
                sleep(RETRY_DELAY).await;
                repaired_for.clear();
            }
        }
    }
    std::future::pending().await
}

/// What a pass over this node's responses achieved.
#[derive(Default)]
pub(super) struct RepairReport {
    /// The hosts that responded throughout.
    pub(super) supplied: Vec<Host>,
    /// The responses whose voters could not be replaced, or whose only copy is on a node that leaves.
    pub(super) unfinished: HashSet<ResponseId>,
    /// Whether too few voters of some response answered to read it.
    misses_voters: bool,
}

/// Repairs the selected responses on this node.
pub(super) async fn repair_where(
    replicas: &Replicas,
    filter: impl Fn(ResponseId) -> bool,
) -> RepairReport {
    let calls = replicas.calls(Purpose::Repair);
    let hosts = reachable_hosts(replicas);
    let was_leaving = replicas.is_leaving();
    let report = Mutex::new(RepairReport::default());

    // Gateways that went in the same order would preempt each other's proposals.
    let mut ids = replicas.table.ids();
    ids.shuffle(&mut rand::rng());

    let pace = |(index, id): (usize, ResponseId)| async move {
        if index % CALLS_PER_ROUND == 0 {
            yield_now().await;
        }
        id
    };
    let repairs = stream::iter(ids.into_iter().enumerate())
        .then(pace)
        .take_while(|_| std::future::ready(replicas.is_leaving() == was_leaving))
        .filter(|id| std::future::ready(filter(*id)))
        .for_each_concurrent(CALLS_PER_ROUND * CONCURRENT_ROUNDS, |id| {
            repair(replicas, id, &calls, &report)
        });
    // Every repair that can proceed queues its call before the queue is sent.
    tokio::select! {
        biased;
        () = repairs => {}
        () = calls.send_queued() => {}
    }

    replicas.voting.prune();

    let mut report = report.into_inner();
    report.supplied = hosts;
    report.supplied.retain(|(node, _)| !calls.has_failed(node));
    if !report.misses_voters {
        replicas.voting.end_recovery();
    }
    report
}

async fn repair(
    replicas: &Replicas,
    id: ResponseId,
    calls: &Calls<'_>,
    report: &Mutex<RepairReport>,
) {
    // Voters come first, so that a copy is ended or erased as decided before it spreads.
    let placed = match replicas.voting.try_decide(id, &Goal::Read, calls).await {
        Ok(_) => replicas.place_voters(id, None, calls).await,
        Err(error) => {
            report.lock().misses_voters |= error == LogError::Unreachable;
            replicas.handle_failed_vote(id, error, calls);
            Err(error)
        }
    };
    if placed == Err(LogError::NotFound) {
        return;
    }

    let is_copied = replicas.place_copies(id, calls).await;
    if placed.is_ok() && (is_copied || !replicas.is_leaving()) {
        let num_finished = &replicas.progress.num_finished;
        num_finished.fetch_add(1, Ordering::Relaxed);
    } else if !replicas.voting.is_forgotten(id) {
        // Nothing waits for a response that is being evicted, whose quorum may never return.
        report.lock().unfinished.insert(id);
    }
}

pub(super) fn reachable_hosts(replicas: &Replicas) -> Vec<Host> {
    let hosts = replicas.hosts("").into_iter();
    let reachable = hosts.filter(|host| host.state != NodeState::Unreachable);
    reachable
        .map(|host| (host.record.node.clone(), host.record.incarnation))
        .collect()
}
