//! Checks an operator's commands against the workers, and has the writer commit them.

use std::path::PathBuf;
use std::sync::Arc;

use futures::future::try_join_all;
use itertools::Itertools;
use rand::seq::SliceRandom;
use serde::{Deserialize, Serialize};
use starling_cluster::mesh::Mesh;
use starling_cluster::transport::stream::{RpcError, RpcErrorKind};
use starling_ids::{ModelId, NodeId};
use starling_protocol::adapters::{RegisteredAdapter, versioned_name};
use starling_protocol::aliases;
use starling_protocol::desired_state::{Change, Conflict};
use starling_protocol::weights::{UpdateStage, WeightUpdate, Weights, WeightsSource, WeightsTag};

use super::plan::WorkerProgress;
use super::rpc::EngineCall;
use super::writer;
use crate::catalog::cache::CatalogCache;
use crate::desired_state::DesiredStore;

const DEFAULT_TIMEOUT_SECS: u32 = 600;
/// How many workers are asked to try an adapter, if the first are unavailable.
const MAX_TRIALS: usize = 3;

/// How to run a weight update.
#[derive(Debug, Clone, Default)]
pub struct UpdateOptions {
    /// The number of the new weights. The default is one more than the last update's.
    pub version: Option<u64>,
    /// Whether all workers switch together. Requests wait meanwhile.
    pub all_at_once: bool,
    /// See [`WeightUpdate::timeout_secs`]. The default is 600.
    pub timeout_secs: Option<u32>,
}

/// A model's latest update and its workers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct UpdateStatus {
    /// `None` before the first update.
    pub update: Option<WeightUpdate>,
    /// Whether the update has ended, and no worker is still catching up or rolling back.
    pub is_settled: bool,
    /// Sorted by node.
    pub workers: Vec<WorkerProgress>,
}

/// Starts and aborts the weight updates of one model, from any node.
#[derive(Debug)]
pub struct WeightUpdater {
    mesh: Mesh,
    catalog: Arc<CatalogCache>,
    store: Arc<DesiredStore>,
    model: ModelId,
}

impl WeightUpdater {
    /// Creates an updater for `model`.
    pub fn new(catalog: Arc<CatalogCache>, model: ModelId) -> Self {
        Self {
            mesh: catalog.mesh().clone(),
            store: catalog.mesh().extension(),
            catalog,
            model,
        }
    }

    /// Returns the progress of the model's latest update.
    pub fn status(&self) -> UpdateStatus {
        let update = self.latest();
        let workers = WorkerProgress::list(&self.mesh.current_snapshot(), &self.model);
        let is_settled = update.as_ref().is_none_or(|update| {
            !update.is_running() && !workers.iter().any(|worker| worker.is_pending(update))
        });
        UpdateStatus {
            update,
            is_settled,
            workers,
        }
    }

    /// Starts to move the model to `checkpoint`, once all its workers have checked it. `None` returns
    /// to the weights of the engines' start, as version 0. Returns [`WeightUpdate::id`].
    pub async fn update(
        &self,
        checkpoint: Option<PathBuf>,
        options: &UpdateOptions,
    ) -> Result<u64, RpcError> {
        let source = match checkpoint {
            Some(path) => self.check_checkpoint(path).await?,
            None => WeightsSource::Startup,
        };
        self.begin(source, options).await
    }

    /// Ends a running update, so that the workers roll back. Returns [`WeightUpdate::id`].
    pub async fn abort(&self, id: Option<u64>) -> Result<u64, RpcError> {
        self.store.pull(&self.mesh).await?;
        // Without the writer, this node may take an earlier update for the latest.
        if let Some(problem) =
            writer::find_problem(&self.store.get(), &self.mesh.current_snapshot())
        {
            return Err(RpcError::unavailable(problem));
        }

        let update = self.latest();
        let update = update.filter(|update| id.is_none_or(|id| id == update.id));
        let update = update.ok_or_else(|| {
            RpcError::not_found("`model` has no such update; another may have replaced it")
        })?;
        match update.stage {
            UpdateStage::Loading => self.write(update.failed("aborted".to_owned())).await,
            UpdateStage::Failed => Ok(update.id),
            UpdateStage::Complete => Err(RpcError::invalid(
                "the update is complete; start another to undo it",
            )),
        }
    }

    async fn begin(&self, source: WeightsSource, options: &UpdateOptions) -> Result<u64, RpcError> {
        self.store.pull(&self.mesh).await?;
        let last = self.latest();
        // The writer checks this too, but by then the update may have failed and left other weights.
        if last.as_ref().is_some_and(WeightUpdate::is_running) {
            return Err(RpcError::invalid(Conflict::UpdateRunning.to_string()));
        }
        let id = last.as_ref().map_or(1, |last| last.id + 1);

        let mut workers = self.status().workers;
        workers.retain(WorkerProgress::is_present);
        if let Some(trained) = workers.iter().find(|worker| worker.has_trainers_weights()) {
            return Err(RpcError::invalid(format!(
                "the weights of {} were changed through its engine's API, and a rollback could not restore them; keep using that API, or restart the engine",
                trained.worker
            )));
        }

        // Engines that started from another checkpoint begin at version 0 again.
        let base = find_base(workers.iter().map(|worker| &worker.startup_weights))?;
        let last = last.filter(|last| last.applies_to(base.as_deref()));
        let base = base.or_else(|| last.as_ref()?.base.clone());
        if last.is_none() && source == WeightsSource::Startup {
            return Err(RpcError::not_found(format!(
                "the model {} has never been updated",
                self.model
            )));
        }

        let previous = last
            .as_ref()
            .map(|last| last.desired().clone())
            .unwrap_or_default();
        // Responses may have named the version of a failed update too.
        let last_version = last
            .map_or(0, |last| last.target.tag.version)
            .max(previous.tag.version);
        let version = options.version.unwrap_or(last_version.saturating_add(1));
        let tag = match source {
            WeightsSource::Startup => WeightsTag::default(),
            _ if version > last_version => WeightsTag {
                version,
                // JSON parsers that use doubles keep 53 bits.
                id: rand::random::<u64>() >> 11,
            },
            _ => {
                return Err(RpcError::invalid(format!(
                    "`version` (--weights-version) must be greater than {last_version}"
                )));
            }
        };

        let update = WeightUpdate {
            id,
            stage: UpdateStage::Loading,
            error: None,
            base,
            previous,
            target: Weights { tag, source },
            is_rolling: !options.all_at_once && !self.has_single_phase_workers(),
            timeout_secs: options.timeout_secs.unwrap_or(DEFAULT_TIMEOUT_SECS),
        };
        self.write(update).await
    }

    /// Such workers cannot serve while their partners have other weights.
    fn has_single_phase_workers(&self) -> bool {
        let catalog = self.catalog.catalog();
        let mut workers = catalog.live_workers(&self.model);
        workers.any(|worker| worker.status().is_single_phase)
    }

    async fn check_checkpoint(&self, path: PathBuf) -> Result<WeightsSource, RpcError> {
        if !path.is_absolute() {
            return Err(RpcError::invalid(
                "`checkpoint` must be an absolute path that every worker can read",
            ));
        }

        let nodes = self.engine_nodes()?;
        let check = |node| EngineCall::CheckWeights(Some(path.clone())).send(&self.mesh, node);
        let digests = try_join_all(nodes.iter().map(check)).await?;
        let digest = digests.into_iter().all_equal_value().map_err(|_| {
            RpcError::invalid(
                "the workers see different files at `checkpoint`; wait for the copy to finish",
            )
        })?;
        Ok(WeightsSource::Checkpoint { path, digest })
    }

    fn engine_nodes(&self) -> Result<Vec<NodeId>, RpcError> {
        let mut workers = self.status().workers;
        workers.retain(WorkerProgress::is_present);
        if workers.is_empty() {
            return Err(RpcError::not_found(format!(
                "the model {} has no running worker",
                self.model
            )));
        }
        if let Some(WorkerProgress { worker, engine, .. }) =
            workers.iter().find(|worker| worker.tag.is_none())
        {
            return Err(RpcError::invalid(format!(
                "{worker} cannot update the weights of its engine ({engine}); use vLLM or SGLang"
            )));
        }
        Ok(workers
            .into_iter()
            .map(|progress| progress.worker.node)
            .dedup()
            .collect())
    }

    fn latest(&self) -> Option<WeightUpdate> {
        self.store.get().weights.get(&self.model).cloned()
    }

    async fn write(&self, update: WeightUpdate) -> Result<u64, RpcError> {
        let id = update.id;
        let change = Change::Weights(self.model.clone(), Box::new(update));
        writer::commit(&self.mesh, change).await?;
        Ok(id)
    }
}

/// Returns the start-up weights that all of a model's engines have, as far as they are known.
fn find_base<'a>(
    startup_weights: impl Iterator<Item = &'a Option<String>>,
) -> Result<Option<String>, RpcError> {
    let base = startup_weights.flatten().unique().at_most_one().map_err(|_| {
        RpcError::invalid(
            "the engines of `model` started from different checkpoints; finish the rollout first",
        )
    })?;
    Ok(base.cloned())
}

/// Registers or replaces an adapter for the engines that now run its model. If one is serving, it
/// must load and test the adapter first. Returns the registration.
pub async fn register_adapter(
    catalog: &Arc<CatalogCache>,
    name: &str,
    mut adapter: RegisteredAdapter,
) -> Result<RegisteredAdapter, RpcError> {
    let invalid = |error| RpcError::invalid(format!("`name`: {error}"));
    ModelId::new(&versioned_name(name, &adapter.digest)).map_err(invalid)?;
    let as_model = ModelId::new(name).map_err(invalid)?;
    if catalog.is_known_model(&as_model) || name.contains(['@', ':']) {
        return Err(RpcError::invalid(
            "`name` must not be that of a model, or contain `@` or `:`",
        ));
    }
    if !catalog.is_known_model(&adapter.model) {
        return Err(RpcError::not_found(format!(
            "`model`: no worker serves `{}`",
            adapter.model
        )));
    }

    let current = catalog.catalog();
    let workers = current.live_workers(&adapter.model);
    adapter.base = find_base(workers.map(|worker| &worker.status().startup_weights))?;

    try_adapter(catalog, name, &adapter).await?;

    write_adapter(catalog, name, Some(adapter.clone())).await?;

    // The writer may have added the tenants of the adapter that this one replaces.
    let desired = catalog.mesh().extension::<DesiredStore>().get();
    let saved = desired.adapters.get(name).cloned();
    Ok(saved
        .filter(|saved| saved.digest == adapter.digest)
        .unwrap_or(adapter))
}

/// Removes an adapter. Its running requests finish.
pub async fn remove_adapter(catalog: &Arc<CatalogCache>, name: &str) -> Result<(), RpcError> {
    write_adapter(catalog, name, None).await
}

/// Points an alias or a pattern at `model`. Running requests stay with the model that they have.
pub async fn set_alias(
    catalog: &Arc<CatalogCache>,
    name: &str,
    model: ModelId,
) -> Result<(), RpcError> {
    aliases::validate(name).map_err(|error| RpcError::invalid(format!("`name`: {error}")))?;

    // A model that has just lost its workers is no obstacle: an alias may take over its clients.
    let current = catalog.catalog();
    let mut served = current.announced.iter().chain(&current.on_demand);
    if served.any(|served| served.as_str() == name) || model.as_str() == name {
        return Err(RpcError::invalid(format!(
            "`{name}` is the name of a model; stop serving that first, or choose another name"
        )));
    }
    if current.adapter_parents.contains_key(name) {
        return Err(RpcError::invalid(
            Conflict::NameOfAdapter(name.to_owned()).to_string(),
        ));
    }
    if !catalog.is_known_model(&model) {
        return Err(RpcError::not_found(format!(
            "`model`: no worker serves `{model}`; name a model, not an alias or an adapter"
        )));
    }

    writer::commit(catalog.mesh(), Change::Alias(name.to_owned(), Some(model))).await
}

/// Removes a registered alias. One of the same name that workers announce applies again.
pub async fn remove_alias(catalog: &Arc<CatalogCache>, name: &str) -> Result<(), RpcError> {
    writer::commit(catalog.mesh(), Change::Alias(name.to_owned(), None)).await
}

async fn try_adapter(
    catalog: &Arc<CatalogCache>,
    name: &str,
    adapter: &RegisteredAdapter,
) -> Result<(), RpcError> {
    let current = catalog.catalog();
    let mut workers = current
        .versions(&adapter.model)
        .flat_map(|(_, model)| &model.workers)
        .collect_vec();
    if workers.is_empty() {
        return Ok(());
    }
    workers.retain(|worker| worker.status().num_adapter_slots > 0);
    workers.shuffle(&mut rand::rng());

    let mut failure = RpcError::invalid(format!(
        "no worker of `{}` can load adapters; start its engines on loopback with --enable-lora and a free slot",
        adapter.model
    ));
    for worker in workers.into_iter().take(MAX_TRIALS) {
        let call = EngineCall::TryAdapter(name.to_owned(), adapter.clone());
        match call.send(catalog.mesh(), &worker.id.node).await {
            Err(error) if error.kind != RpcErrorKind::Invalid => failure = error,
            result => return result.map(drop),
        }
    }
    Err(failure)
}

async fn write_adapter(
    catalog: &Arc<CatalogCache>,
    name: &str,
    adapter: Option<RegisteredAdapter>,
) -> Result<(), RpcError> {
    let change = Change::Adapter(name.to_owned(), adapter.clone());
    writer::commit(catalog.mesh(), change).await?;
    tracing::info!(name, ?adapter, "adapter registration changed");
    Ok(())
}
