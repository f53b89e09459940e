//! The state machine of one router shard (one of the router instances that share a cluster's
//! requests).
//!
//! A driver (the shard actor or trace replay) feeds [`RouterCore`] requests, load reports
//! and timer ticks, then drains the resulting [`Effect`]s. Time is an argument and the prefix index
//! is read through [`CacheIndex`].

pub mod decision;
pub mod dispatch;
mod effect;
mod model_registry;
pub mod model_router;
mod preemption;
mod prefetch;
mod route_request;
mod route_table;
mod session_waits;

use std::cmp::Reverse;
use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use decision::RoutingDecision;
use dispatch::{CacheIndex, Schedulable, estimate_attributes, select_worker};
pub use effect::{Assignment, Effect, RouteRejection};
use model_registry::ModelRegistry;
use model_router::ModelRouter;
use preemption::PreemptionPass;
use prefetch::{MAX_PREFETCH_DEPTH, plan_prefetch};
use route_request::PendingRoute;
pub use route_request::{RouteId, RouteInput};
use route_table::{RouteState, RouteTable};
use session_waits::{has_waiting_room, max_session_wait};
use starling_ids::{Incarnation, ModelId, RequestId, WorkerId};
use starling_kv::index::Overlap;
use starling_protocol::decision::DecisionRecord;
use starling_protocol::health::{Fingerprint, QuarantinedRequest, WorkerStats};
use starling_protocol::load::LoadReport;
use starling_protocol::model::VersionedModel;
use starling_protocol::routing::RequestProgress;

use crate::catalog::Catalog;
use crate::poison::{RequestKey, Verdict};
use crate::policy::{PolicyConfig, PolicyError};
use crate::queue::timeouts::max_queue_time;
use crate::queue::{FairQueue, QueueConfig, QueueEntry, ShedReason};
use crate::request::{Placement, SchedulingRequest};
use crate::sessions::{self, SessionScheduler};
use crate::sharding::partitioning::{PartitionConfig, PartitionScaler};
use crate::stats::traffic::{TrafficCounters, TrafficSnapshot};
use crate::workers::outliers::{Probe, ProbeOutcome};
use crate::workers::saturation_thresholds::QueueReason;
use crate::workers::table::ReportedLoad;

/// The interval at which to call [`RouterCore::tick_queues`] while requests are queued.
pub const QUEUE_TICK_INTERVAL: Duration = Duration::from_millis(10);

/// The interval at which to call [`RouterCore::tick`].
pub const TICK_INTERVAL: Duration = Duration::from_millis(500);

/// Each admission of a session looks at every worker. The rest wait for the next queue tick.
const MAX_ADMISSIONS_PER_PASS: usize = 32;

/// Worker selection, reservations and queueing for all models of one shard.
#[derive(Debug)]
pub struct RouterCore {
    catalog: Arc<Catalog>,
    models: ModelRegistry,
    queues: HashMap<VersionedModel, FairQueue<PendingRoute>>,
    queue_config: QueueConfig,
    routes: RouteTable,
    partitions: HashMap<ModelId, PartitionScaler>,
    traffic: HashMap<ModelId, TrafficCounters>,
    /// Identifies this instance in traffic snapshots, so that readers can detect a counter reset.
    epoch: u64,
}

impl RouterCore {
    /// Creates a router with no workers. Without `queue`, no admission thresholds apply and
    /// requests wait at the workers instead. `seed` breaks ties and identifies this instance in
    /// [`Self::traffic`].
    ///
    /// # Errors
    /// Returns an error if `policy` is invalid.
    pub fn new(
        policy: PolicyConfig,
        queue: Option<QueueConfig>,
        seed: u64,
    ) -> Result<Self, PolicyError> {
        let thresholds = queue.as_ref().map(|queue| queue.thresholds);
        Ok(Self {
            catalog: Arc::default(),
            models: ModelRegistry::new(policy, thresholds, seed)?,
            queues: HashMap::new(),
            queue_config: queue.unwrap_or_default(),
            routes: RouteTable::default(),
            partitions: HashMap::new(),
            traffic: HashMap::new(),
            epoch: seed,
        })
    }

    /// Removes and returns the oldest pending effect.
    pub fn poll_effect(&mut self) -> Option<Effect> {
        self.routes.effects.pop_front()
    }

    /// Adds and removes workers to match `catalog`.
    pub fn update_catalog(&mut self, catalog: Arc<Catalog>, now: Duration) {
        if !Arc::ptr_eq(&self.catalog, &catalog) {
            self.models.sync(&catalog);
            self.catalog = catalog;
            self.routes.drop_sessions(|model| {
                !self.models.routers.contains_key(model) || self.catalog.is_superseded(model)
            });
            self.review_poison(now);
        }
    }

    /// Applies a worker's load report.
    pub fn update_load(
        &mut self,
        worker: &WorkerId,
        incarnation: Incarnation,
        received_at: Duration,
        report: &LoadReport,
    ) {
        let groups = report.cache_groups.as_ref();
        let checkpoint_blocks = groups.map_or(0, |groups| groups.max_checkpoint_parts(usize::MAX));
        let load = ReportedLoad {
            received_at,
            running: report.load.running,
            waiting: report.load.waiting,
            prefill_tokens: report.load.prefill_tokens,
            blocks_pinned: report.load.blocks_pinned,
            admitted: report.admitted,
            rates: report.rates,
            transfer_rate: report.transfer_rate,
            tiers: report.tiers,
            checkpoint_blocks: u32::try_from(checkpoint_blocks).unwrap_or(u32::MAX),
        };
        if let Some(router) = self.models.router_for_worker(worker) {
            router.update_load(worker, incarnation, load);
            router.set_direct_rates(worker, &report.direct_rates);
        }
    }

    /// Sets a worker's health. Unhealthy workers are selected only as a last resort.
    pub fn update_health(&mut self, worker: &WorkerId, is_healthy: bool) {
        self.models.update_health(worker, is_healthy);
    }

    /// Records the outcomes of an [`Effect::Probe`] on the suspect and on the peer.
    pub fn record_probe(&mut self, probe: &Probe, outcomes: [ProbeOutcome; 2], now: Duration) {
        if let Some(router) = self.models.router_for_worker(&probe.suspect) {
            router.record_probe(probe, outcomes, now);
            self.routes.effects.extend(router.poll_outliers(now));
        }
    }

    /// Routes, queues or rejects a request. `overlaps` is the prefix index's result for its prompt.
    ///
    /// A new or preempted request never bypasses a non-empty queue. Retries and failovers do, because
    /// they were dispatched before. A session that has lost its cache first waits for KV memory.
    pub fn route(
        &mut self,
        id: RouteId,
        input: RouteInput,
        overlaps: &[Overlap],
        caches: &impl CacheIndex,
        now: Duration,
    ) {
        let key = RequestKey {
            tenant: input.tenant.clone(),
            fingerprint: input.request.fingerprint,
        };
        let isolation = match self.routes.poison.verdict(&key, now) {
            Verdict::Allow => None,
            Verdict::Isolate {
                occupied,
                may_share,
            } => Some((occupied, may_share)),
            Verdict::Join(worker) => {
                let all = self.catalog.workers().map(|(_, other)| &other.id);
                Some((all.filter(|id| **id != worker).cloned().collect(), false))
            }
            Verdict::Wait => return self.routes.reject(id, RouteRejection::AwaitingIsolation),
            Verdict::Quarantined(time_left) => {
                let rejection = RouteRejection::Quarantined {
                    fingerprint: key.fingerprint,
                    time_left,
                };
                return self.routes.reject(id, rejection);
            }
        };

        let model = input.request.model.clone();
        let catalog_model = self.catalog.models.get(&model);
        let Some((catalog_model, router)) = catalog_model.zip(self.models.router_mut(&model))
        else {
            return self
                .routes
                .reject(id, RouteRejection::ModelNotServed(model));
        };

        let mut route = PendingRoute {
            id,
            input,
            block_size: catalog_model.card.block_size,
            turn: None,
            max_session_wait: Duration::ZERO,
            preferred_workers: Vec::new(),
            has_queued: false,
            is_prefetch_decided: false,
        };

        let scaler = self.partitions.entry(model.name.clone()).or_default();
        scaler.record_request();
        let request = &route.input.request;
        if route.is_new() && !request.best_effort {
            let traffic = self.traffic.entry(model.name.clone()).or_default();
            traffic.record_arrival(request.prompt_tokens);
        }

        // A suspect does not queue, where it would hold up its tenant's other requests.
        if let Some((occupied, may_share)) = &isolation {
            let isolated = SchedulingRequest {
                placement: Placement::AwayFrom(occupied),
                ..route.scheduling_request()
            };
            match select_worker(router, caches, isolated, Duration::ZERO, overlaps, now) {
                Some(decision) => return self.routes.assign(route, router, decision, None, now),
                None if *may_share => {}
                None => return self.routes.reject(id, RouteRejection::AwaitingIsolation),
            }
        }

        let scheduling_request = route.scheduling_request();
        if sessions::is_tracked(&scheduling_request, router.workers()) {
            let sessions = self.routes.sessions.entry(model.clone()).or_default();
            route.turn = Some(sessions.identify(&scheduling_request, route.is_new(), now));
            let queue = self.queues.get(&model);
            route.max_session_wait =
                max_session_wait(&route, router, queue, &self.queue_config, now);
        }

        if route.must_wait_for_memory(overlaps, Duration::ZERO) {
            self.wait_for_memory(route, caches, now);
        } else {
            self.dispatch_or_enqueue(route, overlaps, caches, now);
        }
    }

    /// Lets a session wait for KV memory, unless too many already do.
    fn wait_for_memory(
        &mut self,
        mut route: PendingRoute,
        caches: &impl CacheIndex,
        now: Duration,
    ) {
        let (id, has_queued) = (route.id, route.has_queued);
        let model = route.input.request.model.clone();
        let max_wait = std::mem::take(&mut route.max_session_wait);

        let sessions = self.routes.sessions.get_mut(&model);
        if let Some((sessions, router)) = sessions.zip(self.models.router_mut(&model))
            && has_waiting_room(sessions, &route.input.tenant, &self.queue_config)
            && let Some(turn) = route.turn.take()
        {
            sessions.wait(turn, route, max_wait, router.workers());
        } else {
            let request = &route.input.request;
            let overlaps = caches.overlaps(&request.hashes, request.prompt_tokens);
            return self.dispatch_or_enqueue(route, &overlaps, caches, now);
        }

        let state = RouteState::Waiting(model.clone());
        self.routes.states.insert(id, state);
        self.admit_sessions(&model, caches, now);
        if !has_queued && let Some(RouteState::Waiting(_)) = self.routes.states.get(&id) {
            self.routes.effects.push_back(Effect::Queued(id));
        }
    }

    /// Routes the waiting sessions that fit in a working set or may wait no longer.
    fn admit_sessions(&mut self, model: &VersionedModel, caches: &impl CacheIndex, now: Duration) {
        let mut admissions = 0..MAX_ADMISSIONS_PER_PASS;
        while admissions.next().is_some()
            && let Some(sessions) = self.routes.sessions.get_mut(model)
            && sessions.is_admission_due(now)
            && let Some(router) = self.models.router_mut(model)
            && let eligible = router.unrestricted_workers()
            && let Some(admission) = sessions.admit(router.workers(), &eligible, now)
        {
            let mut route = admission.payload;
            let waited = admission.turn.waited;
            route.has_queued = !waited.is_zero();
            route.turn = Some(admission.turn);
            route.preferred_workers = admission.workers;

            let request = &mut route.input.request;
            request.timeouts.elapsed += waited;
            let overlaps = caches.overlaps(&request.hashes, request.prompt_tokens);
            self.dispatch_or_enqueue(route, &overlaps, caches, now);
        }
    }

    fn dispatch_or_enqueue(
        &mut self,
        route: PendingRoute,
        overlaps: &[Overlap],
        caches: &impl CacheIndex,
        now: Duration,
    ) {
        let id = route.id;
        let request = &route.input.request;
        let model = request.model.clone();
        let is_served = self.catalog.models.contains_key(&model);
        let Some(router) = self.models.router_mut(&model).filter(|_| is_served) else {
            return self
                .routes
                .reject(id, RouteRejection::ModelNotServed(model));
        };

        let traffic = self.traffic.entry(model.name.clone()).or_default();
        let scheduling_request = route.scheduling_request();
        let bypasses_queue =
            route.is_retry() || self.queues.get(&model).is_none_or(FairQueue::is_empty);
        if bypasses_queue
            && (!request.best_effort || router.has_spare_capacity(&scheduling_request, now))
            && let Some(decision) = select_worker(
                router,
                caches,
                scheduling_request,
                Duration::ZERO,
                overlaps,
                now,
            )
        {
            if route.is_new() && request.best_effort {
                traffic.record_arrival(request.prompt_tokens);
            }
            if route.has_queued {
                traffic
                    .queue_time
                    .record(route.session_wait().as_secs_f64() * 1e3);
            }
            traffic.record_dispatch(request.hashes.len(), decision.hit_blocks);
            return self.routes.assign(route, router, decision, None, now);
        }

        if request.best_effort {
            return self.routes.reject(id, RouteRejection::NoSpareCapacity);
        }

        let has_candidate = router.has_eligible_worker(&scheduling_request);
        if has_candidate && request.allow_queueing {
            let reason = if bypasses_queue {
                router.queue_reason()
            } else {
                QueueReason::QueueNotEmpty
            };
            return self.enqueue(route, reason, overlaps, caches, now);
        }

        let is_unsatisfiable = !has_candidate && request.failed.is_empty();
        let rejection = match request.constraints.describe() {
            Some(constraints) if is_unsatisfiable => RouteRejection::UnsatisfiedConstraints {
                model: model.name,
                constraints,
            },
            _ => RouteRejection::NoWorkerAvailable,
        };
        self.routes.reject(id, rejection);
    }

    fn enqueue(
        &mut self,
        mut route: PendingRoute,
        reason: QueueReason,
        overlaps: &[Overlap],
        caches: &impl CacheIndex,
        now: Duration,
    ) {
        let id = route.id;
        let has_queued = route.has_queued;
        let request = &mut route.input.request;
        let model = request.model.clone();
        let Some(router) = self.models.router_mut(&model) else {
            return self
                .routes
                .reject(id, RouteRejection::ModelNotServed(model));
        };

        // Keep excluding only the workers that failed. Those that rejected the request because they
        // were full may have capacity by the time it is dispatched.
        request.exclude.clone_from(&request.failed);
        let scheduling_request = route.scheduling_request();
        let base = route.base_attributes();
        let mut attrs = estimate_attributes(router, caches, &scheduling_request, overlaps, base);
        let request = &route.input.request;
        let tokens_per_choice = request.max_output_tokens / request.choices.max(1);
        let service = router.service_time(attrs.prefill_time, tokens_per_choice);
        attrs.service_time = service.total;
        attrs.max_queue_time = max_queue_time(&request.timeouts, service);
        attrs.has_capacity =
            router.has_capacity(now) && router.has_capacity_for(&scheduling_request, now);

        let queue = self
            .queues
            .entry(model.clone())
            .or_insert_with(|| FairQueue::new(self.queue_config.clone()));
        let (entry_id, displaced) = match queue.enqueue_with_reason(attrs, reason, route, now) {
            Ok(admitted) => admitted,
            Err((rejection, _)) => return self.routes.reject(id, RouteRejection::Queue(rejection)),
        };

        if let Some(displaced) = displaced {
            let rejection = queue.rejection(ShedReason::Displaced, &displaced.attrs);
            self.routes
                .reject(displaced.payload.id, RouteRejection::Queue(rejection));
        }

        self.routes
            .states
            .insert(id, RouteState::Queued(model.clone(), entry_id));
        self.dispatch_queued(&model, caches, now);
        if !has_queued && let Some(RouteState::Queued(..)) = self.routes.states.get(&id) {
            self.routes.effects.push_back(Effect::Queued(id));
        }
    }

    /// Records a request's progress. Ignored unless the request currently has a worker reserved.
    pub fn record_progress(&mut self, id: RouteId, progress: RequestProgress, now: Duration) {
        let Some(RouteState::Reserved(model, reservation, attempt)) =
            self.routes.states.get_mut(&id)
        else {
            return;
        };

        let mut suspect = None;
        match progress {
            RequestProgress::Prefilled => attempt.first_token_at = Some(now),
            RequestProgress::Completed(outcome) => {
                let traffic = self.traffic.entry(model.name.clone()).or_default();
                traffic.record_completion(&outcome);
                if let Some(turn) = self.routes.turns.get_mut(&id) {
                    turn.ending = Some(outcome.ending);
                }
                if outcome.is_stopped_early {
                    self.routes.poison.record_early_stop(attempt, now);
                } else {
                    self.routes.poison.record_completion(attempt);
                }
            }
            RequestProgress::Failed(failure) if failure.kind.is_loss() => {
                let poison = &mut self.routes.poison;
                let is_suspect = poison.record_loss(attempt, failure.kind, &model.name, now);
                suspect = is_suspect.then(|| attempt.key.clone());
            }
            _ => {}
        }

        if let Some(router) = self.models.router_mut(model) {
            match progress {
                RequestProgress::Admitted(position) => router.confirm(*reservation, position),
                RequestProgress::Prefilled => router.record_first_token(*reservation, now),
                RequestProgress::Failed(failure) => {
                    router.record_failure(*reservation, failure, now)
                }
                RequestProgress::Completed(outcome) => {
                    if let Some(queue) = self.queues.get_mut(model) {
                        let expected = router.expected_output_tokens(u32::MAX) as u64;
                        let overrun = u64::from(outcome.output_tokens).saturating_sub(expected);
                        queue.charge_overrun(&attempt.key.tenant, overrun);
                    }
                    router.record_outcome(*reservation, outcome, now);
                    let effect = Effect::RegretUpdated(model.name.clone(), router.regret());
                    self.routes.effects.push_back(effect);
                }
            }
        }

        if let Some(key) = suspect {
            self.reject_queued_copies(&key, now);
        }
    }

    /// Rejects the queued requests that are identical to a suspect, so that they are retried in
    /// isolation.
    fn reject_queued_copies(&mut self, key: &RequestKey, now: Duration) {
        for queue in self.queues.values_mut() {
            let copies = queue
                .iter()
                .filter(|(_, entry)| entry.payload.key() == *key);
            let mut copies: Vec<_> = copies.map(|(entry_id, _)| entry_id).collect();
            copies.sort_unstable();
            for entry in copies.into_iter().filter_map(|id| queue.remove(id, now)) {
                self.routes
                    .reject(entry.payload.id, RouteRejection::AwaitingIsolation);
            }
        }

        let sessions = self.routes.sessions.values_mut();
        let copies =
            sessions.flat_map(|sessions| sessions.remove_waiting(|route| route.key() == *key));
        for route in copies.collect::<Vec<_>>() {
            self.routes
                .reject(route.id, RouteRejection::AwaitingIsolation);
        }
    }

    /// Cancels a queued request, or frees a reservation and dispatches queued requests into the
    /// freed capacity. Unknown routes are ignored.
    pub fn release(&mut self, id: RouteId, caches: &impl CacheIndex, now: Duration) {
        match self.routes.states.remove(&id) {
            Some(RouteState::Waiting(model)) => {
                if let Some(sessions) = self.routes.sessions.get_mut(&model) {
                    sessions.remove_waiting(|route| route.id == id);
                }
            }
            Some(RouteState::Queued(model, entry_id)) => {
                if let Some(queue) = self.queues.get_mut(&model) {
                    queue.remove(entry_id, now);
                }
            }
            Some(RouteState::Reserved(model, reservation, attempt)) => {
                self.routes.poison.release(&attempt);
                self.routes.end_turn(id, &model, now);
                if let Some(router) = self.models.router_mut(&model) {
                    router.release(reservation);
                }
                self.dispatch_queued(&model, caches, now);
            }
            None => {}
        }
    }

    /// Rejects expired requests and dispatches those that fit after catalog and load updates.
    pub fn tick_queues(&mut self, caches: &impl CacheIndex, now: Duration) {
        let mut backlogged = Vec::new();
        self.queues.retain(|model, queue| {
            for (entry, rejection) in queue.expire(now) {
                self.routes
                    .reject(entry.payload.id, RouteRejection::Queue(rejection));
            }

            let is_known = self.models.router_mut(model).is_some();
            // If this model version has lost all its workers to another version, reject its queued
            // requests so that the gateway can retry them there.
            if !is_known || self.catalog.is_superseded(model) {
                while let Some(entry) = queue.peek(now).and_then(|id| queue.dequeue(id, now)) {
                    let rejection = RouteRejection::ModelNotServed(model.clone());
                    self.routes.reject(entry.payload.id, rejection);
                }
            }

            if !queue.is_empty() {
                backlogged.push(model.clone());
            }
            is_known || !queue.is_empty()
        });

        for model in backlogged {
            self.dispatch_queued(&model, caches, now);
            self.prefetch_queued(&model, caches);
        }

        let sessions = self.routes.sessions.iter();
        let due = sessions.filter(|(_, sessions)| sessions.is_admission_due(now));
        for model in due.map(|(model, _)| model.clone()).collect::<Vec<_>>() {
            self.admit_sessions(&model, caches, now);
        }
    }

    fn dispatch_queued(&mut self, model: &VersionedModel, caches: &impl CacheIndex, now: Duration) {
        let Some(queue) = self.queues.get_mut(model).filter(|queue| !queue.is_empty()) else {
            return;
        };
        let Some(router) = self.models.router_mut(model) else {
            return;
        };
        let pass = dispatch::dispatch_queued(queue, router, caches, now);
        self.assign_dequeued(model, pass.dispatched, now);

        for mut route in pass.evicted {
            route.has_queued = true;
            self.wait_for_memory(route, caches, now);
        }
    }

    fn prefetch_queued(&mut self, model: &VersionedModel, caches: &impl CacheIndex) {
        let Some((queue, router)) = self
            .queues
            .get_mut(model)
            .zip(self.models.router_mut(model))
        else {
            return;
        };
        let workers = router.workers();
        if !workers.supports_kv_transfer() {
            return;
        }

        queue.visit_oldest(workers.len().min(MAX_PREFETCH_DEPTH), |route| {
            if !std::mem::replace(&mut route.is_prefetch_decided, true)
                && let Some(plan) = plan_prefetch(route, workers, caches)
            {
                let effect = Effect::Prefetch(route.id, plan);
                self.routes.effects.push_back(effect);
            }
        });
    }

    fn assign_dequeued(
        &mut self,
        model: &VersionedModel,
        dispatched: Vec<(QueueEntry<PendingRoute>, RoutingDecision)>,
        now: Duration,
    ) {
        let Some(router) = self.models.router_mut(model) else {
            return;
        };
        let traffic = self.traffic.entry(model.name.clone()).or_default();
        for (entry, decision) in dispatched {
            let queue_time = now.saturating_sub(entry.enqueued_at);
            let waited = entry.payload.session_wait() + queue_time;
            traffic.queue_time.record(waited.as_secs_f64() * 1e3);
            let blocks = entry.payload.input.request.hashes.len();
            traffic.record_dispatch(blocks, decision.hit_blocks);
            self.routes
                .assign(entry.payload, router, decision, Some(queue_time), now);
        }
    }

    /// Ejects outliers, quarantines poison requests and preempts requests.
    pub fn tick(&mut self, caches: &impl CacheIndex, now: Duration) {
        self.review_poison(now);
        for sessions in self.routes.sessions.values_mut() {
            sessions.expire(now);
        }

        let models: Vec<_> = self.catalog.models.keys().cloned().collect();
        for model in models {
            let Some(router) = self.models.router_mut(&model) else {
                continue;
            };
            self.routes.effects.extend(router.check_workers(now));
            self.preempt(&model, caches, now);
        }
    }

    fn review_poison(&mut self, now: Duration) {
        let found = self.routes.poison.review(&self.catalog, now).into_iter();
        self.routes.effects.extend(found.map(Effect::Quarantined));
    }

    fn preempt(&mut self, model: &VersionedModel, caches: &impl CacheIndex, now: Duration) {
        let Some(router) = self.models.router_mut(model) else {
            return;
        };
        let queue = self.queues.get_mut(model).filter(|queue| !queue.is_empty());
        let mut reports = router.workers().reports.iter();
        if queue.is_none() && !reports.any(|report| report.waiting > 0) {
            return;
        }

        let mut pass = PreemptionPass::new(router, now);
        pass.serve_dispatched(router.workers(), now);
        let dispatched = queue.map(|queue| pass.serve_queued(queue, router, caches, now));
        for victim in &pass.victims {
            router.record_preemption(*victim, now);
        }

        if !pass.victims.is_empty() {
            let victims = self.routes.holders(model, &pass.victims).into_iter();
            self.routes.effects.extend(victims.map(Effect::Preempt));
        }
        self.assign_dequeued(model, dispatched.unwrap_or_default(), now);
    }

    /// Selects at most one request per model to migrate off a worker that is much slower than its
    /// peers.
    pub fn rebalance(&mut self, now: Duration) {
        for (model, router) in &mut self.models.routers {
            if let Some((reservation, plan)) = router.rebalance(now) {
                let holders = self.routes.holders(model, &[reservation]).into_iter();
                let effects = holders.map(|id| Effect::Migrate(id, plan));
                self.routes.effects.extend(effects);
            }
        }
    }

    /// Returns how many partitions each model's requests should be split into across router shards,
    /// given its request rate, and drops the counters of models that no worker advertises. Call
    /// once per [`WINDOW`](crate::sharding::partitioning::WINDOW).
    pub fn update_partitions(
        &mut self,
        config: PartitionConfig,
        now: Duration,
    ) -> Vec<(ModelId, u32)> {
        let catalog = &self.catalog;
        self.partitions
            .retain(|model, _| catalog.announced.contains(model));
        self.traffic
            .retain(|model, _| catalog.announced.contains(model));
        let desired_counts = self.partitions.iter_mut().map(|(model, scaler)| {
            let current = catalog.num_partitions(model);
            let desired = scaler.update(config, current, catalog.routers.len(), now);
            (model.clone(), desired)
        });
        desired_counts.collect()
    }

    /// Returns the retained decision records of a request.
    pub fn explain(&self, request: RequestId) -> Vec<DecisionRecord> {
        let routers = self.models.routers.values();
        routers.flat_map(|router| router.explain(request)).collect()
    }

    /// Returns up to `count` decision records with their model and age, newest first. Each lists
    /// only its selected candidate.
    pub fn recent_decisions(
        &self,
        count: usize,
        now: Duration,
    ) -> Vec<(ModelId, Duration, DecisionRecord)> {
        let mut records = Vec::new();
        for (model, router) in &self.models.routers {
            for record in router.recent_decisions().take(count) {
                records.push((model.name.clone(), now.saturating_sub(record.at), record));
            }
        }
        records.sort_by_key(|(_, _, record)| Reverse(record.at));
        records.truncate(count);
        records
    }

    /// Returns each model's cumulative traffic counters and current queue depth.
    pub fn traffic(&self) -> TrafficSnapshot {
        let models = self.traffic.iter().map(|(model, counters)| {
            let queues = self.queues.iter().filter(|(key, _)| key.name == *model);
            let sessions = self
                .routes
                .sessions
                .iter()
                .filter(|(key, _)| key.name == *model);
            let waiting = sessions.map(|(_, sessions)| sessions.num_waiting());
            let depth: usize = queues.map(|(_, queue)| queue.len()).chain(waiting).sum();
            let mut counters = counters.clone();
            counters.queue_depth = u32::try_from(depth).unwrap_or(u32::MAX);
            (model.clone(), counters)
        });
        TrafficSnapshot {
            epoch: self.epoch,
            models: models.collect(),
        }
    }

    /// Iterates over the queued routes in arbitrary order.
    pub fn queued_routes(&self) -> impl Iterator<Item = RouteId> {
        self.routes
            .states
            .iter()
            .filter(|(_, state)| !matches!(state, RouteState::Reserved(..)))
            .map(|(id, _)| *id)
    }

    /// Returns the number of queued requests, including the sessions that wait for KV memory.
    pub fn num_queued(&self) -> usize {
        self.queues.values().map(FairQueue::len).sum::<usize>() + self.num_waiting_sessions()
    }

    /// Returns the number of sessions that wait for KV memory.
    pub fn num_waiting_sessions(&self) -> usize {
        let sessions = self.routes.sessions.values();
        sessions.map(SessionScheduler::num_waiting).sum()
    }

    /// Returns the number of requests that have been routed and not yet released.
    pub fn num_running(&self) -> usize {
        self.routes.states.len() - self.num_queued()
    }

    /// Returns the number of reservations on live workers. A request holds two during remote
    /// prefill.
    pub fn num_reservations(&self) -> usize {
        let routers = self.models.routers.values();
        routers.map(ModelRouter::num_reservations).sum()
    }

    /// Returns the number of workers that are ejected or recovering.
    pub fn num_ejected(&self, now: Duration) -> usize {
        let routers = self.models.routers.values();
        routers.flat_map(|router| router.ejections(now)).count()
    }

    /// Describes every worker, in arbitrary order.
    pub fn worker_stats(&self, now: Duration) -> Vec<WorkerStats> {
        let routers = self.models.routers.iter();
        let stats = routers.flat_map(|(model, router)| router.worker_stats(&model.name, now));
        stats.collect()
    }

    /// Iterates over the requests in quarantine.
    pub fn quarantined(&self, now: Duration) -> impl Iterator<Item = QuarantinedRequest> {
        self.routes.poison.quarantined(now)
    }

    /// Ends the quarantine of one fingerprint or of all, and returns the requests.
    pub fn clear_quarantine(
        &mut self,
        fingerprint: Option<Fingerprint>,
        now: Duration,
    ) -> Vec<QuarantinedRequest> {
        self.routes.poison.clear(fingerprint, now)
    }
}
