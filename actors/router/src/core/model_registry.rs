//! Maintains one [`ModelRouter`] per model version, in sync with the catalog and load reports.
//!
//! A version that loses its last worker keeps its decision records while the model is still
//! announced, up to [`MAX_RETIRED_VERSIONS`].

use std::collections::{HashMap, HashSet, VecDeque};
use std::time::Duration;

use starling_ids::{Incarnation, ModelId, RequestId, WorkerId};
use starling_protocol::decision::DecisionRecord;
use starling_protocol::load::LoadReport;
use starling_protocol::model::VersionedModel;

use super::model_router::ModelRouter;
use crate::catalog::{Catalog, CatalogWorker};
use crate::policy::{PolicyConfig, PolicyError};
use crate::request::ReservationId;
use crate::workers::admission::AdmissionThresholds;
use crate::workers::rebalance::RebalancePlan;
use crate::workers::table::{ReportedLoad, WorkerHealth, WorkerLimits};

/// Versions without workers whose state is kept, for `starling why` and for requests that are still
/// draining.
const MAX_RETIRED_VERSIONS: usize = 64;

#[derive(Debug)]
pub(super) struct ModelRegistry {
    policy: PolicyConfig,
    seed: u64,
    thresholds: Option<AdmissionThresholds>,
    routers: HashMap<VersionedModel, ModelRouter>,
    model_by_worker: HashMap<WorkerId, VersionedModel>,
    suspects: HashSet<WorkerId>,
    /// Versions without workers, oldest first.
    retired: VecDeque<VersionedModel>,
}

impl ModelRegistry {
    /// Creates an empty registry, or fails if `policy` is invalid. `seed` breaks ties.
    pub(super) fn new(policy: PolicyConfig, seed: u64) -> Result<Self, PolicyError> {
        policy.build()?;
        let routers = HashMap::new();
        let model_by_worker = HashMap::new();
        let suspects = HashSet::new();
        Ok(Self {
            policy,
            seed,
            thresholds: None,
            routers,
            model_by_worker,
            suspects,
            retired: VecDeque::new(),
        })
    }

    /// Sets the admission thresholds of routers created after this call.
    #[must_use]
    pub(super) fn with_thresholds(mut self, thresholds: AdmissionThresholds) -> Self {
        self.thresholds = Some(thresholds);
        self
    }

    pub(super) fn router_mut(&mut self, model: &VersionedModel) -> Option<&mut ModelRouter> {
        self.routers.get_mut(model)
    }

    /// Selects at most one running request per model to migrate.
    pub(super) fn rebalance(
        &mut self,
        now: Duration,
    ) -> Vec<(VersionedModel, ReservationId, RebalancePlan)> {
        let rebalance_model = |(model, router): (&VersionedModel, &mut ModelRouter)| {
            router
                .rebalance(now)
                .map(|(reservation, plan)| (model.clone(), reservation, plan))
        };
        self.routers
            .iter_mut()
            .filter_map(rebalance_model)
            .collect()
    }

    pub(super) fn num_reservations(&self) -> usize {
        self.routers
            .values()
            .map(ModelRouter::num_reservations)
            .sum()
    }

    /// Counts open and half-open circuit breakers.
    pub(super) fn num_open_breakers(&self, now: Duration) -> usize {
        self.routers
            .values()
            .map(|router| router.open_breakers(now).count())
            .sum()
    }

    /// Returns the retained decision records of a request.
    pub(super) fn explain(&self, request: RequestId) -> Vec<DecisionRecord> {
        self.routers
            .values()
            .flat_map(|router| router.explain(request))
            .collect()
    }

    /// Returns up to `count` records, newest first, each with only its selected candidate.
    pub(super) fn recent_decisions(&self, count: usize) -> Vec<(ModelId, DecisionRecord)> {
        let model_records = |(model, router): (&VersionedModel, &ModelRouter)| {
            router
                .recent_decisions()
                .take(count)
                .map(|record| (model.name.clone(), record))
                .collect()
        };
        let mut records: Vec<(ModelId, DecisionRecord)> = self
            .routers
            .iter()
            .flat_map::<Vec<_>, _>(model_records)
            .collect();
        records.sort_by_key(|(_, record)| std::cmp::Reverse(record.at));
        records.truncate(count);
        records
    }

    /// Adds and removes routers and workers to match `catalog`.
    pub(super) fn sync(&mut self, catalog: &Catalog) {
        self.suspects = catalog
            .workers()
            .filter(|(_, worker)| worker.suspect)
            .map(|(_, worker)| worker.id.clone())
            .collect();
        self.remove_departed(catalog);
        for (model, served) in &catalog.models {
            let router = match self.routers.get_mut(model) {
                Some(router) => router,
                None => {
                    // `new` validated the policy.
                    let Ok(policy) = self.policy.build() else {
                        continue;
                    };
                    let mut router = ModelRouter::new(policy, self.seed);
                    if let Some(thresholds) = self.thresholds {
                        router = router.with_thresholds(thresholds);
                    }
                    self.routers.entry(model.clone()).or_insert(router)
                }
            };
            for worker in &served.workers {
                let current_health = router
                    .workers()
                    .slot(&worker.id)
                    .map(|slot| router.workers().health[slot]);
                let health = match (worker.suspect, current_health) {
                    (true, _) => WorkerHealth::Suspect,
                    (false, Some(WorkerHealth::Suspect)) => WorkerHealth::Suspect,
                    (false, _) => WorkerHealth::Healthy,
                };
                router.add_worker(
                    &worker.id,
                    worker.incarnation,
                    worker_limits(worker),
                    health,
                );
                router.set_labels(&worker.id, &worker.labels);
                self.model_by_worker
                    .insert(worker.id.clone(), model.clone());
            }
        }
    }

    pub(super) fn update_load(
        &mut self,
        worker: &WorkerId,
        incarnation: Incarnation,
        received_at: Duration,
        report: &LoadReport,
    ) {
        let Some(router) = self
            .model_by_worker
            .get(worker)
            .and_then(|model| self.routers.get_mut(model))
        else {
            return;
        };
        let load = ReportedLoad {
            received_at,
            running: report.load.running,
            waiting: report.load.waiting,
            prefill_tokens: report.load.prefill_tokens,
            blocks_pinned: report.load.blocks_pinned,
            admitted: report.admitted,
            rates: report.rates,
            link: report.transfer_rate,
            tiers: report.tiers,
        };
        router.update_load(worker, incarnation, load);
    }

    /// A worker on a suspect node stays suspect regardless of `is_healthy`.
    pub(super) fn update_health(&mut self, worker: &WorkerId, is_healthy: bool) {
        let suspect = self.suspects.contains(worker);
        let health = if is_healthy && !suspect {
            WorkerHealth::Healthy
        } else {
            WorkerHealth::Suspect
        };
        if let Some(router) = self
            .model_by_worker
            .get(worker)
            .and_then(|model| self.routers.get_mut(model))
        {
            router.set_health(worker, health);
        }
    }

    /// Removes workers that left the catalog or switched models.
    fn remove_departed(&mut self, catalog: &Catalog) {
        let current_models: HashMap<&WorkerId, &VersionedModel> = catalog
            .models
            .iter()
            .flat_map(|(model, served)| {
                served.workers.iter().map(move |worker| (&worker.id, model))
            })
            .collect();
        let routers = &mut self.routers;
        self.model_by_worker.retain(|worker, model| {
            let is_current = current_models
                .get(worker)
                .is_some_and(|serving| *serving == model);
            if !is_current && let Some(router) = routers.get_mut(model) {
                router.remove_worker(worker);
            }
            is_current
        });
        self.routers.retain(|model, _| {
            catalog.announced.contains(&model.name) || catalog.models.contains_key(model)
        });
        self.evict_retired_versions(catalog);
    }

    fn evict_retired_versions(&mut self, catalog: &Catalog) {
        self.retired.retain(|model| {
            self.routers.contains_key(model) && !catalog.models.contains_key(model)
        });
        for model in self.routers.keys() {
            if !catalog.models.contains_key(model) && !self.retired.contains(model) {
                self.retired.push_back(model.clone());
            }
        }
        for model in self
            .retired
            .drain(..self.retired.len().saturating_sub(MAX_RETIRED_VERSIONS))
        {
            self.routers.remove(&model);
        }
    }
}

fn worker_limits(worker: &CatalogWorker) -> WorkerLimits {
    WorkerLimits {
        max_num_seqs: worker.limits.max_num_seqs,
        max_waiting: worker.limits.max_waiting,
        max_num_batched_tokens: worker.limits.max_num_batched_tokens,
        kv_blocks: worker.limits.kv_blocks,
        role: worker.role,
    }
}
