//! Checks an operator's commands against the workers, and writes them to the desired state.

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use futures::future::{join_all, try_join_all};
use itertools::Itertools;
use rand::seq::SliceRandom;
use serde::{Deserialize, Serialize};
use starling_cluster::mesh::Mesh;
use starling_cluster::transport::stream::{RpcError, RpcErrorKind};
use starling_ids::{ModelId, NodeId};
use starling_protocol::adapters::{RegisteredAdapter, versioned_name};
use starling_protocol::desired_state::{AdapterEntry, DesiredState, MAX_ADAPTERS};
use starling_protocol::weights::{UpdateStage, WeightUpdate, Weights, WeightsSource, WeightsTag};
use tokio::time::{Instant, sleep};

use super::plan::WorkerProgress;
use super::rpc::EngineCall;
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

/// Starts and ends the weight updates of one model. Any node can do so.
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
        let started_at = Instant::now();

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
            if started_at.elapsed().as_secs() > update.timeout_secs.into() {
                let failed = update.failed("the workers did not pause in time".to_owned());
                self.write(failed).await?;
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Posts JSON to `route` of paused engines at the same time, and returns their responses.
    /// `body_for` gives each node's body, or `None` to skip it. A failure ends the update.
    pub async fn forward(
        &self,
        id: Option<u64>,
        route: &str,
        body_for: impl Fn(&NodeId) -> Option<String>,
    ) -> Result<BTreeMap<NodeId, String>, RpcError> {
        let update = self.require_stage(id, UpdateStage::Paused)?;
        let mut calls = Vec::new();
        for (node, &ticket) in &update.tickets {
            if let Some(body) = body_for(node) {
                let call = EngineCall::Forward {
                    ticket,
                    route: route.to_owned(),
                    body,
                };
                calls.push(async move { Ok((node.clone(), call.send(&self.mesh, node).await?)) });
            }
        }

        let responses: Result<_, RpcError> = join_all(calls).await.into_iter().collect();
        if let Err(error) = &responses {
            self.write(update.failed(error.message.clone())).await?;
        }
        responses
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
        if last.as_ref().is_some_and(WeightUpdate::is_running) {
            return Err(RpcError::invalid(
                "`model` is being updated; wait, or abort that update",
            ));
        }
        if last.is_none() && source == WeightsSource::Startup {
            return Err(RpcError::not_found("`model` has never been updated"));
        }

        let id = timestamp_after(last.as_ref().map(|last| last.id));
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
            _ if version > last_version => WeightsTag { version, id },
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
        self.store
            .write_update(&self.mesh, &self.model, update)
            .await?;
        Ok(id)
    }
}

/// Registers or replaces an adapter. If a worker of its model is serving, it must load the
/// adapter first.
pub async fn register_adapter(
    catalog: &Arc<CatalogCache>,
    name: &str,
    adapter: RegisteredAdapter,
) -> Result<(), RpcError> {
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
    let state = catalog.catalog().desired.clone();
    if state.adapter(name).is_none() && state.registered_adapters().count() >= MAX_ADAPTERS {
        return Err(RpcError::invalid(format!(
            "{MAX_ADAPTERS} adapters are registered; remove some"
        )));
    }

    try_adapter(catalog, name, &adapter).await?;
    write_adapter(catalog, name, Some(adapter)).await
}

/// Removes an adapter. Its running requests finish.
pub async fn remove_adapter(catalog: &Arc<CatalogCache>, name: &str) -> Result<(), RpcError> {
    if catalog.catalog().desired.adapter(name).is_none() {
        return Err(RpcError::not_found(format!(
            "no adapter is registered as `{name}`"
        )));
    }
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
    tracing::info!(name, ?adapter, "adapter registration changed");
    let store = catalog.mesh().extension::<DesiredStore>();
    let last = store.get().adapters.get(name).cloned();
    let entry = AdapterEntry {
        written_at: timestamp_after(last.map(|last| last.written_at)),
        adapter,
    };

    let mut change = DesiredState::default();
    change.adapters.insert(name.to_owned(), entry);
    store.write(catalog.mesh(), change).await
}

/// Returns the time in microseconds, but later than `previous` even if the clocks disagree.
fn timestamp_after(previous: Option<u64>) -> u64 {
    let now = SystemTime::UNIX_EPOCH
        .elapsed()
        .unwrap_or_default()
        .as_micros() as u64;
    now.max(previous.map_or(0, |previous| previous + 1))
}
