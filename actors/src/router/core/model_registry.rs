//! Maintains one [`Scheduler`] per model version, in sync with the catalog.
//!
//! Up to [`MAX_RETIRED_VERSIONS`] versions that have lost their last worker keep their decision
//! records, as long as some worker still advertises the model.

use std::collections::{BTreeMap, HashMap, HashSet, VecDeque};

use starling_ids::WorkerId;
use starling_protocol::model::VersionedModel;

use super::context::SharedState;
use super::model_router::ModelRouter;
use super::scheduler::Scheduler;
use crate::catalog::snapshot::{Catalog, CatalogWorker};
use crate::router::policy::PolicyConfig;
use crate::router::scheduling::mechanisms::{Mechanism, Mode};
use crate::router::scheduling::queue::QueueConfig;
use crate::router::workers::saturation_thresholds::AdmissionThresholds;
use crate::router::workers::table::{WorkerHealth, WorkerLimits};

/// Maximum number of model versions whose state is kept after their last worker leaves, for the
/// `starling requests ID` command and for requests that are still draining.
const MAX_RETIRED_VERSIONS: usize = 64;

#[derive(Debug, Default)]
pub(super) struct ModelRegistry {
    policy: PolicyConfig,
    seed: u64,
    queue: Option<QueueConfig>,
    pub(super) schedulers: BTreeMap<VersionedModel, Scheduler>,
    model_by_worker: HashMap<WorkerId, VersionedModel>,
    suspects: HashSet<WorkerId>,
    /// Versions without workers, oldest first.
    retired: VecDeque<VersionedModel>,
}

impl ModelRegistry {
    /// Creates an empty registry. `seed` breaks ties.
    pub(super) fn new(policy: PolicyConfig, queue: Option<QueueConfig>, seed: u64) -> Self {
        Self {
            policy,
            seed,
            queue,
            ..Self::default()
        }
    }

    pub(super) fn routers(&self) -> impl Iterator<Item = (&VersionedModel, &ModelRouter)> {
        let schedulers = self.schedulers.iter();
        schedulers.map(|(model, scheduler)| (model, scheduler.router()))
    }

    pub(super) fn router_for_worker(&mut self, worker: &WorkerId) -> Option<&mut ModelRouter> {
        let scheduler = self.schedulers.get_mut(self.model_by_worker.get(worker)?)?;
        Some(scheduler.router_mut())
    }

    /// Adds schedulers, and adds and removes workers, to match `catalog`.
    pub(super) fn sync(&mut self, catalog: &Catalog) {
        self.suspects = catalog
            .workers()
            .filter(|(_, worker)| worker.suspect)
            .map(|(_, worker)| worker.id.clone())
            .collect();
        self.remove_departed(catalog);

        for (model, catalog_model) in &catalog.models {
            if !self.schedulers.contains_key(model) {
                let scheduler = self.new_scheduler(catalog_model.card.block_size);
                self.schedulers.insert(model.clone(), scheduler);
            }
            let Some(router) = self.schedulers.get_mut(model).map(Scheduler::router_mut) else {
                continue;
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
                router.set_attributes(&worker.id, &worker.attributes);
                self.model_by_worker
                    .insert(worker.id.clone(), model.clone());
            }
        }
    }

    fn new_scheduler(&self, block_size: u32) -> Scheduler {
        let mut router = ModelRouter::new(self.policy.build(), self.seed);
        if let Some(queue) = &self.queue {
            router = router.with_thresholds(match queue.mechanisms.get(Mechanism::Saturation) {
                Mode::Act => queue.thresholds,
                Mode::Observe | Mode::Off => AdmissionThresholds::HARD_LIMITS,
            });
        }
        let config = self.queue.clone().unwrap_or_default();
        Scheduler::new(router, config, block_size)
    }

    /// Sets a worker's health. A worker that the catalog lists as suspect stays `Suspect`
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
            if !is_current && let Some(scheduler) = self.schedulers.get_mut(model) {
                scheduler.router_mut().remove_worker(worker);
            }
            is_current
        });
    }

    /// Empties the queues of versions that are gone, and drops them once nothing runs on them.
    pub(super) fn retire_versions(&mut self, catalog: &Catalog, shared: &mut SharedState) {
        self.retired.retain(|model| {
            self.schedulers.contains_key(model) && !catalog.models.contains_key(model)
        });
        for model in self.schedulers.keys() {
            if !catalog.models.contains_key(model) && !self.retired.contains(model) {
                self.retired.push_back(model.clone());
            }
        }

        let excess = self.retired.len().saturating_sub(MAX_RETIRED_VERSIONS);
        for (index, model) in self.retired.iter().enumerate() {
            let is_forgotten = index < excess || !catalog.announced.contains(&model.name);
            if (is_forgotten || catalog.is_superseded(model))
                && let Some(scheduler) = self.schedulers.get_mut(model)
            {
                scheduler.retire(shared);
                if is_forgotten && scheduler.num_running() == 0 {
                    self.schedulers.remove(model);
                }
            }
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
