//! Per-model autoscaler with stabilization windows, as in the Kubernetes HPA.
//!
//! Scale-up uses the minimum demand over a short window and scale-down the maximum over a long one.
//! Every replica change, including an external one, starts a cooldown. Switching an existing
//! worker's role (prefill, decode or both) is preferred to a scale-up if it meets demand. No action
//! is taken while another is pending or router metrics are missing.
//!
//! Removal is level-triggered: the autoscaler removes every worker observed as drained for
//! scale-down, whichever planner drained it. Removal and scaling from zero ignore the cooldown and
//! need no router metrics.

use std::collections::{BTreeMap, VecDeque};
use std::time::Duration;

use starling_ids::WorkerId;
use starling_protocol::disagg::WorkerRole;

use super::capacity::{PhaseReplicas, ReplicaCounts};
use super::config::{AutoscalerConfig, PlannerMode};
use super::decision::{Evaluation, LoadMetrics, ScalingAction, ScalingDecision, request_rate};
use super::load_predictor::LoadPredictor;
use super::observation::{DrainState, Observation, WorkerObservation};
use super::replica_estimate;
use super::replica_estimate::{ReplicaEstimate, RequestProfile};

/// Intervals for which demand must stay high before a scale-up.
const SCALE_UP_INTERVALS: usize = 2;
/// Intervals for which demand must stay low before a scale-down. This is the longer window.
const SCALE_DOWN_INTERVALS: usize = 12;
/// A decision adds at most this many replicas or 25% of the current count, whichever is larger.
const MAX_SCALE_UP_STEP: u32 = 8;

/// Load ratio (demand divided by capacity) above which capacity is added.
const SCALE_UP_THRESHOLD: f64 = 1.05;
/// Maximum projected load ratio after a scale-down. It can be close to 1, because the demand is the
/// peak of the stabilization window and already includes the headroom of the target utilization.
const SCALE_DOWN_THRESHOLD: f64 = 0.95;
/// A scale-down to a replica count that missed a latency target is blocked until the request rate
/// falls to this fraction of the rate at the miss.
const UNDERPROVISIONED_RATE_FACTOR: f64 = 0.85;
/// A role switch must reduce the load ratio to at most this fraction of its current value.
const MAX_SWITCH_LOAD_FACTOR: f64 = 0.8;
/// Maximum exponential backoff after a failed action, in cooldown periods.
const MAX_BACKOFF_COOLDOWNS: u32 = 32;

/// Cooldown periods before a role switch may be reversed.
const SWITCH_REVERSAL_COOLDOWNS: u32 = 3;

const ROLES: [WorkerRole; 3] = [WorkerRole::Both, WorkerRole::Prefill, WorkerRole::Decode];

/// Consecutive SLO violations that force a scale-up. Long enough for an earlier backlog to clear.
const SUSTAINED_VIOLATION_INTERVALS: u32 = 8;

#[derive(Debug, Clone, Copy)]
struct DemandSample {
    demand: PhaseReplicas,
    /// Demand excluding the backlog.
    steady_demand: PhaseReplicas,
}

/// A started action whose effect has not been observed yet.
#[derive(Debug, Clone, PartialEq)]
struct PendingAction {
    action: ScalingAction,
    started_at: Duration,
    /// Whether the scaler or the worker RPC succeeded.
    acknowledged: bool,
}

/// Scaling state machine for one model.
#[derive(Debug)]
pub struct Autoscaler {
    config: AutoscalerConfig,
    predictor: LoadPredictor,
    profile: RequestProfile,
    /// Samples for the stabilization windows, newest last.
    history: VecDeque<DemandSample>,
    /// Consecutive intervals with an SLO violation since the last replica change.
    violation_streak: u32,
    /// Replica count and request rate at the last sustained SLO violation. Blocks scaling down to
    /// that count at a similar rate.
    underprovisioned_at: Option<(u32, f64)>,
    last_replicas: Option<ReplicaCounts>,
    cooldown_until: Duration,
    pending: Option<PendingAction>,
    /// The last role switch: old role, new role and start time.
    last_switch: Option<(WorkerRole, WorkerRole, Duration)>,
    failures: u32,
    /// Earliest time to request the removal of drained workers again.
    next_removal_at: Duration,
    /// Workers that could not be drained, with the earliest time to select them again.
    failed_drains: BTreeMap<WorkerId, Duration>,
    /// Earliest time to retry a failed scale from zero.
    next_cold_start_at: Duration,
    /// Whether a request was held for a cold start that the scaler has not acknowledged yet.
    needs_cold_start: bool,
    /// Start of the current period with workers and without requests.
    idle_since: Duration,
}

impl Autoscaler {
    /// Creates an autoscaler in cooldown, because the node that previously scaled this model may
    /// have just made a change.
    pub fn new(config: AutoscalerConfig, now: Duration) -> Self {
        Self {
            config,
            predictor: LoadPredictor::new(config.predictor),
            profile: RequestProfile::default(),
            history: VecDeque::new(),
            violation_streak: 0,
            underprovisioned_at: None,
            last_replicas: None,
            cooldown_until: now + config.cooldown(),
            pending: None,
            last_switch: None,
            failures: 0,
            next_removal_at: Duration::ZERO,
            failed_drains: BTreeMap::new(),
            next_cold_start_at: Duration::ZERO,
            needs_cold_start: false,
            idle_since: now,
        }
    }

    /// Records one interval's metrics and decides on an action.
    pub fn evaluate(&mut self, observation: &Observation, now: Duration) -> Evaluation {
        let replicas = ReplicaCounts::from_healthy(&observation.workers);
        self.observe_replicas(replicas, observation, now);
        self.observe_activity(observation, now);

        let has_metrics = observation.missing.is_empty();
        if has_metrics {
            self.predictor.observe(request_rate(observation));
            self.profile.update(observation);
        }

        let forecast = self.predictor.predict().max(request_rate(observation));
        let sustained_violation = self.violation_streak >= SUSTAINED_VIOLATION_INTERVALS;
        let estimate = replica_estimate::estimate_replicas(
            observation,
            &self.profile,
            forecast,
            replicas,
            &self.config,
            sustained_violation,
        );

        if has_metrics {
            self.violation_streak = if estimate.ttft_missed || estimate.itl_missed {
                self.violation_streak.saturating_add(1)
            } else {
                0
            };
            if sustained_violation && self.violation_streak > 0 {
                self.underprovisioned_at = Some((replicas.total(), forecast));
            }

            self.history.push_back(DemandSample {
                demand: estimate.demand,
                steady_demand: estimate.steady_demand,
            });
            while self.history.len() > SCALE_DOWN_INTERVALS {
                self.history.pop_front();
            }
        }

        let decision = self.decide(observation, replicas, &estimate, now);
        self.begin_action(&decision.action, now);
        Evaluation {
            current: replicas,
            desired: self.desired_replicas(&decision.action, replicas),
            demand: estimate.demand,
            load_ratio: clamp_finite(replicas.load_ratio(estimate.demand)),
            metrics: LoadMetrics::from_observation(observation, &self.profile, forecast, &estimate),
            cooldown_remaining: self.cooldown_until.saturating_sub(now),
            decision,
        }
    }

    /// Returns whether `action` is to be applied rather than only recommended.
    pub fn should_apply(&self, action: &ScalingAction) -> bool {
        let is_supported = match action {
            ScalingAction::Hold => false,
            ScalingAction::Switch { .. } => true,
            ScalingAction::Scale { .. } | ScalingAction::Drain { .. } => self.config.can_scale,
        };
        is_supported && self.config.mode == PlannerMode::Act
    }

    /// Clears the pending action and backs off: exponentially, or for a drain, by skipping its
    /// worker for the action timeout.
    pub fn on_action_failed(&mut self, now: Duration) {
        let action = self.pending.as_ref().map(|pending| &pending.action);
        if let Some(ScalingAction::Drain { worker, .. }) = action {
            // Only the ordinary cooldown applies to other workers and to scale-ups.
            let retry_at = now + self.config.action_timeout();
            self.failed_drains.insert(worker.clone(), retry_at);
            return self.finish_action(now);
        }
        let cooldowns = MAX_BACKOFF_COOLDOWNS.min(1 << self.failures.min(16));
        self.failures = self.failures.saturating_add(1);
        let retry_at = now + self.config.cooldown() * cooldowns;
        let pending = self.pending.take();
        if pending.is_some_and(|pending| is_removal(&pending.action)) {
            // A removal that keeps failing must not block scale-ups.
            self.next_removal_at = retry_at;
        } else {
            self.cooldown_until = self.cooldown_until.max(retry_at);
            // Held requests would time out during a long backoff.
            self.next_cold_start_at = now + self.config.cooldown();
        }
    }

    /// Records that the scaler or worker acknowledged the pending action.
    pub fn on_action_succeeded(&mut self, now: Duration) {
        self.failures = 0;
        let Some(pending) = &mut self.pending else {
            return;
        };
        pending.acknowledged = true;
        if is_removal(&pending.action) {
            // Drained workers serve no traffic, so there is no need to wait for them to exit.
            self.next_removal_at = now + self.config.action_timeout();
            self.finish_action(now);
        } else {
            self.needs_cold_start = false;
        }
    }

    /// Tracks the conditions for scaling to and from zero.
    fn observe_activity(&mut self, observation: &Observation, now: Duration) {
        let has_workers = !observation.workers.is_empty();
        let can_serve = has_workers && observation.missing_phase().is_none();
        self.needs_cold_start =
            !can_serve && (self.needs_cold_start || observation.has_held_requests);
        if !has_workers || !observation.is_idle() {
            self.idle_since = now;
        }
    }

    /// Starts a cooldown on any replica change, and clears a converged or timed-out action.
    fn observe_replicas(
        &mut self,
        replicas: ReplicaCounts,
        observation: &Observation,
        now: Duration,
    ) {
        let workers = &observation.workers;
        self.failed_drains.retain(|_, retry_at| now < *retry_at);
        if observation.draining_in(DrainState::Complete).count() == 0 {
            self.next_removal_at = Duration::ZERO;
        }

        let before = self.last_replicas.replace(replicas);
        if before.is_some_and(|before| before != replicas) {
            self.cooldown_until = self.cooldown_until.max(now + self.config.cooldown());
            self.violation_streak = 0;
        }

        let Some(pending) = &self.pending else { return };
        let converged = match &pending.action {
            ScalingAction::Hold => true,
            ScalingAction::Switch { worker, to, .. } => workers
                .iter()
                .find(|observed| observed.id == *worker)
                .is_none_or(|observed| observed.role == *to),
            ScalingAction::Scale { desired, .. } => {
                // Only totals are compared, because roles can be switched later.
                pending.acknowledged
                    && ReplicaCounts::from_workers(workers).total() >= desired.total()
            }
            ScalingAction::Drain { worker, .. } => {
                workers.iter().all(|observed| observed.id != *worker)
            }
        };
        let expired = now.saturating_sub(pending.started_at) >= self.config.action_timeout();
        if converged || expired {
            self.finish_action(now);
        }
    }

    fn finish_action(&mut self, now: Duration) {
        self.pending = None;
        self.cooldown_until = self.cooldown_until.max(now + self.config.cooldown());
    }

    fn begin_action(&mut self, action: &ScalingAction, now: Duration) {
        if self.should_apply(action) {
            if let ScalingAction::Switch { from, to, .. } = action {
                self.last_switch = Some((*from, *to, now));
            }
            self.pending = Some(PendingAction {
                action: action.clone(),
                started_at: now,
                acknowledged: false,
            });
        }
    }

    fn desired_replicas(&self, action: &ScalingAction, current: ReplicaCounts) -> ReplicaCounts {
        let target_of = |action: &ScalingAction| match action {
            ScalingAction::Hold => None,
            ScalingAction::Switch { from, to, .. } => current
                .with_removed(*from)
                .map(|replicas| replicas.with_added(*to)),
            ScalingAction::Scale { desired, .. } => Some(*desired),
            ScalingAction::Drain { role, .. } => current.with_removed(*role),
        };
        // If the new action is `Hold`, keep reporting the pending action's target.
        target_of(action)
            .or_else(|| target_of(&self.pending.as_ref()?.action))
            .unwrap_or(current)
    }

    fn decide(
        &self,
        observation: &Observation,
        replicas: ReplicaCounts,
        estimate: &ReplicaEstimate,
        now: Duration,
    ) -> ScalingDecision {
        if let Some(pending) = &self.pending {
            let secs = now.saturating_sub(pending.started_at).as_secs();
            return ScalingDecision::hold(format!("{} in progress for {secs} s", pending.action));
        }

        if let Some(removal) = self.remove_drained(observation, now) {
            return removal;
        }
        // A replacement would start with the original weights, and the load is not representative.
        if let Some(worker) = observation.paused.first() {
            return ScalingDecision::hold(format!("waiting for {worker} to resume"));
        }
        if self.config.min_replicas == 0
            && (observation.workers.is_empty() || self.needs_cold_start)
        {
            return self.scale_from_zero(observation, now);
        }

        if let Some(missing) = observation.missing.first() {
            return ScalingDecision::hold(missing.clone());
        }
        if let Some(worker) = observation.draining_in(DrainState::InProgress).next() {
            return ScalingDecision::hold(format!("waiting for {worker} to drain"));
        }
        if now < self.cooldown_until {
            let secs = (self.cooldown_until - now).as_secs_f64().ceil();
            return ScalingDecision::hold(format!("cooldown active: {secs} s remaining"));
        }

        if self.history.len() < SCALE_UP_INTERVALS {
            return ScalingDecision::hold(
                "waiting for metrics to fill the scale-up stabilization window",
            );
        }
        if observation.workers.is_empty() {
            let reason = "the model has no replicas".to_owned();
            return ScalingDecision::scale_to(self.config.initial_replicas, reason);
        }

        let idle_time = now.saturating_sub(self.idle_since);
        if self.config.min_replicas == 0 && idle_time >= self.config.idle_timeout {
            return self.scale_to_zero(observation, idle_time);
        }

        let missing_role = self.role_under_minimum(replicas);
        let min_demand = self.stabilized_demand(
            SCALE_UP_INTERVALS,
            |sample| sample.demand,
            PhaseReplicas::min,
        );
        if missing_role.is_some() || replicas.load_ratio(min_demand) > SCALE_UP_THRESHOLD {
            return self.scale_up(observation, now, replicas, estimate, min_demand);
        }
        self.scale_down(observation, replicas)
    }

    /// Requests the removal of the workers that are drained for scale-down, if that is due.
    fn remove_drained(&self, observation: &Observation, now: Duration) -> Option<ScalingDecision> {
        let drained = observation.draining_in(DrainState::Complete);
        let action = ScalingAction::Scale {
            desired: ReplicaCounts::from_workers(&observation.workers),
            remove: drained.cloned().collect(),
        };
        let is_due = is_removal(&action) && now >= self.next_removal_at;
        (is_due && self.should_apply(&action)).then(|| ScalingDecision {
            action,
            reason: "drain complete; replica is ready for termination".to_owned(),
        })
    }

    /// Starts the first workers, or one for the phase that single-phase workers lack.
    fn scale_from_zero(&self, observation: &Observation, now: Duration) -> ScalingDecision {
        if !self.needs_cold_start {
            return ScalingDecision::hold("scaled to zero; the next request starts a replica");
        }
        if now < self.next_cold_start_at {
            return ScalingDecision::hold("waiting to retry a failed scale from zero");
        }
        let reason = "requests are waiting for a cold start".to_owned();
        let desired = match observation.missing_phase() {
            Some(role) => ReplicaCounts::from_workers(&observation.workers).with_added(role),
            None => self.config.initial_replicas,
        };
        ScalingDecision::scale_to(desired, reason)
    }

    /// Removes one replica of an idle model. Prefill workers go first, so that the rest can serve
    /// a request that arrives in between, unless they are single-phase.
    fn scale_to_zero(&self, observation: &Observation, idle_time: Duration) -> ScalingDecision {
        let replicas = ReplicaCounts::from_workers(&observation.workers);
        let role = if replicas.prefill > 0 {
            WorkerRole::Prefill
        } else if replicas.decode > 0 {
            WorkerRole::Decode
        } else {
            WorkerRole::Both
        };
        let after = replicas.with_removed(role).unwrap_or_default();
        let reason = format!("no requests for {} s", idle_time.as_secs());
        self.remove_replica(observation, role, after, reason)
    }

    /// Reduces the most recent `intervals` samples with `combine`.
    fn stabilized_demand(
        &self,
        intervals: usize,
        select: fn(&DemandSample) -> PhaseReplicas,
        combine: fn(PhaseReplicas, PhaseReplicas) -> PhaseReplicas,
    ) -> PhaseReplicas {
        let window = self.history.iter().rev().take(intervals.max(1));
        window.map(select).reduce(combine).unwrap_or_default()
    }

    /// Returns the role to add if prefill or decode is under the minimum replica count.
    fn role_under_minimum(&self, replicas: ReplicaCounts) -> Option<WorkerRole> {
        let min = self.config.min_replicas.max(1);
        // Workers that all have the same role run both phases. That satisfies the minimum, unless
        // the scaler can start separate prefill and decode workers.
        let initial = self.config.initial_replicas;
        let has_one_role = replicas.prefill.max(replicas.decode) == replicas.total()
            && !(initial.is_disaggregated() && initial.meets_minimum(1));
        if replicas.meets_minimum(min) || (has_one_role && replicas.total() >= min) {
            None
        } else if !replicas.is_disaggregated() {
            Some(WorkerRole::Both)
        } else if replicas.decode + replicas.both < min {
            Some(WorkerRole::Decode)
        } else {
            Some(WorkerRole::Prefill)
        }
    }

    /// Adds capacity by switching a role or adding replicas.
    fn scale_up(
        &self,
        observation: &Observation,
        now: Duration,
        replicas: ReplicaCounts,
        estimate: &ReplicaEstimate,
        min_demand: PhaseReplicas,
    ) -> ScalingDecision {
        let missing_role = self.role_under_minimum(replicas);
        let explain =
            || scale_up_reason(replicas, min_demand, estimate, missing_role, &self.config);

        let switch = self.best_role_switch(observation, now, replicas);
        let current = ReplicaCounts::from_workers(&observation.workers);
        let headroom = self.config.max_replicas.saturating_sub(current.total());
        let is_sufficient = |after: ReplicaCounts| {
            after.load_ratio(min_demand) <= 1.0
                && missing_role.is_none_or(|_| self.role_under_minimum(after).is_none())
        };
        let can_grow =
            headroom > 0 && (self.config.can_scale || self.config.mode == PlannerMode::Advise);

        match switch {
            Some((after, action)) if is_sufficient(after) || !can_grow => {
                let reason = format!("{}; switching the least-loaded worker", explain());
                ScalingDecision { action, reason }
            }
            _ if headroom == 0 => ScalingDecision::hold(format!(
                "{}; scaling limited by max replicas ({})",
                explain(),
                self.config.max_replicas
            )),
            _ => {
                // The scaler counts processes, so the desired count includes unhealthy workers.
                let unhealthy = observation.workers.iter().filter(|worker| !worker.healthy);
                let grown = self.scale_up_target(replicas, missing_role, min_demand, headroom);
                let desired =
                    unhealthy.fold(grown, |desired, worker| desired.with_added(worker.role));
                ScalingDecision::scale_to(desired, explain())
            }
        }
    }

    /// Adds replicas until demand is met or the step limit is reached.
    fn scale_up_target(
        &self,
        mut replicas: ReplicaCounts,
        missing_role: Option<WorkerRole>,
        min_demand: PhaseReplicas,
        headroom: u32,
    ) -> ReplicaCounts {
        let max_step = MAX_SCALE_UP_STEP.max(replicas.total() / 4);
        let step = replicas.total().clamp(1, max_step).min(headroom);
        if let Some(role) = missing_role {
            return replicas.with_added(role);
        }

        for _ in 0..step {
            if replicas.load_ratio(min_demand) <= 1.0 {
                break;
            }
            let allocation = replicas.allocate(min_demand);
            let role = if !replicas.is_disaggregated() {
                WorkerRole::Both
            } else if min_demand.prefill * allocation.decode
                > min_demand.decode * allocation.prefill
            {
                WorkerRole::Prefill
            } else {
                WorkerRole::Decode
            };
            replicas = replicas.with_added(role);
        }

        replicas
    }

    /// Returns the eligible role switch with the lowest resulting load ratio. The backlog is
    /// ignored because it shifts between phases after a switch and would cause flapping.
    fn best_role_switch(
        &self,
        observation: &Observation,
        now: Duration,
        replicas: ReplicaCounts,
    ) -> Option<(ReplicaCounts, ScalingAction)> {
        // An unhealthy worker's load is unknown, so rebalancing is unsafe.
        let prevents_switch = |worker: &WorkerObservation| !worker.healthy || worker.single_phase;
        if !replicas.is_disaggregated() || observation.workers.iter().any(prevents_switch) {
            return None;
        }

        let window = SCALE_UP_INTERVALS;
        let steady = |sample: &DemandSample| sample.steady_demand;
        let min_demand = self.stabilized_demand(window, steady, PhaseReplicas::min);
        let max_demand = self.stabilized_demand(window, steady, PhaseReplicas::max);

        let reverses_last_switch = |from: WorkerRole, to: WorkerRole| {
            let last = self
                .last_switch
                .filter(|(last_from, last_to, _)| (*last_to, *last_from) == (from, to));
            last.is_some_and(|(.., switched_at)| {
                now.saturating_sub(switched_at) < self.config.cooldown() * SWITCH_REVERSAL_COOLDOWNS
            })
        };

        let try_switch = |from: WorkerRole, to: WorkerRole| {
            let after = replicas.with_removed(from)?.with_added(to);
            // Keep workers for each phase: the load ratio does not model the cost of losing
            // disaggregation.
            let is_eligible = after.meets_minimum(self.config.min_replicas.max(1))
                && after.load_ratio(min_demand)
                    <= replicas.load_ratio(min_demand) * MAX_SWITCH_LOAD_FACTOR
                && after.load_ratio(max_demand)
                    <= replicas.load_ratio(max_demand) * MAX_SWITCH_LOAD_FACTOR
                && !reverses_last_switch(from, to);
            is_eligible.then_some((after, from, to))
        };

        let to_dedicated = [
            (WorkerRole::Decode, WorkerRole::Prefill),
            (WorkerRole::Prefill, WorkerRole::Decode),
        ];
        // Switching a worker to run both phases never gives a worse load ratio, but it lets prefill
        // delay decodes. So try it only if no dedicated role qualifies.
        let to_aggregated = [
            (WorkerRole::Decode, WorkerRole::Both),
            (WorkerRole::Prefill, WorkerRole::Both),
        ];
        let best = |switches: [(WorkerRole, WorkerRole); 2]| {
            let candidates = switches
                .into_iter()
                .filter_map(|(from, to)| try_switch(from, to));
            candidates.min_by(|a, b| {
                a.0.load_ratio(min_demand)
                    .total_cmp(&b.0.load_ratio(min_demand))
            })
        };

        let (after, from, to) = best(to_dedicated).or_else(|| best(to_aggregated))?;
        let worker = least_loaded_worker(&observation.workers, from)?.id.clone();
        Some((after, ScalingAction::Switch { worker, from, to }))
    }

    /// Removes one replica if the rest cover peak demand over the stabilization window.
    fn scale_down(&self, observation: &Observation, replicas: ReplicaCounts) -> ScalingDecision {
        let max_demand = self.stabilized_demand(
            SCALE_DOWN_INTERVALS,
            |sample| sample.demand,
            PhaseReplicas::max,
        );

        let min = self.config.min_replicas.max(1);
        let try_remove = |role: WorkerRole| {
            let after = replicas.with_removed(role)?;
            let is_sufficient = after.total() >= min
                && (after.meets_minimum(min) || !replicas.meets_minimum(min))
                && after.load_ratio(max_demand) <= SCALE_DOWN_THRESHOLD;
            is_sufficient.then_some((after, role))
        };

        let best = ROLES.into_iter().filter_map(try_remove).min_by(|a, b| {
            a.0.load_ratio(max_demand)
                .total_cmp(&b.0.load_ratio(max_demand))
        });
        let Some((after, role)) = best else {
            return ScalingDecision::hold("current replicas match desired replicas");
        };

        // Even if more replicas would not help: the cause may be a sick worker.
        let traffic = &observation.traffic;
        if replica_estimate::exceeds_target(&traffic.ttft, self.config.ttft_ms)
            || replica_estimate::exceeds_target(&traffic.itl, self.config.itl_ms)
        {
            return ScalingDecision::hold("scale-down blocked: a latency target is being missed");
        }
        if let Some((count, rate)) = self.underprovisioned_at
            && after.total() <= count
            && self.predictor.predict() > rate * UNDERPROVISIONED_RATE_FACTOR
        {
            return ScalingDecision::hold(format!(
                "scale-down blocked: {count} replicas missed a latency target at {rate:.1} requests/s"
            ));
        }

        if self.history.len() < SCALE_DOWN_INTERVALS {
            return ScalingDecision::hold(format!(
                "scale-down to {after} pending: stabilization window {} s of {} s",
                self.config.interval.as_secs() * self.history.len() as u64,
                self.config.interval.as_secs() * SCALE_DOWN_INTERVALS as u64,
            ));
        }

        let explanation = format!(
            "load below target for {} intervals: peak demand {:.1} prefill and {:.1} decode replicas (current: {replicas})",
            self.history.len(),
            max_demand.prefill,
            max_demand.decode
        );
        self.remove_replica(observation, role, after, explanation)
    }

    /// Drains the least-loaded worker of `role`. If workers cannot be removed, only recommends the
    /// replica counts `after`.
    fn remove_replica(
        &self,
        observation: &Observation,
        role: WorkerRole,
        after: ReplicaCounts,
        explanation: String,
    ) -> ScalingDecision {
        if observation.workers.iter().any(|worker| !worker.healthy) {
            return ScalingDecision::hold("scale-down blocked: a replica is unhealthy");
        }
        if let Some(worker) = observation.draining_in(DrainState::Complete).next() {
            return ScalingDecision::hold(format!(
                "scale-down blocked: drained worker {worker} is still running"
            ));
        }

        if !(self.config.mode == PlannerMode::Act && self.config.can_scale) {
            return ScalingDecision::scale_to(after, explanation);
        }

        let candidates = observation
            .workers
            .iter()
            .filter(|worker| worker.removable && !self.failed_drains.contains_key(&worker.id));
        match least_loaded_worker(candidates, role) {
            Some(worker) => ScalingDecision {
                action: ScalingAction::Drain {
                    worker: worker.id.clone(),
                    role,
                },
                reason: explanation,
            },
            None if !self.failed_drains.is_empty() => {
                ScalingDecision::hold(format!("{explanation}; waiting to retry a failed drain"))
            }
            None => ScalingDecision::hold(format!(
                "{explanation}; scale-down blocked: no replica runs in a dedicated process that the scaler manages"
            )),
        }
    }
}

fn is_removal(action: &ScalingAction) -> bool {
    matches!(action, ScalingAction::Scale { remove, .. } if !remove.is_empty())
}

fn least_loaded_worker<'a>(
    workers: impl IntoIterator<Item = &'a WorkerObservation>,
    role: WorkerRole,
) -> Option<&'a WorkerObservation> {
    let candidates = workers
        .into_iter()
        .filter(|worker| worker.role == role && worker.healthy);
    candidates.min_by_key(|worker| {
        let num_sequences = worker.running + worker.waiting;
        (num_sequences, worker.queued_tokens, &worker.id)
    })
}

fn scale_up_reason(
    replicas: ReplicaCounts,
    min_demand: PhaseReplicas,
    estimate: &ReplicaEstimate,
    missing_role: Option<WorkerRole>,
    config: &AutoscalerConfig,
) -> String {
    if missing_role.is_some() {
        return format!(
            "prefill or decode replicas below min replicas ({}); current: {replicas}",
            config.min_replicas.max(1)
        );
    }

    let violation = match (estimate.ttft_missed, estimate.itl_missed) {
        (true, true) => "TTFT and ITL above target: ",
        (true, false) => "TTFT above target: ",
        (false, true) => "ITL above target: ",
        (false, false) => "",
    };

    let prefill = min_demand.prefill;
    let decode = min_demand.decode;
    if replicas.is_disaggregated() {
        let allocation = replicas.allocate(min_demand);
        return format!(
            "{violation}prefill needs {prefill:.1} replicas (current: {:.1}), decode needs {decode:.1} (current: {:.1})",
            allocation.prefill, allocation.decode
        );
    }
    format!(
        "{violation}prefill needs {prefill:.1} replicas, decode needs {decode:.1} (current: {replicas})"
    )
}

/// Replaces a non-finite load ratio, which JSON cannot represent, with a large number.
fn clamp_finite(load_ratio: f64) -> f64 {
    if load_ratio.is_finite() {
        load_ratio
    } else {
        1e9
    }
}
