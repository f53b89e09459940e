//! The state machine of one router shard.
//!
//! A driver (the shard actor or the trace simulator) feeds [`RouterCore`] requests, load reports and timer ticks, then
//! drains the resulting [`Effect`]s. Time is an argument and the prefix index is read through [`Caches`].

pub mod decision;
pub mod dispatch;
mod effect;
mod input;
mod model_registry;
pub mod model_router;
mod route_table;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use starling_ids::Incarnation;
use starling_ids::ModelId;
use starling_ids::RequestId;
use starling_ids::WorkerId;
use starling_kv::index::Overlap;
use starling_protocol::decision::Receipt;
use starling_protocol::load::LoadReport;
use starling_protocol::model::VersionedModel;
use starling_protocol::routing::RouteNote;

use crate::catalog::Catalog;
use crate::policy::PolicyConfig;
use crate::policy::PolicyError;
use crate::queue::Queue;
use crate::queue::QueueConfig;
use crate::queue::Reason;
use crate::queue::Refusal;
use crate::sharding::partitioning::Spread;
use crate::sharding::partitioning::SpreadRule;
use crate::stats::traffic::Seen;
use crate::stats::traffic::SeenAll;
use crate::workers::admission::HeldBack;
use dispatch::Caches;
use dispatch::Waits;
pub use effect::Assignment;
pub use effect::Effect;
pub use effect::RouteRejection;
use input::PendingRoute;
pub use input::RouteId;
pub use input::RouteInput;
use model_registry::Desks;
use route_table::RouteState;
use route_table::RouteTable;

/// The interval at which to call [`RouterCore::tick_queues`] while requests are queued.
pub const QUEUE_TICK_INTERVAL: Duration = Duration::from_millis(10);

/// Worker selection, reservations and queueing for all models of one shard.
#[derive(Debug)]
pub struct RouterCore {
    catalog: Arc<Catalog>,
    models: Desks,
    queues: HashMap<VersionedModel, Queue<PendingRoute>>,
    queue_config: QueueConfig,
    routes: RouteTable,
    partitions: HashMap<ModelId, Spread>,
    traffic: HashMap<ModelId, Seen>,
    epoch: u64,
}

impl RouterCore {
    /// Creates a router with no workers. Without `queue`, no admission thresholds apply and requests wait at the
    /// workers instead. `seed` breaks ties and identifies this instance in [`Self::traffic`].
    ///
    /// # Errors
    /// Returns an error if `policy` is invalid.
    pub fn new(policy: PolicyConfig, queue: Option<QueueConfig>, seed: u64) -> Result<Self, PolicyError> {
        let mut models = Desks::new(policy, seed)?;
        if let Some(queue) = &queue {
            models = models.with_rooms(queue.rooms);
        }
        Ok(Self {
            catalog: Arc::default(),
            models,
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
    pub fn update_catalog(&mut self, catalog: Arc<Catalog>) {
        if !Arc::ptr_eq(&self.catalog, &catalog) {
            self.models.sync(&catalog);
            self.catalog = catalog;
        }
    }

    /// Applies a worker's load report.
    pub fn update_load(&mut self, worker: &WorkerId, incarnation: Incarnation, received_at: Duration, report: &LoadReport) {
        self.models.hear(worker, incarnation, received_at, report);
    }

    /// Sets a worker's health. Unhealthy workers are selected only as a last resort.
    pub fn update_health(&mut self, worker: &WorkerId, is_healthy: bool) {
        self.models.judge(worker, is_healthy);
    }

    /// Routes, queues or rejects a request. `overlaps` is the prefix index's result for its prompt.
    ///
    /// A new request never bypasses a non-empty queue. Retries and failovers do, because they were dispatched before.
    pub fn route(&mut self, id: RouteId, input: RouteInput, overlaps: &[Overlap], caches: &impl Caches, now: Duration) {
        let model = input.request.model.clone();
        let (Some(served), Some(router)) = (self.catalog.models.get(&model), self.models.desk(&model)) else {
            return self.routes.reject(id, RouteRejection::ModelNotServed(model));
        };
        let route = PendingRoute { id, input, block_tokens: served.card.block_tokens };
        let request = &route.input.request;
        self.partitions.entry(model.name.clone()).or_default().decided();
        let traffic = self.traffic.entry(model.name.clone()).or_default();
        let is_retry = request.begun || !request.exclude.is_empty();
        let is_new = !is_retry && request.leaves.is_none();
        if is_new && !request.best_effort {
            traffic.arrived(request.prompt_tokens);
        }
        let bypasses_queue = is_retry || self.queues.get(&model).is_none_or(Queue::is_empty);
        if bypasses_queue
            && (!request.best_effort || router.has_spare_capacity(&route.ask(), now))
            && let Some(decision) = dispatch::decide(router, caches, route.ask(), Duration::ZERO, overlaps, now)
        {
            if is_new && request.best_effort {
                traffic.arrived(request.prompt_tokens);
            }
            traffic.granted(request.hashes.len(), decision.hit_blocks);
            return self.routes.assign(route, router, decision, None);
        }
        if request.best_effort {
            return self.routes.reject(id, RouteRejection::NoSpareCapacity);
        }
        let has_candidate = router.anyone_for(&route.ask());
        if has_candidate && request.may_wait {
            let reason = if bypasses_queue { router.held_back() } else { HeldBack::Turn };
            return self.enqueue(route, reason, overlaps, caches, now);
        }
        let rejection = match request.wishes.limits().filter(|_| !has_candidate && request.failed.is_empty()) {
            Some(constraints) => RouteRejection::UnsatisfiedConstraints { model: model.name, constraints },
            None => RouteRejection::NoWorkerAvailable,
        };
        self.routes.reject(id, rejection);
    }

    fn enqueue(&mut self, mut route: PendingRoute, reason: HeldBack, overlaps: &[Overlap], caches: &impl Caches, now: Duration) {
        let id = route.id;
        let request = &mut route.input.request;
        let model = request.model.clone();
        let Some(router) = self.models.desk(&model) else {
            return self.routes.reject(id, RouteRejection::ModelNotServed(model));
        };
        // Workers that were only full may have capacity by the time the request is dispatched.
        request.exclude.clone_from(&request.failed);
        let mut claim = dispatch::claim(router, caches, &route.ask(), overlaps, route.base_claim());
        claim.has_capacity = router.has_room(now) && router.has_room_for(&route.ask(), now);
        let queue = self.queues.entry(model.clone()).or_insert_with(|| Queue::new(self.queue_config.clone()));
        let (position, displaced) = match queue.offer_held_back(claim, reason, route, now) {
            Ok(admitted) => admitted,
            Err((refusal, _)) => return self.routes.reject(id, RouteRejection::Queue(refusal)),
        };
        if let Some(displaced) = displaced {
            let refusal = Refusal { reason: Reason::Displaced, retry_after: queue.retry_after(&displaced.claim) };
            self.routes.reject(displaced.payload.id, RouteRejection::Queue(refusal));
        }
        self.routes.states.insert(id, RouteState::Queued(model.clone(), position));
        self.dispatch_queued(&model, caches, now);
        if let Some(RouteState::Queued(..)) = self.routes.states.get(&id) {
            self.routes.effects.push_back(Effect::Queued(id));
        }
    }

    /// Records a request's progress. Ignored unless the route holds a reservation.
    pub fn record_progress(&mut self, id: RouteId, progress: RouteNote, now: Duration) {
        let Some(&RouteState::Reserved(ref model, reservation)) = self.routes.states.get(&id) else { return };
        if let RouteNote::Ended(outcome) = &progress {
            self.traffic.entry(model.name.clone()).or_default().ended(outcome);
        }
        let Some(router) = self.models.desk(model) else { return };
        let effects = &mut self.routes.effects;
        match progress {
            RouteNote::Admitted(number) => router.confirm(reservation, number),
            RouteNote::Prefilled => effects.extend(router.prefilled(reservation).then_some(Effect::BreakerClosed)),
            RouteNote::Failed => effects.extend(router.failed(reservation, now).then_some(Effect::BreakerOpened)),
            RouteNote::Ended(outcome) => {
                router.ended(reservation, outcome);
                effects.push_back(Effect::RegretUpdated(model.name.clone(), router.regret()));
            }
        }
    }

    /// Cancels a queued request, or frees a reservation and dispatches queued requests into the freed capacity.
    /// Unknown routes are ignored.
    pub fn release(&mut self, id: RouteId, caches: &impl Caches, now: Duration) {
        match self.routes.states.remove(&id) {
            Some(RouteState::Queued(model, position)) => {
                if let Some(queue) = self.queues.get_mut(&model) {
                    queue.remove(position, now);
                }
            }
            Some(RouteState::Reserved(model, reservation)) => {
                if let Some(router) = self.models.desk(&model) {
                    router.release(reservation);
                }
                self.dispatch_queued(&model, caches, now);
            }
            None => {}
        }
    }

    /// Rejects expired requests and dispatches those that fit after catalog and load updates.
    pub fn tick_queues(&mut self, caches: &impl Caches, now: Duration) {
        let mut backlogged = Vec::new();
        self.queues.retain(|model, queue| {
            for (entry, refusal) in queue.expire(now) {
                self.routes.reject(entry.payload.id, RouteRejection::Queue(refusal));
            }
            let is_known = self.models.desk(model).is_some();
            // Requests queued for a superseded version are rejected, so that the gateway can try another version.
            if !is_known || self.catalog.is_superseded(model) {
                while let Some(entry) = queue.next(now).and_then(|position| queue.take(position, now)) {
                    self.routes.reject(entry.payload.id, RouteRejection::ModelNotServed(model.clone()));
                }
            }
            if !queue.is_empty() {
                backlogged.push(model.clone());
            }
            is_known || !queue.is_empty()
        });
        for model in backlogged {
            self.dispatch_queued(&model, caches, now);
        }
    }

    fn dispatch_queued(&mut self, model: &VersionedModel, caches: &impl Caches, now: Duration) {
        let Some(queue) = self.queues.get_mut(model).filter(|queue| !queue.is_empty()) else { return };
        let Some(router) = self.models.desk(model) else { return };
        let traffic = self.traffic.entry(model.name.clone()).or_default();
        for (entry, decision) in dispatch::hand_out(queue, router, caches, now) {
            let queue_time = now.saturating_sub(entry.since);
            traffic.waits.add(queue_time.as_secs_f64() * 1e3);
            traffic.granted(entry.payload.input.request.hashes.len(), decision.hit_blocks);
            self.routes.assign(entry.payload, router, decision, Some(queue_time));
        }
    }

    /// Selects at most one request per model to migrate off a worker that is much slower than its peers.
    pub fn rebalance(&mut self, now: Duration) {
        for (model, reservation, shift) in self.models.rebalance(now) {
            let selected = RouteState::Reserved(model, reservation);
            if let Some((id, _)) = self.routes.states.iter().find(|(_, state)| **state == selected) {
                self.routes.effects.push_back(Effect::Migrate(*id, shift));
            }
        }
    }

    /// Returns the partition count that each model's request rate calls for, and drops the counters of departed
    /// models. Call once per [`WINDOW`](crate::sharding::partitioning::WINDOW).
    pub fn update_partitions(&mut self, rule: SpreadRule, now: Duration) -> Vec<(ModelId, u32)> {
        let catalog = &self.catalog;
        self.partitions.retain(|model, _| catalog.announced.contains(model));
        self.traffic.retain(|model, _| catalog.announced.contains(model));
        self.partitions
            .iter_mut()
            .map(|(model, load)| (model.clone(), load.look(rule, catalog.parts_of(model), catalog.routers.len(), now)))
            .collect()
    }

    /// Returns the retained decision records of a request.
    #[must_use]
    pub fn explain(&self, request: RequestId) -> Vec<Receipt> {
        self.models.explain(request)
    }

    /// Returns up to `count` decision records with their model and age, newest first.
    #[must_use]
    pub fn recent_decisions(&self, count: usize, now: Duration) -> Vec<(ModelId, Duration, Receipt)> {
        let records = self.models.newest(count).into_iter();
        records.map(|(model, record)| (model, now.saturating_sub(record.at), record)).collect()
    }

    /// Returns each model's cumulative traffic counters and current queue depth.
    #[must_use]
    pub fn traffic(&self) -> SeenAll {
        let models = self.traffic.iter().map(|(model, counters)| {
            let queues = self.queues.iter().filter(|(versioned, _)| versioned.name == *model);
            let depth: usize = queues.map(|(_, queue)| queue.len()).sum();
            (model.clone(), Seen { waiting: u32::try_from(depth).unwrap_or(u32::MAX), ..counters.clone() })
        });
        SeenAll { life: self.epoch, models: models.collect() }
    }

    /// Iterates over the queued routes in arbitrary order.
    pub fn queued_routes(&self) -> impl Iterator<Item = RouteId> {
        self.routes.states.iter().filter(|(_, state)| matches!(state, RouteState::Queued(..))).map(|(id, _)| *id)
    }

    /// Returns the number of queued requests.
    #[must_use]
    pub fn num_queued(&self) -> usize {
        self.queues.values().map(Queue::len).sum()
    }

    /// Returns the number of requests that have been routed and not yet released.
    #[must_use]
    pub fn num_running(&self) -> usize {
        self.routes.states.len() - self.num_queued()
    }

    /// Returns the number of reservations on live workers. A request holds two during remote prefill.
    #[must_use]
    pub fn num_reservations(&self) -> usize {
        self.models.reservations()
    }

    /// Returns the number of workers whose circuit breaker is open or half-open.
    #[must_use]
    pub fn num_open_breakers(&self, now: Duration) -> usize {
        self.models.cut_off(now)
    }
}
