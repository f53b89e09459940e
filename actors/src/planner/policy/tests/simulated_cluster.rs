//! Fluid model (requests as continuous quantities) of a cluster controlled by the autoscaler.

use std::time::Duration;

use starling_ids::{Incarnation, NodeId, WorkerId};
use starling_protocol::disagg::WorkerRole;
use starling_protocol::load::StepRates;

use crate::planner::policy::{
    Autoscaler, AutoscalerConfig, DrainState, DrainingWorker, Evaluation, Observation, PlannerMode,
    ReplicaCounts, ScalingAction, WorkerObservation,
};
use crate::router::stats::traffic::TrafficCounters;

const STEPS_PER_INTERVAL: u32 = 20;

/// Per-worker backlog limit.
const MAX_PREFILL_BACKLOG_MS: f64 = 30_000.0;
const MAX_RUNNING: f64 = 256.0;

#[derive(Debug, Clone, Copy)]
pub(super) struct Workload {
    pub(super) rate: f64,
    pub(super) prompt_tokens: f64,
    pub(super) output_tokens: f64,
}

/// Step costs of one worker, which prefills 20 prompts of 500 tokens per second.
pub(super) const RATES: StepRates = StepRates {
    prefill_ms_per_token: 0.1,
    decode_ms_per_sequence: 1.0,
    step_ms: 9.0,
};

#[derive(Debug, Clone)]
struct Worker {
    id: u16,
    role: WorkerRole,
    /// Intervals until the worker is ready.
    ready_in: u32,
    draining: bool,
}

#[derive(Debug)]
pub(super) struct FluidCluster {
    pub(super) config: AutoscalerConfig,
    pub(super) autoscaler: Autoscaler,
    workers: Vec<Worker>,
    next_id: u16,
    pub(super) now: Duration,
    prefill_backlog_ms: f64,
    running: f64,
    arrived: f64,
    completed: f64,
    pub(super) startup_intervals: u32,
    /// Ratio of actual to reported step time.
    pub(super) slowdown: f64,
    pub(super) hook_fails: bool,
    /// Indices of the workers that the scaler refuses to remove.
    pub(super) unremovable: Vec<u16>,
    /// Whether the engines run only the phase of their role.
    pub(super) single_phase: bool,
    /// Applied actions and their times.
    pub(super) changes: Vec<(Duration, ScalingAction)>,
    pub(super) last_evaluation: Option<Evaluation>,
}

impl FluidCluster {
    pub(super) fn new(replicas: ReplicaCounts, config: AutoscalerConfig) -> Self {
        let mut cluster = Self {
            config,
            autoscaler: Autoscaler::new(config, Duration::ZERO),
            workers: Vec::new(),
            next_id: 0,
            now: Duration::ZERO,
            prefill_backlog_ms: 0.0,
            running: 0.0,
            arrived: 0.0,
            completed: 0.0,
            startup_intervals: 1,
            slowdown: 1.0,
            hook_fails: false,
            unremovable: Vec::new(),
            single_phase: false,
            changes: Vec::new(),
            last_evaluation: None,
        };
        cluster.scale_up_to(replicas, 0);
        cluster
    }

    pub(super) fn act_config() -> AutoscalerConfig {
        AutoscalerConfig {
            mode: PlannerMode::Act,
            can_scale: true,
            ..AutoscalerConfig::default()
        }
    }

    /// Counts ready workers that are not draining.
    pub(super) fn replicas(&self) -> ReplicaCounts {
        let active = self
            .workers
            .iter()
            .filter(|worker| worker.ready_in == 0 && !worker.draining);
        active.fold(ReplicaCounts::default(), |replicas, worker| {
            replicas.with_added(worker.role)
        })
    }

    /// Counts all workers, including starting and draining ones.
    pub(super) fn num_processes(&self) -> u32 {
        self.workers.len() as u32
    }

    pub(super) fn scale_up_to(&mut self, replicas: ReplicaCounts, ready_in: u32) {
        for role in [WorkerRole::Both, WorkerRole::Prefill, WorkerRole::Decode] {
            let active = self
                .workers
                .iter()
                .filter(|worker| worker.role == role && !worker.draining)
                .count() as u32;
            for _ in active..replicas.count(role) {
                self.workers.push(Worker {
                    id: self.next_id,
                    role,
                    ready_in,
                    draining: false,
                });
                self.next_id += 1;
            }
        }
    }

    /// Simulates one interval and runs the autoscaler.
    pub(super) fn tick(&mut self, load: Workload) -> Evaluation {
        let observation = self.simulate_interval(load);
        self.evaluate(&observation)
    }

    pub(super) fn evaluate(&mut self, observation: &Observation) -> Evaluation {
        let evaluation = self.autoscaler.evaluate(observation, self.now);
        if self.autoscaler.should_apply(&evaluation.decision.action) {
            self.apply(&evaluation.decision.action);
        }
        self.last_evaluation = Some(evaluation.clone());
        evaluation
    }

    fn apply(&mut self, action: &ScalingAction) {
        self.changes.push((self.now, action.clone()));

        match action {
            ScalingAction::Hold => {}
            ScalingAction::Switch { worker, to, .. } => {
                let found = self
                    .workers
                    .iter_mut()
                    .find(|candidate| candidate.id == worker.index)
                    .expect("worker exists");
                found.role = *to;
                self.autoscaler.on_action_succeeded(self.now);
            }
            ScalingAction::Scale { .. } if self.hook_fails => {
                self.autoscaler.on_action_failed(self.now)
            }
            ScalingAction::Scale { desired, remove } => {
                self.workers.retain(|candidate| {
                    !remove.iter().any(|removed| removed.index == candidate.id)
                });
                self.scale_up_to(*desired, self.startup_intervals);
                self.autoscaler.on_action_succeeded(self.now);
            }
            ScalingAction::Drain { worker, .. } if self.unremovable.contains(&worker.index) => {
                self.autoscaler.on_action_failed(self.now);
            }
            ScalingAction::Drain { worker, .. } => {
                self.workers
                    .iter_mut()
                    .find(|candidate| candidate.id == worker.index)
                    .expect("worker exists")
                    .draining = true;
                self.autoscaler.on_action_succeeded(self.now);
            }
        }
    }

    pub(super) fn simulate_interval(&mut self, load: Workload) -> Observation {
        for worker in &mut self.workers {
            worker.ready_in = worker.ready_in.saturating_sub(1);
        }

        let replicas = self.replicas();
        let mut traffic = TrafficCounters::default();
        let window = self.config.interval;
        let step_secs = self.config.interval.as_secs_f64() / f64::from(STEPS_PER_INTERVAL);
        let mut prefilled = 0.0;
        let mut generated = 0.0;
        let token_ms = RATES.prefill_ms_per_token * self.slowdown;
        let prompt_ms = load.prompt_tokens * token_ms;

        for _ in 0..STEPS_PER_INTERVAL {
            self.arrived += load.rate * step_secs;
            self.prefill_backlog_ms += load.rate * step_secs * prompt_ms;
            let allocation = self.allocation(replicas, load);
            let done = self.prefill_backlog_ms.min(allocation.0 * step_secs * 1e3);
            self.prefill_backlog_ms -= done;
            prefilled += done / token_ms;
            self.running += done / prompt_ms.max(1e-9);

            let batch = (self.running / allocation.1.max(1e-9)).min(64.0);
            let step_ms = (RATES.step_ms + batch * RATES.decode_ms_per_sequence) * self.slowdown;
            let tokens = (batch * allocation.1 / step_ms * step_secs * 1e3)
                .min(self.running * load.output_tokens);
            generated += tokens;
            self.running -= tokens / load.output_tokens;
            self.completed += tokens / load.output_tokens;

            // Shed excess load, as a router would.
            let workers = f64::from(replicas.total());
            self.prefill_backlog_ms = self
                .prefill_backlog_ms
                .min(MAX_PREFILL_BACKLOG_MS * workers);
            self.running = self.running.min(MAX_RUNNING * workers);

            let wait_ms = self.prefill_backlog_ms / allocation.0.max(1e-9);
            for _ in 0..take_integer_part(&mut self.arrived) {
                traffic.record_arrival(load.prompt_tokens as u32);
                traffic.ttft.record(wait_ms + prompt_ms + RATES.step_ms);
            }
            for _ in 0..take_integer_part(&mut self.completed) {
                traffic.completed += 1;
                traffic.output_tokens += load.output_tokens as u64;
                traffic.itl.record(step_ms);
            }
        }

        self.now += window;
        let workers = self.observe_workers(replicas, prefilled, generated);
        let drained = self.workers.iter().filter(|worker| worker.draining);
        let draining = drained.map(|worker| DrainingWorker {
            id: idle_worker(worker.id, worker.role).id,
            state: DrainState::Complete,
        });
        let lacks_phase = self.single_phase && !replicas.meets_minimum(1);

        Observation {
            window,
            traffic,
            missing: Vec::new(),
            workers,
            draining: draining.collect(),
            paused: Vec::new(),
            has_held_requests: (replicas.total() == 0 || lacks_phase) && load.rate > 0.0,
            block_size: 16,
        }
    }

    /// Divides capacity between prefill and decode, prioritizing prefill as engines do.
    fn allocation(&self, replicas: ReplicaCounts, load: Workload) -> (f64, f64) {
        let prefill_demand =
            load.rate * load.prompt_tokens * RATES.prefill_ms_per_token * self.slowdown / 1e3
                + self.prefill_backlog_ms / 1e3;
        let num_prefill = f64::from(replicas.prefill);
        let num_decode = f64::from(replicas.decode);
        let both = if num_prefill + f64::from(replicas.both) == 0.0 {
            num_decode
        } else {
            f64::from(replicas.both)
        };
        let shared_prefill = (prefill_demand - num_prefill).clamp(0.0, both * 0.9);
        let decode = if num_prefill + f64::from(replicas.both) == 0.0 {
            0.0
        } else {
            num_decode
        };
        (num_prefill + shared_prefill, decode + both - shared_prefill)
    }

    fn observe_workers(
        &self,
        replicas: ReplicaCounts,
        prefilled: f64,
        generated: f64,
    ) -> Vec<WorkerObservation> {
        let num_decoders = f64::from((replicas.decode + replicas.both).max(1));
        let num_prefillers = f64::from((replicas.prefill + replicas.both).max(1));
        let active = self
            .workers
            .iter()
            .filter(|worker| worker.ready_in == 0 && !worker.draining);

        let observe = |worker: &Worker| {
            let running = if worker.role.can_decode() {
                (self.running / num_decoders).min(64.0)
            } else {
                0.0
            };
            let queued = self.prefill_backlog_ms / RATES.prefill_ms_per_token / num_prefillers;
            WorkerObservation {
                single_phase: self.single_phase,
                running: running.round() as u32,
                queued_tokens: if worker.role.can_prefill() {
                    queued as u64
                } else {
                    0
                },
                prefilled: if worker.role.can_prefill() {
                    (prefilled / num_prefillers) as u64
                } else {
                    0
                },
                generated: if worker.role.can_decode() {
                    (generated / num_decoders) as u64
                } else {
                    0
                },
                ..idle_worker(worker.id, worker.role)
            }
        };

        active.map(observe).collect()
    }
}

pub(super) fn idle_worker(id: u16, role: WorkerRole) -> WorkerObservation {
    WorkerObservation {
        id: WorkerId {
            node: NodeId::new("n").expect("name"),
            index: id,
        },
        incarnation: Incarnation(1),
        role,
        single_phase: false,
        healthy: true,
        removable: true,
        rates: Some(RATES),
        max_num_seqs: 64,
        max_num_batched_tokens: u32::MAX,
        blocks: 100_000,
        blocks_pinned: 0,
        running: 0,
        waiting: 0,
        queued_tokens: 0,
        prefilled: 0,
        generated: 0,
    }
}

fn take_integer_part(value: &mut f64) -> u32 {
    let whole = value.floor().max(0.0);
    *value -= whole;
    whole as u32
}
