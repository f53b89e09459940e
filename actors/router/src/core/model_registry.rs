//! Maintains one [`ModelRouter`] per model version, in sync with the catalog.
//!
//! Up to [`MAX_RETIRED_VERSIONS`] versions that have lost their last worker keep their decision
//! records, as long as some worker still advertises the model.

use std::collections::{HashMap, HashSet, VecDeque};

use starling_ids::WorkerId;
use starling_protocol::model::VersionedModel;

use super::model_router::ModelRouter;
use crate::catalog::{Catalog, CatalogWorker};
use crate::policy::{PolicyConfig, PolicyError};
use crate::workers::saturation_thresholds::AdmissionThresholds;
use crate::workers::table::{WorkerHealth, WorkerLimits};

/// Maximum number of model versions whose state is kept after their last worker leaves, for the
/// `starling requests ID` command and for requests that are still draining.
const MAX_RETIRED_VERSIONS: usize = 64;

#[derive(Debug, Default)]
pub(super) struct ModelRegistry {
    policy: PolicyConfig,
    seed: u64,
    thresholds: Option<AdmissionThresholds>,
    pub(super) routers: HashMap<VersionedModel, ModelRouter>,
    model_by_worker: HashMap<WorkerId, VersionedModel>,
    suspects: HashSet<WorkerId>,
    /// Versions without workers, oldest first.
    retired: VecDeque<VersionedModel>,
}

impl ModelRegistry {
    /// Creates an empty registry, or fails if `policy` is invalid. `seed` breaks ties.
    pub(super) fn new(
        policy: PolicyConfig,
        thresholds: Option<AdmissionThresholds>,
        seed: u64,
    ) -> Result<Self, PolicyError> {
        policy.build()?;
        Ok(Self {
            policy,
            seed,
            thresholds,
            ..Self::default()
        })
    }

    pub(super) fn router_mut(&mut self, model: &VersionedModel) -> Option<&mut ModelRouter> {
        self.routers.get_mut(model)
    }

    pub(super) fn router_for_worker(&mut self, worker: &WorkerId) -> Option<&mut ModelRouter> {
        self.routers.get_mut(self.model_by_worker.get(worker)?)
    }

    /// Adds and removes routers and workers to match `catalog`.
    pub(super) fn sync(&mut self, catalog: &Catalog) {
        self.suspects = catalog
            .workers()
            .filter(|(_, worker)| worker.suspect)
            .map(|(_, worker)| worker.id.clone())
            .collect();
        self.remove_departed(catalog);

        for (model, catalog_model) in &catalog.models {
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

            for worker in &catalog_model.workers {
                let table = router.workers();
                let current_health = table.slot(&worker.id).map(|slot| table.health[slot]);
                let health = if worker.suspect || current_health == Some(WorkerHealth::Suspect) {
                    WorkerHealth::Suspect
                } else {
                    WorkerHealth::Healthy
                };
                let limits = worker_limits(worker);
                router.add_worker(&worker.id, worker.incarnation, limits, health);
                router.set_labels(&worker.id, &worker.labels);
                self.model_by_worker
                    .insert(worker.id.clone(), model.clone());
            }
        }
    }

    /// Sets a worker's health. If its node is suspected to have failed, the worker stays `Suspect`
    /// regardless of `is_healthy`.
    pub(super) fn update_health(&mut self, worker: &WorkerId, is_healthy: bool) {
        let health = if is_healthy && !self.suspects.contains(worker) {
            WorkerHealth::Healthy
        } else {
            WorkerHealth::Suspect
        };
        if let Some(router) = self.router_for_worker(worker) {
            router.set_health(worker, health);
        }
    }

    /// Removes workers that left the catalog or switched models.
    fn remove_departed(&mut self, catalog: &Catalog) {
        let mut current_models = HashMap::new();
        for (model, catalog_model) in &catalog.models {
            current_models.extend(
                catalog_model
                    .workers
                    .iter()
                    .map(|worker| (&worker.id, model)),
            );
        }
        self.model_by_worker.retain(|worker, model| {
            let is_current = current_models.get(worker).copied() == Some(model);
            if !is_current && let Some(router) = self.routers.get_mut(model) {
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
        let excess = self.retired.len().saturating_sub(MAX_RETIRED_VERSIONS);
        for model in self.retired.drain(..excess) {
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
