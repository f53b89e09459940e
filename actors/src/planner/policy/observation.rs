//! Converts cumulative router and worker counters into per-interval observations.

use std::collections::BTreeMap;
use std::time::Duration;

use starling_ids::{Incarnation, NodeId, WorkerId};
use starling_protocol::disagg::WorkerRole;
use starling_protocol::load::StepRates;

use crate::router::stats::traffic::TrafficCounters;

/// A worker's state, from its latest load report and service discovery.
#[derive(Debug, Clone, PartialEq)]
pub struct WorkerObservation {
    /// Worker identity.
    pub id: WorkerId,
    /// Changes when the worker restarts.
    pub incarnation: Incarnation,
    /// Phases the worker runs.
    pub role: WorkerRole,
    /// Whether the engine runs only the phase of `role`, which therefore cannot change.
    pub single_phase: bool,
    /// Whether the worker is healthy and reporting load.
    pub healthy: bool,
    /// Whether the worker has a dedicated process that the scaler can terminate.
    pub removable: bool,
    /// Measured step costs, once available.
    pub rates: Option<StepRates>,
    /// Maximum sequences per batch.
    pub max_num_seqs: u32,
    /// Maximum prefill and decode tokens per step.
    pub max_num_batched_tokens: u32,
    /// Total KV blocks.
    pub blocks: u32,
    /// KV blocks held by active sequences.
    pub blocks_pinned: u32,
    /// Sequences in the running batch.
    pub running: u32,
    /// Sequences waiting to be scheduled.
    pub waiting: u32,
    /// Prompt tokens not computed yet.
    pub queued_tokens: u64,
    /// Tokens prefilled: cumulative in a [`CounterSnapshot`], per interval in an [`Observation`].
    pub prefilled: u64,
    /// Tokens generated, over the same period as `prefilled`.
    pub generated: u64,
}

/// A worker that no longer accepts requests, but whose process still runs.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DrainingWorker {
    /// Worker identity.
    pub id: WorkerId,
    /// Cause and progress of the drain.
    pub state: DrainState,
}

/// Cause and progress of a drain.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DrainState {
    /// An operator or a shutdown started the drain, so no planner removes the worker.
    External,
    /// A planner started the drain, and requests may still be in flight.
    InProgress,
    /// A planner started the drain, and the worker is idle.
    Complete,
}

/// A model's cumulative counters at one instant.
#[derive(Debug, Clone, PartialEq)]
pub struct CounterSnapshot {
    /// Counters by router; `None` if the router did not respond.
    pub routers: BTreeMap<NodeId, Option<TrafficCounters>>,
    /// Workers that accept requests.
    pub workers: Vec<WorkerObservation>,
    /// Workers that no longer accept requests.
    pub draining: Vec<DrainingWorker>,
    /// Workers that are paused, asleep or updating.
    pub paused: Vec<WorkerId>,
    /// Whether a gateway has held a request for a cold start since the previous snapshot.
    pub has_held_requests: bool,
    /// Tokens in a KV block, at least 1.
    pub block_size: u32,
}

/// Traffic during one interval and worker state at its end.
#[derive(Debug, Clone, PartialEq)]
pub struct Observation {
    /// Interval length, never zero.
    pub window: Duration,
    /// Traffic summed over all routers.
    pub traffic: TrafficCounters,
    /// One explanation per router whose metrics are unavailable.
    pub missing: Vec<String>,
    /// Workers that accept requests. Their load omits the batches that are on schedule.
    pub workers: Vec<WorkerObservation>,
    /// Workers that no longer accept requests.
    pub draining: Vec<DrainingWorker>,
    /// Workers that are paused, asleep or updating.
    pub paused: Vec<WorkerId>,
    /// Whether a gateway held a request for a cold start.
    pub has_held_requests: bool,
    /// Tokens in a KV block, at least 1.
    pub block_size: u32,
}

impl Observation {
    /// Iterates over the draining workers in `state`.
    pub fn draining_in(&self, state: DrainState) -> impl Iterator<Item = &WorkerId> {
        let workers = self.draining.iter();
        workers
            .filter(move |worker| worker.state == state)
            .map(|worker| &worker.id)
    }

    /// Returns the role without which no request can be served, if all workers are single-phase
    /// and have the other role.
    pub(super) fn missing_phase(&self) -> Option<WorkerRole> {
        let role = self.workers.first()?.role;
        let runs_only_role =
            |worker: &WorkerObservation| worker.single_phase && worker.role == role;
        let other = match role {
            WorkerRole::Prefill => WorkerRole::Decode,
            WorkerRole::Decode | WorkerRole::Both => WorkerRole::Prefill,
        };
        self.workers.iter().all(runs_only_role).then_some(other)
    }

    /// Returns whether all routers reported and no request arrived, waited or ran.
    pub(super) fn is_idle(&self) -> bool {
        let is_empty = |worker: &WorkerObservation| worker.running == 0 && worker.waiting == 0;
        self.missing.is_empty()
            && !self.has_held_requests
            && self.traffic.arrivals == 0
            && self.traffic.queue_depth == 0
            && self.traffic.batch_seqs == 0
            && self.workers.iter().all(is_empty)
    }
}

/// A batch fills any number of workers, so its load is no demand. Workers cannot distinguish it from other
/// load, so its share is taken to be that of its sequences.
fn remove_batch_load(workers: &mut [WorkerObservation], batch_seqs: u32) {
    if batch_seqs == 0 {
        return;
    }

    let num_seqs: u32 = workers.iter().map(|it| it.running + it.waiting).sum();
    let share = f64::from(num_seqs.saturating_sub(batch_seqs)) / f64::from(num_seqs.max(1));
    for worker in workers {
        for count in [
            &mut worker.running,
            &mut worker.waiting,
            &mut worker.blocks_pinned,
        ] {
            *count = (f64::from(*count) * share) as u32;
        }
        for tokens in [
            &mut worker.queued_tokens,
            &mut worker.prefilled,
            &mut worker.generated,
        ] {
            *tokens = (*tokens as f64 * share) as u64;
        }
    }
}

/// Keeps the previous counter values to compute deltas.
#[derive(Debug, Default)]
pub struct DeltaTracker {
    updated_at: Option<Duration>,
    routers: BTreeMap<NodeId, TrafficCounters>,
    workers: BTreeMap<WorkerId, (Incarnation, u64, u64)>,
}

impl DeltaTracker {
    /// Returns the change since the previous snapshot, or `None` if there is none or no time has
    /// elapsed.
    pub fn update(&mut self, mut snapshot: CounterSnapshot, now: Duration) -> Option<Observation> {
        let previous = self.updated_at.replace(now);
        let mut traffic = TrafficCounters::default();
        let mut missing = Vec::new();
        for (router, counters) in &snapshot.routers {
            match (counters, self.routers.get(router)) {
                (None, _) => missing.push(format!("failed to get metrics from router {router}")),
                // The first sample covers an unknown period.
                (Some(_), None) => missing.push(format!(
                    "waiting for a full interval of metrics from router {router}"
                )),
                (Some(counters), Some(previous)) => traffic.merge(&counters.since(previous)),
            }
        }

        // Drop the baselines of unresponsive routers, whose next delta would span several
        // intervals.
        self.routers = snapshot
            .routers
            .into_iter()
            .filter_map(|(router, counters)| Some((router, counters?)))
            .collect();

        for worker in &mut snapshot.workers {
            self.convert_to_deltas(worker);
        }
        self.workers
            .retain(|id, _| snapshot.workers.iter().any(|worker| worker.id == *id));

        remove_batch_load(&mut snapshot.workers, traffic.batch_seqs);

        let window = previous
            .and_then(|previous| now.checked_sub(previous))
            .filter(|window| !window.is_zero())?;
        Some(Observation {
            window,
            traffic,
            missing,
            workers: snapshot.workers,
            draining: snapshot.draining,
            paused: snapshot.paused,
            has_held_requests: snapshot.has_held_requests,
            block_size: snapshot.block_size.max(1),
        })
    }

    /// Replaces cumulative counters with deltas, handling counter resets. A new or restarted worker
    /// has no baseline and yields zero.
    fn convert_to_deltas(&mut self, worker: &mut WorkerObservation) {
        let counters = (worker.incarnation, worker.prefilled, worker.generated);
        let previous = self.workers.insert(worker.id.clone(), counters);
        let (_, prefilled, generated) = previous
            .filter(|(incarnation, ..)| *incarnation == worker.incarnation)
            .unwrap_or(counters);
        let delta = |current: u64, previous: u64| current.checked_sub(previous).unwrap_or(current);
        worker.prefilled = delta(worker.prefilled, prefilled);
        worker.generated = delta(worker.generated, generated);
    }
}
