//! Autoscaling planner actor: evaluates the [`policy`] once per interval and applies its decisions.
//!
//! Each router node can run a planner, but only one leads a given model: the node ranked first by
//! rendezvous hashing. The leader makes one change at a time, through worker RPCs or the
//! [`scaler`], and always drains a worker before removing it. The actor has its own supervisor so
//! that a crash loop cannot stop the router.
//!
//! - **Owns** one autoscaler per model that this router leads, and the requests that wait for the
//!   scaler: [launchers](launcher), [Kubernetes](kubernetes) or a [hook](scaling_hook).
//! - **Messages:** `Tick` and `ScaleFinished`.
//! - **Bound:** one pending tick, one running scale request in total, and one waiting request per
//!   model.
//! - **A restart loses** the load history and begins a cooldown, as does a failover. Workers
//!   drained for removal publish `scale-down` in their status, so the next leader removes them.

pub mod kubernetes;
pub mod launcher;
pub mod policy;
mod rpc;
pub mod scaler;
pub mod scaling_hook;
pub mod status;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use policy::{
    Autoscaler, AutoscalerConfig, DeltaTracker, DrainState, Evaluation, Observation, PlannerMode,
    ReplicaCounts, ScalingAction,
};
use ractor::{Actor, ActorProcessingErr, ActorRef};
pub(crate) use rpc::PlannerInbox;
pub use rpc::PlannerMessage;
use scaler::{ScaleRequest, Scaler, ScalerError};
use starling_cluster::mesh::Mesh;
use starling_cluster::supervision::TaskOwner;
use starling_ids::{ModelId, WorkerId};
use starling_metrics::Metric;
use starling_protocol::disagg::WorkerRole;
use status::{ModelScalingStatus, PlannerStatus};
use tokio::sync::watch;
use tokio::time::MissedTickBehavior;

use crate::catalog::cache::CatalogCache;
use crate::catalog::snapshot::Catalog;
use crate::node_status::update_node_status;
use crate::reconciler::set_asleep;
use crate::router::shard::ShardHandle;
use crate::router::sharding::rendezvous;

/// Maximum models led by one node, selected in name order.
const MAX_MODELS: usize = 256;

/// Planner settings of a node.
#[derive(Debug, Clone, Default)]
pub struct PlannerOptions {
    /// Latency targets and replica limits. `scaler` overrides `can_scale` and `initial_replicas`.
    pub config: AutoscalerConfig,
    /// Models that are scaled even while they have no workers. Only these can be scaled to zero.
    pub models: BTreeSet<ModelId>,
    /// Starts and stops workers, if configured.
    pub scaler: Option<Arc<dyn Scaler>>,
}

impl PlannerOptions {
    /// Publishes the models that this planner starts on demand. Must precede the start of the
    /// router shard, so that no gateway sees the router without them.
    pub(crate) fn advertise_on_demand_models(&self, mesh: &Mesh) {
        let mut models = self.models.clone();
        models.retain(|model| self.model_config(model).min_replicas == 0);
        update_node_status(mesh, |status| status.on_demand.clone_from(&models));
    }

    /// Adapts the configuration to what the scaler can do for `model`.
    fn model_config(&self, model: &ModelId) -> AutoscalerConfig {
        let scaler = self.scaler.as_ref();
        let initial_replicas = scaler.and_then(|scaler| scaler.initial_replicas(model));
        let can_cold_start = initial_replicas.is_some()
            && self.config.mode == PlannerMode::Act
            && self.models.contains(model);
        AutoscalerConfig {
            can_scale: initial_replicas.is_some(),
            initial_replicas: initial_replicas.unwrap_or(self.config.initial_replicas),
            min_replicas: self.config.min_replicas.max(u32::from(!can_cold_start)),
            ..self.config
        }
    }
}

/// State that survives actor restarts.
pub(crate) struct PlannerShared {
    catalog_cache: Arc<CatalogCache>,
    shard: Arc<ShardHandle>,
    options: PlannerOptions,
    started_at: Instant,
    /// A copy of the actor's status, because its mailbox does not move while it waits for an RPC.
    status: watch::Sender<PlannerStatus>,
    /// For each of [`PlannerOptions::models`], whether a gateway has held a request since the last
    /// evaluation.
    held_requests: BTreeMap<ModelId, AtomicBool>,
}

impl PlannerShared {
    pub(crate) fn new(
        catalog_cache: &Arc<CatalogCache>,
        shard: &Arc<ShardHandle>,
        options: PlannerOptions,
    ) -> Arc<Self> {
        let no_request = |model: &ModelId| (model.clone(), AtomicBool::new(false));
        let held_requests = options.models.iter().map(no_request).collect();
        Arc::new(Self {
            catalog_cache: catalog_cache.clone(),
            shard: shard.clone(),
            options,
            started_at: Instant::now(),
            status: watch::Sender::default(),
            held_requests,
        })
    }

    fn can_remove(&self, model: &ModelId, worker: &WorkerId) -> bool {
        let scaler = self.options.scaler.as_ref();
        scaler.is_some_and(|scaler| scaler.can_remove(model, worker))
    }

    /// Drains a worker, unless it can sleep instead, or the scaler could not remove it afterwards.
    async fn drain(&self, model: &ModelId, worker: &WorkerId) -> Result<(), ScalerError> {
        if set_asleep(self.catalog_cache.mesh(), worker, true).await == Ok(true) {
            return Ok(());
        }
        if let Some(scaler) = &self.options.scaler {
            scaler.check_removal(model, worker).await?;
        }
        rpc::drain(self.catalog_cache.mesh(), worker).await?;
        Ok(())
    }

    fn record_held_request(&self, model: ModelId) {
        if let Some(is_held) = self.held_requests.get(&model) {
            is_held.store(true, Ordering::Relaxed);
        }
    }

    fn take_held_requests(&self, model: &ModelId) -> bool {
        let is_held = self.held_requests.get(model);
        is_held.is_some_and(|is_held| is_held.swap(false, Ordering::Relaxed))
    }

    pub(crate) fn is_enabled(&self) -> bool {
        self.options.config.mode != PlannerMode::Off
    }

    /// Returns the status of each model this node leads.
    pub(crate) fn model_statuses(&self) -> Vec<ModelScalingStatus> {
        self.status
            .borrow()
            .model_statuses(self.catalog_cache.mesh().node(), self.started_at.elapsed())
    }
}

#[derive(Debug)]
pub(crate) enum PlannerMsg {
    Tick,
    ScaleFinished(ModelId, Result<(), ScalerError>),
}

impl ractor::Message for PlannerMsg {}

pub(crate) struct Planner;

pub(crate) struct PlannerState {
    shared: Arc<PlannerShared>,
    models: BTreeMap<ModelId, ModelState>,
    status: PlannerStatus,
    /// Set while a tick is queued or running, so ticks never accumulate in the mailbox.
    tick_pending: Arc<AtomicBool>,
    /// Requests waiting for the scaler, at most one per model.
    scale_requests: VecDeque<ScaleRequest>,
    /// Whether the scaler is applying a request.
    is_scaling: bool,
    tasks: TaskOwner,
}

#[derive(Debug)]
struct ModelState {
    autoscaler: Autoscaler,
    tracker: DeltaTracker,
    /// The `can_scale` and `initial_replicas` that `autoscaler` was created with.
    abilities: (bool, ReplicaCounts),
    /// Keeps the model's [scoped metrics](Metric::SCOPED) exported. Set by the first evaluation.
    metrics: Option<metrics::Gauge>,
}

impl Actor for Planner {
    type Msg = PlannerMsg;
    type State = PlannerState;
    type Arguments = Arc<PlannerShared>;

    async fn pre_start(
        &self,
        myself: ActorRef<PlannerMsg>,
        shared: Arc<PlannerShared>,
    ) -> Result<PlannerState, ActorProcessingErr> {
        shared.status.send_replace(PlannerStatus::default());
        // Three tasks: the ticker, the running scale request, and the previous one as it exits.
        let tasks = TaskOwner::new(3, &myself);
        let tick_pending = Arc::<AtomicBool>::default();
        let ticker = run_ticker(shared.options.config.interval, tick_pending.clone(), myself);
        if !tasks.spawner().spawn(ticker) {
            return Err("failed to spawn the planner ticker".into());
        }
        Ok(PlannerState {
            shared,
            models: BTreeMap::new(),
            status: PlannerStatus::default(),
            tick_pending,
            scale_requests: VecDeque::new(),
            is_scaling: false,
            tasks,
        })
    }

    async fn handle(
        &self,
        myself: ActorRef<PlannerMsg>,
        message: PlannerMsg,
        state: &mut PlannerState,
    ) -> Result<(), ActorProcessingErr> {
        match message {
            PlannerMsg::Tick => {
                state.reconcile().await;
                state.tick_pending.store(false, Ordering::SeqCst);
            }
            PlannerMsg::ScaleFinished(model, result) => {
                state.is_scaling = false;
                state.record_result(&model, result);
            }
        }
        state.start_next_scale_request(&myself);
        state.shared.status.send_replace(state.status.clone());
        Ok(())
    }
}

async fn run_ticker(
    interval: Duration,
    tick_pending: Arc<AtomicBool>,
    planner: ActorRef<PlannerMsg>,
) {
    let mut ticks = tokio::time::interval(interval);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    loop {
        ticks.tick().await;
        if !tick_pending.swap(true, Ordering::SeqCst)
            && planner.send_message(PlannerMsg::Tick).is_err()
        {
            return;
        }
    }
}

impl PlannerState {
    fn now(&self) -> Duration {
        self.shared.started_at.elapsed()
    }

    /// Evaluates each model this node leads and applies the decisions.
    async fn reconcile(&mut self) {
        let catalog = self.shared.catalog_cache.catalog();
        self.update_leadership(&catalog);
        if self.models.is_empty() {
            return;
        }

        let mesh = self.shared.catalog_cache.mesh();
        let traffic = rpc::fetch_traffic(mesh, catalog.live_routers()).await;
        let now = self.now();
        let models: Vec<ModelId> = self.models.keys().cloned().collect();
        for model in models {
            let snapshot = rpc::build_snapshot(&self.shared, &catalog, &model, &traffic).await;
            let Some(ModelState {
                autoscaler,
                tracker,
                metrics,
                ..
            }) = self.models.get_mut(&model)
            else {
                continue;
            };
            let Some(observation) = tracker.update(snapshot, now) else {
                continue;
            };

            let evaluation = autoscaler.evaluate(&observation, now);
            let should_apply = autoscaler.should_apply(&evaluation.decision.action);
            let gauge = publish_metrics(&model, evaluation.desired, evaluation.load_ratio);
            *metrics = Some(gauge);
            self.record_decision(&model, &evaluation, should_apply);
            if should_apply {
                self.apply(&model, &evaluation, &observation).await;
            }
        }
    }

    /// Adds and removes model state to match the current rendezvous ranking.
    fn update_leadership(&mut self, catalog: &Catalog) {
        let local_node = self.shared.catalog_cache.mesh().node().clone();
        let now = self.now();
        let is_leader = |model: &ModelId| {
            let routers = catalog.live_routers().to_vec();
            rendezvous::rank_routers(model, 0, routers).first() == Some(&local_node)
        };

        let mut draining = rpc::draining_workers(&self.shared.catalog_cache.mesh().snapshot());
        draining.retain(|(_, worker)| worker.state != DrainState::External);
        let mut names: BTreeSet<&ModelId> =
            catalog.models.keys().map(|model| &model.name).collect();
        names.extend(catalog.paused.keys().map(|model| &model.name));
        names.extend(&self.shared.options.models);
        names.extend(draining.iter().map(|(model, _)| model));
        let owned: Vec<ModelId> = names
            .into_iter()
            .filter(|model| is_leader(model))
            .take(MAX_MODELS)
            .cloned()
            .collect();

        self.models.retain(|model, _| {
            let is_owned = owned.contains(model);
            if !is_owned {
                tracing::info!(%model, "released planner leadership");
                self.status.remove_model(model);
                drop(publish_metrics(model, ReplicaCounts::default(), 0.0));
            }
            is_owned
        });
        self.scale_requests
            .retain(|request| owned.contains(&request.model));

        for model in owned {
            let config = self.shared.options.model_config(&model);
            // What the scaler can do changes when the first node with a profile for the model joins.
            let abilities = (config.can_scale, config.initial_replicas);
            if self.models.get(&model).map(|state| state.abilities) != Some(abilities) {
                tracing::info!(%model, mode = %self.shared.options.config.mode, "acquired planner leadership");
                self.status.add_model(&model, config, now);
                let state = ModelState {
                    autoscaler: Autoscaler::new(config, now),
                    tracker: DeltaTracker::default(),
                    abilities,
                    metrics: None,
                };
                self.models.insert(model, state);
            }
        }

        // The count is far below 2^52, so the cast is exact.
        metrics::gauge!(Metric::PlannerLeaderModels.name()).set(self.models.len() as f64);
    }

    /// Updates the status, and logs and counts the decision if it is new.
    fn record_decision(&mut self, model: &ModelId, evaluation: &Evaluation, should_apply: bool) {
        let now = self.now();
        let is_new = self
            .status
            .record_evaluation(model, evaluation, should_apply, now);
        if is_new {
            let outcome = if should_apply { "started" } else { "advised" };
            let action: &'static str = (&evaluation.decision.action).into();
            metrics::counter!(Metric::PlannerDecisions.name(), "action" => action, "outcome" => outcome).increment(1);
            tracing::info!(%model, action = %evaluation.decision.action, reason = evaluation.decision.reason, outcome, "planner decision");
        }
    }

    async fn apply(&mut self, model: &ModelId, evaluation: &Evaluation, observation: &Observation) {
        let mesh = self.shared.catalog_cache.mesh();
        let result = match &evaluation.decision.action {
            ScalingAction::Hold => return,
            ScalingAction::Switch { worker, to, .. } => {
                let switched = rpc::set_role(mesh, worker, *to).await;
                switched.map(drop).map_err(Into::into)
            }
            ScalingAction::Drain { worker, .. } => self.shared.drain(model, worker).await,
            ScalingAction::Scale { desired, remove } => {
                // The launchers' scaler counts sleeping workers, and starts only the rest.
                let missing = (desired.total() as usize).saturating_sub(observation.workers.len());
                let catalog = self.shared.catalog_cache.catalog();
                let sleepers: Vec<_> = catalog.sleepers(model).take(missing).collect();
                let mut num_woken = 0;
                for (_, worker) in sleepers {
                    num_woken += usize::from(set_asleep(mesh, &worker.id, false).await.is_ok());
                }
                if missing > 0 && num_woken == missing {
                    return self.record_result(model, Ok(()));
                }

                let draining = observation.draining.iter();
                self.scale_requests.push_back(ScaleRequest {
                    model: model.clone(),
                    leader: mesh.node().clone(),
                    sequence: self.status.next_request_id(),
                    reason: evaluation.decision.reason.clone(),
                    desired: *desired,
                    workers: observation.workers.clone(),
                    draining: draining.map(|worker| worker.id.clone()).collect(),
                    remove: remove.clone(),
                });
                return;
            }
        };

        self.record_result(model, result);
    }

    fn record_result(&mut self, model: &ModelId, result: Result<(), ScalerError>) {
        let now = self.now();
        let Some(model_state) = self.models.get_mut(model) else {
            return;
        };
        match &result {
            Ok(()) => model_state.autoscaler.on_action_succeeded(now),
            Err(error) => {
                tracing::warn!(%model, %error, "failed to apply planner decision");
                model_state.autoscaler.on_action_failed(now);
            }
        }
        self.status.record_result(model, result);
    }

    /// Passes the next request to the scaler unless it is still applying one.
    fn start_next_scale_request(&mut self, myself: &ActorRef<PlannerMsg>) {
        if self.is_scaling {
            return;
        }
        let Some(scaler) = self.shared.options.scaler.clone() else {
            return;
        };
        let Some(request) = self.scale_requests.pop_front() else {
            return;
        };
        let model = request.model.clone();
        let planner = myself.clone();
        self.is_scaling = self.tasks.spawner().spawn(async move {
            let result = scaler.scale(&request).await;
            // Sending fails only if the planner has stopped.
            planner
                .send_message(PlannerMsg::ScaleFinished(request.model, result))
                .ok();
        });
        if !self.is_scaling {
            self.record_result(&model, Err("failed to spawn the scaling task".into()));
        }
    }
}

/// Returns a handle to one of the gauges.
fn publish_metrics(model: &ModelId, desired: ReplicaCounts, load_ratio: f64) -> metrics::Gauge {
    for role in [WorkerRole::Both, WorkerRole::Prefill, WorkerRole::Decode] {
        let labels = [("model", model.to_string()), ("role", role.to_string())];
        metrics::gauge!(Metric::PlannerDesiredReplicas.name(), &labels)
            .set(f64::from(desired.count(role)));
    }

    let gauge = metrics::gauge!(Metric::PlannerLoadRatio.name(), "model" => model.to_string());
    gauge.set(load_ratio);
    gauge
}
