//! The scheduler of one model version: one queue, one wait budget per request and one tenant ledger.
//!
//! A request passes the `gates` and gets a worker, or enters the queue. Each dispatch `pass` takes
//! the queued requests through the same gates again.

mod allocator;
mod gates;
mod pass;
mod prefetch;
mod route;
mod running;
#[cfg(test)]
mod tests;
mod waits;
mod yielding;

use std::collections::BTreeSet;
use std::time::Duration;

use allocator::{Allocator, Lookup};
use gates::Blocked;
pub use pass::QUEUE_TICK_INTERVAL;
use pass::{DispatchPass, lane_for, standing_of_newcomer};
use prefetch::plan_prefetch;
use route::PendingRoute;
pub use route::RouteInput;
use starling_ids::ModelId;
use starling_kv::index::Overlap;
use starling_protocol::routing::{BATCH_PRIORITY, ClientTimeouts, RequestProgress};

use super::context::{Context, SharedState};
use super::decision::RoutingDecision;
use super::effect::{Effect, RouteRejection};
use super::model_router::ModelRouter;
use crate::router::request::{Placement, RouteId};
use crate::router::scheduling::mechanisms::{Mechanism, Mode};
use crate::router::scheduling::preemption::PreemptionPass;
use crate::router::scheduling::queue::{
    Entry, FairQueue, Flow, LOOKAHEAD, Lane, QueueConfig, QueueRejection, ShedReason, WaitBudget,
    Work,
};
use crate::router::scheduling::sessions::default_wait_target;
use crate::router::scheduling::spare_capacity::SpareCapacity;
use crate::router::workers::saturation_thresholds::QueueReason;

/// The longest `Retry-After`. The OpenAI and Anthropic SDKs ignore longer ones.
const MAX_RETRY_AFTER_SECS: u64 = 60;

/// Decides when each request of one model version runs. Its [`ModelRouter`] decides where.
#[derive(Debug)]
pub struct Scheduler {
    queue: FairQueue<PendingRoute>,
    allocator: Allocator,
    /// Counts the dispatches from the queue, for aging.
    num_dispatched: u64,
}

impl Scheduler {
    /// Creates a scheduler for the workers of `router`, whose KV blocks hold `block_size` tokens.
    pub fn new(mut router: ModelRouter, config: QueueConfig, block_size: u32) -> Self {
        router.interventions.modes = config.mechanisms;
        let spare = SpareCapacity::new(config.itl_target_ms);
        Self {
            queue: FairQueue::new(config),
            allocator: Allocator::new(router, spare, block_size),
            num_dispatched: 0,
        }
    }

    pub(super) fn router(&self) -> &ModelRouter {
        &self.allocator.router
    }

    pub(super) fn router_mut(&mut self) -> &mut ModelRouter {
        &mut self.allocator.router
    }

    /// Routes, queues or rejects a request. `overlaps` is the prefix index's result for its prompt.
    pub fn submit(
        &mut self,
        id: RouteId,
        input: RouteInput,
        overlaps: &[Overlap],
        cx: &mut Context<'_>,
    ) {
        self.queue.set_num_workers(self.num_workers());
        let mut route = self.allocator.describe(id, input, cx.now);
        route.hold_until = self.hold_until(&route, cx.now);
        let request = &route.input.request;
        let is_demand = !request.kind.is_rendering && !route.input.is_batch_line();
        // A model that has only batches needs its counters too, for their gauges.
        let traffic = cx.shared.traffic_of(&request.model.name);
        if route.is_new() && !request.best_effort && is_demand {
            traffic.record_arrival(request.prompt_tokens);
        }

        match self.try_bypass(&mut route, overlaps, cx) {
            Ok(decision) => self.allocator.start(route, decision, cx),
            Err(Blocked::Refuse(rejection)) => self.allocator.reject(route, rejection, cx.shared),
            Err(Blocked::Hold(reason)) => match self.check_may_queue(&route, cx.now) {
                Ok(()) => self.enqueue(route, reason, overlaps, cx),
                Err(rejection) => self.allocator.reject(route, rejection, cx.shared),
            },
        }
        self.report_interventions(cx.shared);
    }

    /// Returns until when a request may be held for KV memory. Only an agent's new turn may be.
    fn hold_until(&self, route: &PendingRoute, now: Duration) -> Duration {
        let request = &route.input.request;
        let may_wait = route.is_new() && request.allow_queueing && !request.best_effort;
        let is_on = !self.router().interventions.is_off(Mechanism::Sessions);
        let agent_turn = route.turn.as_ref().filter(|turn| turn.is_agent());
        let Some(turn) = agent_turn.filter(|_| is_on && may_wait) else {
            return Duration::ZERO;
        };

        let workers = self.router().workers();
        let target = match self.queue.config().max_session_wait_ms {
            Some(ms) => Duration::from_millis(ms),
            None => default_wait_target(workers, route.block_size),
        };
        let prefill = workers.typical_prefill_time(request.prompt_tokens.into());
        let due_at = match request.was_held {
            true => now + target.saturating_sub(request.timeouts.elapsed),
            false => turn.returned_at + target,
        };
        due_at.min(self.budget(route, prefill, now).hold_limit(now))
    }

    fn budget(&self, route: &PendingRoute, prefill: Duration, now: Duration) -> WaitBudget {
        let RouteInput {
            request,
            tenant,
            deadline,
            ..
        } = &route.input;
        let max_tokens = request.max_output_tokens / request.choices.max(1);
        let output_tokens = self.allocator.ledger.output_tokens(tenant).upper_estimate();
        // Never refuse a request based on an unmeasured prefill speed.
        let is_measured = self.router().workers().has_prefill_rate();
        let prefill = if is_measured { prefill } else { Duration::ZERO };
        let service = self
            .router()
            .service_time(prefill, output_tokens.min(max_tokens.into()));

        let max_wait = Duration::from_millis(self.queue.config().max_wait_ms);
        // A preempted request has had its turn, and is not charged for the wait before it.
        let timeouts = if request.is_preempted {
            ClientTimeouts::default()
        } else {
            request.timeouts
        };
        WaitBudget::new(max_wait, *deadline, &timeouts, prefill, service, now)
    }

    /// Reserves a worker for a request that need not queue. Only retries and further choices of a
    /// running prompt may overtake queued requests.
    fn try_bypass(
        &mut self,
        route: &mut PendingRoute,
        overlaps: &[Overlap],
        cx: &Context<'_>,
    ) -> Result<RoutingDecision, Blocked> {
        let lookup = Lookup::done(overlaps);
        let standing = standing_of_newcomer(&self.queue, &route.claim.tenant);
        if let Some(decision) = self.allocator.pass_gates(route, standing, &lookup, cx)? {
            return Ok(decision);
        }

        if route.input.is_batch_line() {
            let is_next = self.queue.len() == 0 || route.input.request.best_effort;
            let decision = is_next.then(|| self.allocator.reserve(route, &lookup, cx));
            return (decision.flatten()).ok_or(Blocked::Hold(QueueReason::NoSpareCapacity));
        }

        let is_next = route.is_retry() || self.queue.lane(Lane::Capacity).len() == 0;
        let with_first_choice = self.allocator.first_choice_worker(route).map(Placement::On);
        let mut request = route.scheduling_request(cx.now);
        request.placement = with_first_choice.unwrap_or(request.placement);
        if route.input.request.best_effort
            && !(is_next && self.router_mut().has_spare_capacity(&request, cx.now))
        {
            return Err(Blocked::Refuse(RouteRejection::NoSpareCapacity));
        }

        // The first choice may have saturated its worker, but any other would prefill the prompt again.
        if let Some(placement) = with_first_choice
            && let Some(decision) = self.allocator.select(route, placement, &lookup, cx)
        {
            return Ok(decision);
        }

        let would_queue = self.observes_saturation(route.block_size);
        let decision = is_next
            .then(|| self.allocator.reserve(route, &lookup, cx))
            .flatten();
        let is_saturated = decision.is_none() && (is_next || !self.router().has_capacity(cx.now));
        if would_queue || is_saturated {
            route.propose(
                Mechanism::Saturation,
                &mut self.allocator.router.interventions,
            );
        }
        decision.ok_or_else(|| match is_next {
            true => Blocked::Hold(self.router().queue_reason()),
            false => Blocked::Hold(QueueReason::QueueNotEmpty),
        })
    }

    /// Returns whether all workers exceed thresholds that are only observed.
    fn observes_saturation(&self, block_size: u32) -> bool {
        let config = self.queue.config();
        let workers = self.router().workers();
        let has_capacity = |slot| config.thresholds.has_capacity(workers, slot, block_size);
        config.mechanisms.get(Mechanism::Saturation) == Mode::Observe
            && !workers.occupied_slots().any(has_capacity)
    }

    fn check_may_queue(
        &mut self,
        route: &PendingRoute,
        now: Duration,
    ) -> Result<(), RouteRejection> {
        let request = &route.input.request;
        if request.best_effort {
            return Err(RouteRejection::NoSpareCapacity);
        }
        let has_candidate = self
            .router_mut()
            .has_eligible_worker(&route.scheduling_request(now));
        if has_candidate && request.allow_queueing {
            return Ok(());
        }

        let is_unsatisfiable = !has_candidate && request.failed.is_empty();
        Err(match request.constraints.describe() {
            Some(constraints) if is_unsatisfiable => RouteRejection::UnsatisfiedConstraints {
                model: request.model.name.clone(),
                constraints,
            },
            _ => RouteRejection::NoWorkerAvailable,
        })
    }

    fn enqueue(
        &mut self,
        mut route: PendingRoute,
        reason: QueueReason,
        overlaps: &[Overlap],
        cx: &mut Context<'_>,
    ) {
        route.waits.begin(reason, cx.now);

        let id = route.id;
        let request = &route.input.request;
        let is_batch_line = route.input.is_batch_line();
        // A line delays no other request, and keeps its place in its batch's order.
        let work = match is_batch_line {
            true => Work::default(),
            false => self.estimate_work(&route, overlaps, cx),
        };
        let entry = Entry {
            flow: Flow {
                // A failover precedes all priorities.
                priority: if request.is_resumed && !is_batch_line {
                    i32::MIN
                } else {
                    route.claim.priority
                },
                tenant: route.claim.tenant.clone(),
                lane: lane_for(&route, reason, Lane::Capacity),
                group: route.group(),
            },
            weight: route.claim.weight,
            is_resumed: request.is_resumed || request.is_preempted,
            work,
            budget: self.budget(&route, work.prefill, cx.now),
            enqueued_at: cx.now,
            hold_until: route.hold_until,
            payload: route,
        };
        self.queue.insert(id, entry);

        // A request that can run at once is never refused.
        self.dispatch(None, cx);
        if let Some((reason, excess)) = self.predict_overrun(id, cx.now)
            && self.propose(id, Mechanism::EarlyRejection)
        {
            self.shed(id, reason, excess, cx.shared);
        } else if let Some((victim, reason)) = self.queue.overflow(id) {
            self.shed(victim, reason, self.drain_time(), cx.shared);
        }

        if let Some(route) = self.queue.payload_mut(id) {
            route.is_reported_queued = true;
            cx.shared.effects.push_back(Effect::Queued(id));
        }
        if self.is_held(id) {
            cx.shared.effects.push_back(Effect::Held(id));
        }
    }

    fn estimate_work(
        &mut self,
        route: &PendingRoute,
        overlaps: &[Overlap],
        cx: &Context<'_>,
    ) -> Work {
        let request = route.scheduling_request(cx.now);
        let resolve_owner = |owner| cx.caches.resolve_owner(owner);
        let prefill = self
            .router_mut()
            .estimate_prefill_time(&request, overlaps, resolve_owner);
        let hit_blocks = overlaps.iter().map(|overlap| overlap.total).max();
        let max_hit_blocks = cx.caches.precision().round_up(hit_blocks.unwrap_or(0));

        let lengths = self.allocator.ledger.output_tokens(&route.claim.tenant);
        let output_tokens = lengths.lower_estimate().min(route.expected_output_tokens);
        Work {
            prefill: prefill.unwrap_or_default(),
            decode: self.router().workers().min_decode_time(output_tokens),
            first_miss: request.hashes.get(max_hit_blocks as usize).copied(),
        }
    }

    /// Returns why a new request cannot start within its budget, and by how much it would miss it.
    fn predict_overrun(&self, id: RouteId, now: Duration) -> Option<(ShedReason, Duration)> {
        let entry = self.queue.get(id).filter(|entry| !entry.is_resumed)?;
        let (expires_at, expiry_reason) = entry.budget.expiry();
        let time_left = expires_at.saturating_sub(now);
        if !self.router().workers().has_prefill_rate() || self.drain_time() < time_left {
            return None;
        }

        let reason = if time_left.is_zero() {
            expiry_reason
        } else {
            ShedReason::PredictedTimeout
        };
        let min_wait = self.queue.min_wait(id, self.num_workers(), now);
        Some((reason, min_wait.checked_sub(time_left)?))
    }

    fn drain_time(&self) -> Duration {
        self.queue.total_work().div_f64(self.num_workers() as f64)
    }

    fn num_workers(&self) -> usize {
        self.router().workers().len().max(1)
    }

    fn propose(&mut self, id: RouteId, mechanism: Mechanism) -> bool {
        let interventions = &mut self.allocator.router.interventions;
        (self.queue.payload_mut(id)).is_some_and(|route| route.propose(mechanism, interventions))
    }

    /// Rejects a queued request, and tells its client to retry after about `wait`.
    fn shed(&mut self, id: RouteId, reason: ShedReason, wait: Duration, shared: &mut SharedState) {
        if let Some(entry) = self.queue.remove(id) {
            let retry_after = Duration::from_secs(wait.as_secs().clamp(1, MAX_RETRY_AFTER_SECS));
            let rejection = RouteRejection::Queue(QueueRejection {
                reason,
                retry_after,
            });
            self.allocator.reject(entry.payload, rejection, shared);
        }
    }

    fn dispatch(&mut self, preemption: Option<&mut PreemptionPass>, cx: &mut Context<'_>) {
        if self.queue.len() > 0 && (preemption.is_some() || self.router().has_capacity(cx.now)) {
            let pass = DispatchPass::new(&mut self.queue, &mut self.allocator, preemption, cx);
            pass.run(&mut self.num_dispatched);
        }
    }

    pub(super) fn record_progress(
        &mut self,
        id: RouteId,
        progress: RequestProgress,
        model: &ModelId,
        shared: &mut SharedState,
        now: Duration,
    ) {
        self.allocator
            .record_progress(id, progress, model, shared, now);
    }

    /// Cancels a queued request, or frees a reservation and dispatches queued requests in its place.
    pub fn release(&mut self, id: RouteId, cx: &mut Context<'_>) {
        if let Some(entry) = self.queue.remove(id) {
            self.allocator.abandon(entry.payload);
            return;
        }
        self.allocator.release(id, cx);

        // Held agents can wait for the next tick.
        if self.queue.len() > self.num_held() {
            self.dispatch(None, cx);
        }
    }

    /// Recomputes the latest start that meets the client's timeout, because the prefix may have been
    /// cached since the request arrived. Returns `None` if that time has passed.
    fn later_useful_start(&mut self, id: RouteId, cx: &Context<'_>) -> Option<Duration> {
        let route = &self.queue.get(id)?.payload;
        let request = route.scheduling_request(cx.now);
        let overlaps = cx.caches.overlaps(request.hashes, request.prompt_tokens);
        let resolve_owner = |owner| cx.caches.resolve_owner(owner);
        let router = &mut self.allocator.router;
        let prefill = router.estimate_prefill_time(&request, &overlaps, resolve_owner)?;

        let budget = self.budget(route, prefill, route.arrived_at);
        budget.last_useful_start.filter(|at| *at > cx.now)
    }

    /// Rejects the requests whose budget is spent, and dispatches those that can now run.
    pub(super) fn tick_queue(&mut self, cx: &mut Context<'_>) {
        let expired = self.queue.by_expiry().take_while(|(at, _)| *at <= cx.now);
        let expired =
            expired.filter_map(|(_, id)| Some((id, self.queue.get(id)?.budget.expiry().1)));
        for (id, reason) in expired.collect::<Vec<_>>() {
            if reason == ShedReason::ClientTimeout
                && let Some(at) = self.later_useful_start(id, cx)
            {
                self.queue
                    .update(id, |entry| entry.budget.last_useful_start = Some(at));
            } else if reason == ShedReason::ClientTimeout
                && !self.propose(id, Mechanism::EarlyRejection)
            {
                self.queue
                    .update(id, |entry| entry.budget.last_useful_start = None);
            } else {
                self.shed(id, reason, self.drain_time(), cx.shared);
            }
        }

        if self.num_held() > 0 {
            self.allocator.expire_sessions(cx.now);
        }
        self.dispatch(None, cx);
        self.prefetch(cx);
    }

    fn prefetch(&mut self, cx: &mut Context<'_>) {
        let router = &mut self.allocator.router;
        if !router.workers().supports_kv_transfer() {
            return;
        }

        // Loading further ahead than one request per worker would evict blocks that are needed sooner.
        let depth = router.workers().len().min(LOOKAHEAD);
        for id in self
            .queue
            .lane(Lane::Capacity)
            .take(depth)
            .collect::<Vec<_>>()
        {
            if let Some(route) = self.queue.payload_mut(id)
                && !std::mem::replace(&mut route.is_prefetch_decided, true)
                && let Some(plan) = plan_prefetch(route, router.workers(), cx.caches)
                && route.propose(Mechanism::Prefetch, &mut router.interventions)
            {
                cx.shared.effects.push_back(Effect::Prefetch(id, plan));
            }
        }
    }

    /// Updates the ledger, and preempts requests.
    pub(super) fn tick(&mut self, cx: &mut Context<'_>) {
        self.allocator.expire_sessions(cx.now);
        self.allocator.update_claims(cx.now);
        let priorities: BTreeSet<_> = self.queue.flows().map(|flow| flow.priority).collect();
        self.allocator
            .ledger
            .prune(|priority| priorities.contains(&priority));

        self.preempt(cx);
        self.preempt_batch_lines(cx);
        self.report_interventions(cx.shared);
    }

    fn preempt(&mut self, cx: &mut Context<'_>) {
        let workers = self.router().workers();
        let has_backlog =
            self.queue.len() > 0 || workers.reports.iter().any(|report| report.waiting > 0);
        if !has_backlog || self.router().interventions.is_off(Mechanism::Preemption) {
            return;
        }

        let mut pass = self.allocator.begin_preemption(cx.now);
        pass.serve_dispatched(workers, cx.now);
        if !pass.victims.is_empty()
            && !self
                .router_mut()
                .interventions
                .propose(Mechanism::Preemption)
        {
            pass.victims.clear();
        }
        self.dispatch(Some(&mut pass), cx);
        self.allocator.preempt(&pass.victims, cx);
    }

    fn preempt_batch_lines(&mut self, cx: &mut Context<'_>) {
        let victims = yielding::select_victims(&self.allocator, cx.now);
        let interventions = &mut self.allocator.router.interventions;
        if !victims.is_empty() && interventions.propose(Mechanism::Preemption) {
            self.allocator.preempt(&victims, cx);
        }
    }

    /// Asks at most one request to migrate off an overloaded worker.
    pub(super) fn rebalance(&mut self, shared: &mut SharedState, now: Duration) {
        if let Some((reservation, plan)) = self.router_mut().rebalance(now) {
            let mut running = self.allocator.running.iter();
            let holder = running.find(|(_, route)| route.reservation == reservation);
            shared
                .effects
                .extend(holder.map(|(id, _)| Effect::Migrate(*id, plan)));
        }
    }

    /// Rejects the queued requests of a version that will get no worker again, so that their clients
    /// can retry them on another.
    pub(super) fn retire(&mut self, shared: &mut SharedState) {
        self.allocator.sessions.clear_history();
        let queued: Vec<_> = self.queued_routes().collect();
        for entry in queued.into_iter().filter_map(|id| self.queue.remove(id)) {
            let model = entry.payload.input.request.model.clone();
            self.allocator
                .reject(entry.payload, RouteRejection::ModelNotServed(model), shared);
        }
    }

    /// Rejects the held agents, so that their clients resubmit them to the model's new owner.
    pub(super) fn hand_over(&mut self, shared: &mut SharedState) {
        let held: Vec<_> = self.queue.lane(Lane::Session).collect();
        for entry in held.into_iter().filter_map(|id| self.queue.remove(id)) {
            self.allocator
                .reject(entry.payload, RouteRejection::Moved, shared);
        }
    }

    fn report_interventions(&mut self, shared: &mut SharedState) {
        let proposals = self.allocator.router.interventions.drain();
        shared
            .effects
            .extend(proposals.map(|(mechanism, mode)| Effect::Intervened(mechanism, mode)));
    }

    pub(super) fn queued_routes(&self) -> impl Iterator<Item = RouteId> {
        self.queue.by_expiry().map(|(_, id)| id)
    }

    pub(super) fn has_queued(&self) -> bool {
        self.queue.len() > 0
    }

    /// Counts the queued requests, except the lines of batches that are on schedule. Those always
    /// wait, and are no reason to add workers.
    pub(super) fn num_queued(&self) -> usize {
        let flows = (self.queue.flows()).filter(|flow| flow.priority == BATCH_PRIORITY);
        self.queue.len() - flows.map(|flow| self.queue.flow(flow).len()).sum::<usize>()
    }

    /// Counts the running sequences of the batches that are on schedule.
    pub(super) fn num_batch_seqs(&self) -> u32 {
        let running = self.allocator.running.values();
        let lines = running.filter(|route| route.claim.priority == BATCH_PRIORITY);
        lines.map(|route| route.num_choices).sum()
    }

    fn is_held(&self, id: RouteId) -> bool {
        (self.queue.get(id)).is_some_and(|entry| entry.flow.lane == Lane::Session)
    }

    /// Returns the number of agents that wait for KV memory.
    pub(super) fn num_held(&self) -> usize {
        self.queue.lane(Lane::Session).len()
    }

    pub(super) fn num_running(&self) -> usize {
        self.allocator.running.len()
    }
}
