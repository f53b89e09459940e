//! The state machine of one router shard (one of the router instances that share a cluster's
//! requests).
//!
//! A driver (the shard actor or trace replay) feeds [`RouterCore`] requests, load reports
//! and timer ticks, then drains the resulting [`Effect`]s. Time is an argument and the prefix index
//! is read through [`CacheIndex`].

mod context;
pub mod decision;
mod effect;
mod model_registry;
pub mod model_router;
mod scheduler;

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

pub use context::{CacheIndex, Context, SharedState};
pub use effect::{Assignment, Effect, RouteRejection};
use model_registry::ModelRegistry;
pub use scheduler::{QUEUE_TICK_INTERVAL, RouteInput, Scheduler};
use starling_ids::{Incarnation, ModelId, NodeId, RequestId, WorkerId};
use starling_kv::index::Overlap;
use starling_protocol::decision::DecisionRecord;
use starling_protocol::health::{Fingerprint, QuarantineEntry, WorkerStats};
use starling_protocol::load::LoadReport;
use starling_protocol::model::VersionedModel;
use starling_protocol::routing::RequestProgress;

use crate::catalog::snapshot::Catalog;
use crate::router::poison::RequestVerdict;
use crate::router::policy::PolicyConfig;
pub use crate::router::request::RouteId;
use crate::router::scheduling::mechanisms::{Mechanism, Mode};
use crate::router::scheduling::queue::QueueConfig;
use crate::router::sharding::partitioning::{PartitionConfig, PartitionScaler};
use crate::router::sharding::rendezvous::{SESSION_PARTITION, rank_routers};
use crate::router::stats::traffic::TrafficSnapshot;
use crate::router::workers::outliers::{Probe, ProbeOutcome};
use crate::router::workers::table::ReportedLoad;

/// The interval at which to call [`RouterCore::tick`].
pub const TICK_INTERVAL: Duration = Duration::from_millis(500);

/// Worker selection, reservations and queueing for all models of one shard.
#[derive(Debug)]
pub struct RouterCore {
    catalog: Arc<Catalog>,
    models: ModelRegistry,
    /// The model version of each route that is queued or running.
    routes: HashMap<RouteId, VersionedModel>,
    shared: SharedState,
    /// False if the quarantine is off or only observes, and so refuses no request.
    is_quarantine_enforced: bool,
    partitions: HashMap<ModelId, PartitionScaler>,
    /// The models whose sessions this shard schedules.
    owned_models: HashSet<ModelId>,
    /// Identifies this instance in traffic snapshots, so that readers can detect a counter reset.
    epoch: u64,
}

impl RouterCore {
    /// Creates a router with no workers. Without `queue`, no admission thresholds apply and
    /// requests wait at the workers instead. `seed` breaks ties and identifies this instance in
    /// [`Self::traffic`].
    pub fn new(policy: PolicyConfig, queue: Option<QueueConfig>, seed: u64) -> Self {
        let modes = queue
            .as_ref()
            .map(|queue| queue.mechanisms)
            .unwrap_or_default();
        Self {
            catalog: Arc::default(),
            models: ModelRegistry::new(policy, queue, seed),
            routes: HashMap::new(),
            shared: SharedState::default(),
            is_quarantine_enforced: modes.get(Mechanism::Quarantine) == Mode::Act,
            partitions: HashMap::new(),
            owned_models: HashSet::new(),
            epoch: seed,
        }
    }

    /// Removes and returns the oldest pending effect.
    pub fn poll_effect(&mut self) -> Option<Effect> {
        let effect = self.shared.effects.pop_front()?;
        if let Effect::Rejected(id, _) = &effect {
            self.routes.remove(id);
        }
        Some(effect)
    }

    /// Adds and removes workers to match `catalog`.
    pub fn update_catalog(&mut self, catalog: Arc<Catalog>, now: Duration) {
        if !Arc::ptr_eq(&self.catalog, &catalog) {
            self.models.sync(&catalog);
            self.catalog = catalog;
            self.models.retire_versions(&self.catalog, &mut self.shared);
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
            tokens_generated: report.load.tokens_generated,
            prefill_tokens: report.load.prefill_tokens,
            blocks_pinned: report.load.blocks_pinned,
            admitted: report.admitted,
            rates: report.rates,
            transfer_rate: report.transfer_rate,
            tiers: report.tiers,
            checkpoint_blocks: u32::try_from(checkpoint_blocks).unwrap_or(u32::MAX),
            capacity: report.load.capacity.unwrap_or_default(),
        };
        if let Some(router) = self.models.router_for_worker(worker) {
            router.update_load(worker, incarnation, load);
            router.set_direct_rates(worker, &report.direct_rates);
            router.set_unreachable_sources(worker, &report.unreachable_sources);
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
            self.shared.effects.extend(router.poll_outliers(now));
        }
    }

    /// Routes, queues or rejects a request. `overlaps` is the prefix index's result for its prompt.
    pub fn route(
        &mut self,
        id: RouteId,
        input: RouteInput,
        overlaps: &[Overlap],
        caches: &impl CacheIndex,
        now: Duration,
    ) {
        let model = input.request.model.clone();
        let is_served = self.catalog.models.contains_key(&model);
        let Some(scheduler) = self.models.schedulers.get_mut(&model).filter(|_| is_served) else {
            // The request may be the reason why no worker is left.
            let rejection = match self.shared.poison.request_verdict(&input.key(), now) {
                RequestVerdict::Quarantined {
                    fingerprint,
                    time_left,
                } if self.is_quarantine_enforced => RouteRejection::Quarantined {
                    fingerprint,
                    time_left,
                },
                _ => RouteRejection::ModelNotServed(model),
            };
            self.shared
                .effects
                .push_back(Effect::Rejected(id, rejection));
            return;
        };

        let scaler = self.partitions.entry(model.name.clone()).or_default();
        scaler.record_request();
        self.routes.insert(id, model);
        scheduler.submit(id, input, overlaps, &mut self.shared.context(caches, now));
    }

    /// Records a request's progress. Ignored unless the request currently has a worker reserved.
    pub fn record_progress(&mut self, id: RouteId, progress: RequestProgress, now: Duration) {
        if let Some(model) = self.routes.get(&id)
            && let Some(scheduler) = self.models.schedulers.get_mut(model)
        {
            scheduler.record_progress(id, progress, &model.name, &mut self.shared, now);
        }
        if self.shared.poison.needs_review() {
            self.review_poison(now);
        }
    }

    /// Cancels a queued request, or frees a reservation and dispatches queued requests into the
    /// freed capacity. Unknown routes are ignored.
    pub fn release(&mut self, id: RouteId, caches: &impl CacheIndex, now: Duration) {
        if let Some(model) = self.routes.remove(&id)
            && let Some(scheduler) = self.models.schedulers.get_mut(&model)
        {
            scheduler.release(id, &mut self.shared.context(caches, now));
        }
    }

    /// Rejects expired requests and dispatches those that fit after catalog and load updates.
    pub fn tick_queues(&mut self, caches: &impl CacheIndex, now: Duration) {
        for scheduler in self.models.schedulers.values_mut() {
            scheduler.tick_queue(&mut self.shared.context(caches, now));
        }
    }

    /// Ejects outliers, quarantines poison requests and preempts requests.
    pub fn tick(&mut self, caches: &impl CacheIndex, now: Duration) {
        self.review_poison(now);
        self.models.retire_versions(&self.catalog, &mut self.shared);

        for scheduler in self.models.schedulers.values_mut() {
            self.shared
                .effects
                .extend(scheduler.router_mut().check_workers(now));
            scheduler.tick(&mut self.shared.context(caches, now));
        }
    }

    fn review_poison(&mut self, now: Duration) {
        let found = self.shared.poison.review(&self.catalog, now).into_iter();
        if self.is_quarantine_enforced {
            self.shared.effects.extend(found.map(Effect::Quarantined));
        }
    }

    /// Selects at most one request per model to migrate off a worker that is much slower than its
    /// peers.
    pub fn rebalance(&mut self, now: Duration) {
        for scheduler in self.models.schedulers.values_mut() {
            scheduler.rebalance(&mut self.shared, now);
        }
    }

    /// Returns how many partitions each model's requests should be split into across router shards,
    /// given its request rate, and drops the counters of models that no worker advertises. Call
    /// once per [`WINDOW`](crate::router::sharding::partitioning::WINDOW).
    pub fn update_partitions(
        &mut self,
        config: PartitionConfig,
        now: Duration,
    ) -> Vec<(ModelId, u32)> {
        let catalog = &self.catalog;
        self.partitions
            .retain(|model, _| catalog.announced.contains(model));
        self.shared
            .traffic
            .retain(|model, _| catalog.announced.contains(model));
        let desired_counts = self.partitions.iter_mut().map(|(model, scaler)| {
            let current = catalog.num_partitions(model);
            let desired = scaler.update(config, current, catalog.routers.len(), now);
            (model.clone(), desired)
        });
        desired_counts.collect()
    }

    /// Gives up the held agents of the models that have moved from `local_node` to other shards.
    /// The residents now return to those, so this shard's working sets would empty and admit them all.
    pub fn update_ownership(&mut self, local_node: &NodeId) {
        let routers = &self.catalog.routers;
        let owns = |model: &ModelId| {
            let ranking = rank_routers(model, SESSION_PARTITION, routers.clone());
            ranking.first().is_none_or(|owner| owner == local_node)
        };
        let owned = self.catalog.announced.iter().filter(|model| owns(model));
        let previous = std::mem::replace(&mut self.owned_models, owned.cloned().collect());

        for (model, scheduler) in &mut self.models.schedulers {
            if previous.contains(&model.name) && !self.owned_models.contains(&model.name) {
                scheduler.hand_over(&mut self.shared);
            }
        }
    }

    /// Returns the retained decision records of a request.
    pub fn explain(&self, request: RequestId) -> Vec<DecisionRecord> {
        let routers = self.models.routers();
        routers
            .flat_map(|(_, router)| router.explain(request))
            .collect()
    }

    /// Returns each model's cumulative traffic counters and current queue depth.
    pub fn traffic(&self) -> TrafficSnapshot {
        let models = self.shared.traffic.iter().map(|(model, counters)| {
            let versions = self
                .models
                .schedulers
                .iter()
                .filter(|(key, _)| key.name == *model);
            let versions = versions.map(|(_, scheduler)| scheduler);
            let depth: usize = versions.clone().map(Scheduler::num_queued).sum();
            let mut counters = counters.clone();
            counters.queue_depth = u32::try_from(depth).unwrap_or(u32::MAX);
            counters.batch_seqs = versions.map(Scheduler::num_batch_seqs).sum();
            (model.clone(), counters)
        });
        TrafficSnapshot {
            epoch: self.epoch,
            models: models.collect(),
        }
    }

    /// Iterates over the queued routes in arbitrary order.
    pub fn queued_routes(&self) -> impl Iterator<Item = RouteId> {
        self.models
            .schedulers
            .values()
            .flat_map(Scheduler::queued_routes)
    }

    /// Returns whether any request is queued.
    pub fn has_queued(&self) -> bool {
        self.models.schedulers.values().any(Scheduler::has_queued)
    }

    /// Returns the number of queued requests. That includes the sessions that wait for KV memory,
    /// but not the lines of batches that are on schedule.
    pub fn num_queued(&self) -> usize {
        self.models
            .schedulers
            .values()
            .map(Scheduler::num_queued)
            .sum()
    }

    /// Returns the number of sessions that wait for KV memory.
    pub fn num_waiting_sessions(&self) -> usize {
        self.models
            .schedulers
            .values()
            .map(Scheduler::num_held)
            .sum()
    }

    /// Returns the number of requests that have been routed and not yet released.
    pub fn num_running(&self) -> usize {
        self.models
            .schedulers
            .values()
            .map(Scheduler::num_running)
            .sum()
    }

    /// Returns the number of reservations on live workers. A request holds two during remote
    /// prefill.
    pub fn num_reservations(&self) -> usize {
        let routers = self.models.routers();
        routers.map(|(_, router)| router.num_reservations()).sum()
    }

    /// Returns the number of workers that are ejected or recovering.
    pub fn num_ejected(&self, now: Duration) -> usize {
        let routers = self.models.routers();
        routers
            .flat_map(|(_, router)| router.ejections(now))
            .count()
    }

    /// Describes every worker, in arbitrary order.
    pub fn worker_stats(&self, now: Duration) -> Vec<WorkerStats> {
        let routers = self.models.routers();
        let stats = routers.flat_map(|(model, router)| router.worker_stats(&model.name, now));
        stats.collect()
    }

    /// Iterates over the quarantined requests and the confined tenants.
    pub fn quarantined(&self, now: Duration) -> impl Iterator<Item = QuarantineEntry> {
        let convicted = self.shared.poison.quarantined(now);
        convicted.filter(|_| self.is_quarantine_enforced)
    }

    /// Ends the quarantine of one fingerprint or of all, and returns the entries.
    pub fn clear_quarantine(
        &mut self,
        fingerprint: Option<Fingerprint>,
        now: Duration,
    ) -> Vec<QuarantineEntry> {
        self.shared.poison.clear(fingerprint, now)
    }
}
