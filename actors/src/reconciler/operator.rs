//! Checks an operator's commands against the workers, and has the writer commit them.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{join_all, try_join_all};
use itertools::Itertools;
use rand::seq::SliceRandom;
use serde::{Deserialize, Serialize};
use starling_cluster::mesh::Mesh;
use starling_cluster::transport::stream::{RpcError, RpcErrorKind};
use starling_ids::{ModelId, NodeId};
use starling_protocol::adapters::{RegisteredAdapter, versioned_name};
use starling_protocol::desired_state::{Change, Conflict};
use starling_protocol::weights::{UpdateStage, WeightUpdate, Weights, WeightsSource, WeightsTag};
use tokio::time::sleep;

use super::plan::WorkerProgress;
use super::rpc::EngineCall;
use super::writer;
use crate::catalog::cache::CatalogCache;
use crate::desired_state::DesiredStore;

const DEFAULT_TIMEOUT_SECS: u32 = 600;
const POLL_INTERVAL: Duration = Duration::from_millis(50);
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

    /// Pauses the model's workers for a trainer, and waits for them. Returns [`WeightUpdate::id`].
    pub async fn pause(&self, options: &UpdateOptions) -> Result<u64, RpcError> {
        self.engine_nodes()?;
        // The statuses may still show the tickets of the last pause.
        let earlier = self.status().workers;
        let is_new = |ticket: &u64| earlier.iter().all(|worker| worker.ticket != Some(*ticket));
        let id = self.begin(WeightsSource::Trainer, options).await?;

        // The writer ends an update whose workers do not pause in time.
        loop {
            let mut update = self.require_stage(Some(id), UpdateStage::Pausing)?;
            let workers = self.status().workers.into_iter();
            let tickets: Option<BTreeMap<_, _>> = workers
                .filter(WorkerProgress::is_present)
                .map(|worker| Some((worker.worker.node, worker.ticket.filter(is_new)?)))
                .collect();

            if let Some(tickets) = tickets.filter(|tickets| !tickets.is_empty()) {
                update.tickets = tickets;
                return self.write(update.at_stage(UpdateStage::Paused)).await;
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Posts JSON to `route` of paused engines at the same time, and returns their responses.
    /// `body_for` gives each node's body, or `None` to skip it. A node whose call fails has no
    /// response, and leaves the update. The update fails if every call does.
    pub async fn forward(
        &self,
        id: Option<u64>,
        route: &str,
        body_for: impl Fn(&NodeId) -> Option<String>,
    ) -> Result<BTreeMap<NodeId, String>, RpcError> {
        let mut update = self.require_stage(id, UpdateStage::Paused)?;
        let mut calls = Vec::new();
        for (node, &ticket) in &update.tickets {
            if let Some(body) = body_for(node) {
                let call = EngineCall::Forward {
                    ticket,
                    route: route.to_owned(),
                    body,
                };
                calls.push(async move { (node.clone(), call.send(&self.mesh, node).await) });
            }
        }

        let mut responses = BTreeMap::new();
        let mut failure = None;
        for (node, result) in join_all(calls).await {
            match result {
                Ok(response) => drop(responses.insert(node, response)),
                Err(error) => {
                    tracing::warn!(route, %error, "a trainer's call failed");
                    update.tickets.remove(&node);
                    failure = Some(error);
                }
            }
        }

        match failure {
            None => Ok(responses),
            Some(_) if !responses.is_empty() => self.write(update).await.map(|_| responses),
            Some(error) => {
                self.write(update.failed(error.message.clone())).await?;
                Err(error)
            }
        }
    }

    /// Starts to serve a trainer's tensors. Other workers catch up from `checkpoint`, which must
    /// hold the same weights. Returns [`WeightUpdate::id`].
    pub async fn commit(
        &self,
        id: Option<u64>,
        checkpoint: Option<PathBuf>,
    ) -> Result<u64, RpcError> {
        let mut update = self.require_stage(id, UpdateStage::Paused)?;
        if let Some(path) = checkpoint {
            update.target.source = self.check_checkpoint(path).await?;
        }
        self.write(update.at_stage(UpdateStage::Loading)).await
    }

    /// Ends a running update, so that the workers roll back. Returns [`WeightUpdate::id`].
    pub async fn abort(&self, id: Option<u64>) -> Result<u64, RpcError> {
        self.store.pull(&self.mesh).await?;
        let update = self.find_update(id)?;
        if update.stage == UpdateStage::Complete {
            return Err(RpcError::invalid(
                "the update is complete; start another to undo it",
            ));
        }
        if update.is_running() {
            self.write(update.failed("aborted".to_owned())).await?;
        }
        Ok(update.id)
    }

    async fn begin(&self, source: WeightsSource, options: &UpdateOptions) -> Result<u64, RpcError> {
        self.store.pull(&self.mesh).await?;
        let last = self.latest();
        // The writer checks this too, but by then the update may have failed and left other weights.
        if last.as_ref().is_some_and(WeightUpdate::is_running) {
            return Err(RpcError::invalid(Conflict::UpdateRunning.to_string()));
        }
        let id = last.as_ref().map_or(1, |last| last.id + 1);

        // Engines that started from another checkpoint begin at version 0 again.
        let workers = self.status().workers;
        let present = workers.iter().filter(|worker| worker.is_present());
        let base = find_base(present.map(|worker| &worker.startup_weights))?;
        let last = last.filter(|last| last.applies_to(base.as_deref()));
        let base = base.or_else(|| last.as_ref()?.base.clone());
        if last.is_none() && source == WeightsSource::Startup {
            return Err(RpcError::not_found("`model` has never been updated"));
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
                    "`version` must be greater than {last_version}"
                )));
            }
        };

        let is_trainer = source == WeightsSource::Trainer;
        let update = WeightUpdate {
            id,
            stage: if is_trainer {
                UpdateStage::Pausing
            } else {
                UpdateStage::Loading
            },
            error: None,
            base,
            previous,
            target: Weights { tag, source },
            is_rolling: !options.all_at_once && !is_trainer && !self.has_single_phase_workers(),
            timeout_secs: options.timeout_secs.unwrap_or(DEFAULT_TIMEOUT_SECS),
            tickets: BTreeMap::new(),
        };
        self.write(update).await
    }

    /// Such workers cannot serve while their partners have other weights.
    fn has_single_phase_workers(&self) -> bool {
        let catalog = self.catalog.catalog();
        let mut workers = catalog
            .live_versions(&self.model)
            .flat_map(|(_, model)| &model.workers);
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
            return Err(RpcError::not_found("`model` has no running worker"));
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

    fn find_update(&self, id: Option<u64>) -> Result<WeightUpdate, RpcError> {
        let update = self.latest();
        let update = update.filter(|update| id.is_none_or(|id| id == update.id));
        update.ok_or_else(|| {
            RpcError::not_found("`model` has no such update; another may have replaced it")
        })
    }

    fn require_stage(&self, id: Option<u64>, stage: UpdateStage) -> Result<WeightUpdate, RpcError> {
        let update = self.find_update(id)?;
        match &update.error {
            _ if update.stage == stage => Ok(update),
            Some(error) => Err(RpcError::invalid(format!("the update failed: {error}"))),
            None => Err(RpcError::invalid(format!(
                "the update is {}, not {stage}",
                update.stage
            ))),
        }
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
    let versions = current.live_versions(&adapter.model);
    let workers = versions.flat_map(|(_, version)| &version.workers);
    adapter.base = find_base(workers.map(|worker| &worker.status().startup_weights))?;

    try_adapter(catalog, name, &adapter).await?;

    // A replacement that forgets its tenants must not make a private adapter public.
    let store = catalog.mesh().extension::<DesiredStore>();
    store.pull(catalog.mesh()).await?;
    if let Some(replaced) = store.get().adapters.get(name)
        && adapter.tenants.is_empty()
    {
        adapter.tenants.clone_from(&replaced.tenants);
    }
    write_adapter(catalog, name, Some(adapter.clone())).await?;
    Ok(adapter)
}

/// Removes an adapter. Its running requests finish.
pub async fn remove_adapter(catalog: &Arc<CatalogCache>, name: &str) -> Result<(), RpcError> {
    write_adapter(catalog, name, None).await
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
