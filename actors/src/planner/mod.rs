//! Autoscaling planner actor: evaluates the [`policy`] once per interval and applies its decisions.
//!
//! Each router node can run a planner, but only one leads a given model: the node ranked first by
//! rendezvous hashing. The leader makes one change at a time, through worker RPCs or the
//! [`scaling_hook`] (an operator-supplied executable), and always drains a worker before removing
//! it. The actor has its own supervisor so that a crash loop cannot stop the router.
//!
//! After a restart or failover, the planner starts with a cooldown and no history. Workers already
//! drained for removal stay drained and are not passed to the hook again.

pub mod policy;
mod rpc;
pub mod scaling_hook;
pub mod status;
#[cfg(test)]
mod tests;

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use policy::{
    Autoscaler, AutoscalerConfig, DeltaTracker, Evaluation, Observation, PlannerMode,
    ReplicaCounts, ScalingAction,
};
use ractor::{Actor, ActorProcessingErr, ActorRef};
use scaling_hook::{ScaleRequest, ScalingHook};
use starling_cluster::supervision::TaskOwner;
use starling_ids::{ModelId, NodeId};
use starling_metrics::Metric;
use starling_protocol::disagg::WorkerRole;
use starling_router::catalog::Catalog;
use starling_router::sharding::rendezvous;
use status::{ModelScalingStatus, PlannerStatus};
use tokio::time::MissedTickBehavior;

use crate::catalog::cache::CatalogCache;
use crate::router::ShardHandle;

/// Maximum models led by one node, selected in name order.
const MAX_MODELS: usize = 256;

/// Planner settings of a node.
#[derive(Debug, Clone, Default)]
pub struct PlannerOptions {
    /// Latency targets and replica limits. `can_scale` is overridden by the presence of `hook`.
    pub config: AutoscalerConfig,
    /// Executable that starts and stops workers, if configured.
    pub hook: Option<ScalingHook>,
}

/// State that survives actor restarts.
pub(crate) struct PlannerShared {
    catalog_cache: Arc<CatalogCache>,
    shard: Arc<ShardHandle>,
    config: AutoscalerConfig,
    hook: Option<ScalingHook>,
    started_at: Instant,
    status: Mutex<PlannerStatus>,
}

impl PlannerShared {
    /// Creates the shared state and registers the planner's RPC handlers.
    pub(crate) fn new(
        catalog_cache: &Arc<CatalogCache>,
        shard: &Arc<ShardHandle>,
        options: PlannerOptions,
    ) -> Arc<Self> {
        let PlannerOptions { config, hook } = options;
        let config = AutoscalerConfig {
            can_scale: hook.is_some(),
            ..config
        };
        let shared = Arc::new(Self {
            catalog_cache: catalog_cache.clone(),
            shard: shard.clone(),
            config,
            hook,
            started_at: Instant::now(),
            status: Mutex::default(),
        });
        rpc::serve(&shared);
        shared
    }

    pub(crate) fn is_enabled(&self) -> bool {
        self.config.mode != PlannerMode::Off
    }

    /// Returns the status of each model this node leads.
    pub(crate) fn model_statuses(&self) -> Vec<ModelScalingStatus> {
        self.status.lock().model_statuses(
            self.catalog_cache.mesh().node(),
            &self.config,
            self.started_at.elapsed(),
        )
    }
}

#[derive(Debug)]
pub(crate) enum PlannerMsg {
    Tick,
    HookFinished(ModelId, Result<(), String>),
}

impl ractor::Message for PlannerMsg {}

pub(crate) struct Planner;

pub(crate) struct PlannerState {
    shared: Arc<PlannerShared>,
    models: BTreeMap<ModelId, ModelState>,
    /// Set while a tick is queued or running, so ticks never accumulate in the mailbox.
    tick_pending: Arc<AtomicBool>,
    /// Pending scaling hook invocations, at most one per model. The hook runs for the front entry.
    scale_requests: VecDeque<(ModelId, ScaleRequest)>,
    tasks: TaskOwner,
}

#[derive(Debug)]
struct ModelState {
    autoscaler: Autoscaler,
    tracker: DeltaTracker,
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
        *shared.status.lock() = PlannerStatus::default();
        let tasks = TaskOwner::new(2, &myself);
        let tick_pending = Arc::<AtomicBool>::default();
        let ticker = run_ticker(shared.config.interval, tick_pending.clone(), myself);
        if !tasks.spawner().spawn(ticker) {
            return Err("failed to spawn the planner ticker".into());
        }
        Ok(PlannerState {
            shared,
            models: BTreeMap::new(),
            tick_pending,
            scale_requests: VecDeque::new(),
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
                state.run_hook(&myself, false);
            }
            PlannerMsg::HookFinished(model, result) => {
                state.on_hook_finished(&model, result);
                state.run_hook(&myself, true);
            }
        }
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
        let routers = live_routers(&catalog);
        self.update_leadership(&catalog, &routers);
        if self.models.is_empty() {
            return;
        }
        let traffic = rpc::fetch_traffic(self.shared.catalog_cache.mesh(), &routers).await;
        let now = self.now();
        let models: Vec<ModelId> = self.models.keys().cloned().collect();
        for model in models {
            let Some(snapshot) = rpc::build_snapshot(&self.shared, &catalog, &model, &traffic)
            else {
                continue;
            };
            let Some(ModelState {
                autoscaler,
                tracker,
            }) = self.models.get_mut(&model)
            else {
                continue;
            };
            if let Some(worker) = autoscaler.draining_worker().cloned()
                && rpc::is_drained(self.shared.catalog_cache.mesh(), &worker).await
            {
                autoscaler.on_worker_drained(&worker);
            }
            let Some(observation) = tracker.update(snapshot, now) else {
                continue;
            };
            let evaluation = autoscaler.evaluate(&observation, now);
            let should_apply = autoscaler.should_apply(&evaluation.decision.action);
            publish_metrics(&model, evaluation.desired, evaluation.load_ratio);
            self.record_decision(&model, &evaluation, should_apply);
            if should_apply {
                self.apply(&model, &evaluation, &observation).await;
            }
        }
    }

    /// Adds and removes model state to match the current rendezvous ranking.
    fn update_leadership(&mut self, catalog: &Catalog, routers: &[NodeId]) {
        let local_node = self.shared.catalog_cache.mesh().node().clone();
        let now = self.now();
        let is_leader = |model: &ModelId| {
            rendezvous::rank_routers(model, 0, routers.to_vec()).first() == Some(&local_node)
        };
        let names: BTreeSet<&ModelId> = catalog.models.keys().map(|model| &model.name).collect();
        let owned: Vec<ModelId> = names
            .into_iter()
            .filter(|model| is_leader(model))
            .take(MAX_MODELS)
            .cloned()
            .collect();
        let mut status = self.shared.status.lock();
        self.models.retain(|model, _| {
            let is_owned = owned.contains(model);
            if !is_owned {
                tracing::info!(%model, "released planner leadership");
                status.remove_model(model);
                publish_metrics(model, ReplicaCounts::default(), 0.0);
            }
            is_owned
        });
        self.scale_requests
            .retain(|(model, _)| owned.contains(model));
        for model in owned {
            if !self.models.contains_key(&model) {
                tracing::info!(%model, mode = %self.shared.config.mode, "acquired planner leadership");
                status.add_model(&model, now);
                let state = ModelState {
                    autoscaler: Autoscaler::new(self.shared.config, now),
                    tracker: DeltaTracker::default(),
                };
                self.models.insert(model, state);
            }
        }
        // The count is far below 2^52, so the cast is exact.
        metrics::gauge!(Metric::PlannerLeaderModels.name()).set(self.models.len() as f64);
    }

    /// Updates the status, and logs and counts the decision if it is new.
    fn record_decision(&self, model: &ModelId, evaluation: &Evaluation, should_apply: bool) {
        let is_new = self.shared.status.lock().record_evaluation(
            model,
            evaluation,
            should_apply,
            self.now(),
        );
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
            ScalingAction::Switch { worker, to, .. } => rpc::set_role(mesh, worker, *to).await,
            ScalingAction::Drain { worker, .. } => rpc::drain(mesh, worker).await.map(|_| ()),
            ScalingAction::Scale { .. } => {
                let id = self.shared.status.lock().next_request_id();
                let request =
                    ScaleRequest::new(model, mesh.node(), &evaluation.decision, observation, id);
                self.scale_requests.push_back((model.clone(), request));
                return;
            }
        };
        self.record_result(model, result);
    }

    fn record_result(&mut self, model: &ModelId, result: Result<(), String>) {
        let now = self.now();
        let Some(model_state) = self.models.get_mut(model) else {
            return;
        };
        match &result {
            Ok(()) => model_state.autoscaler.on_action_succeeded(now),
            Err(error) => {
                tracing::warn!(%model, error, "failed to apply planner decision");
                model_state.autoscaler.on_action_failed(now);
            }
        }
        self.shared.status.lock().record_result(model, result);
    }

    /// Starts the hook for the next request unless a hook is still running.
    fn run_hook(&mut self, myself: &ActorRef<PlannerMsg>, previous_finished: bool) {
        let Some(hook) = self.shared.hook.clone() else {
            return;
        };
        let Some((model, request)) = self.scale_requests.front_mut() else {
            return;
        };
        if request.is_running && !previous_finished {
            return;
        }
        request.is_running = true;
        let model = model.clone();
        let payload = request.to_json();
        let planner = myself.clone();
        let task = async move {
            let result = hook.run(payload).await;
            let outcome = if result.is_ok() { "ok" } else { "failed" };
            metrics::counter!(Metric::PlannerHookRuns.name(), "outcome" => outcome).increment(1);
            planner
                .send_message(PlannerMsg::HookFinished(model, result))
                .ok();
        };
        if !self.tasks.spawner().spawn(task)
            && let Some((model, _)) = self.scale_requests.pop_front()
        {
            let error = "failed to start scaling hook: the previous invocation is still running";
            self.record_result(&model, Err(error.to_owned()));
        }
    }

    fn on_hook_finished(&mut self, model: &ModelId, result: Result<(), String>) {
        self.scale_requests
            .retain(|(queued_model, request)| queued_model != model || !request.is_running);
        self.record_result(model, result);
    }
}

/// Returns the leader candidates: healthy routers or, if there are none, those suspected to have
/// failed.
fn live_routers(catalog: &Catalog) -> Vec<NodeId> {
    if catalog.routers.is_empty() {
        catalog.suspect_routers.clone()
    } else {
        catalog.routers.clone()
    }
}

fn publish_metrics(model: &ModelId, desired: ReplicaCounts, load_ratio: f64) {
    for role in [WorkerRole::Both, WorkerRole::Prefill, WorkerRole::Decode] {
        let labels = [("model", model.to_string()), ("role", role.to_string())];
        metrics::gauge!(Metric::PlannerDesiredReplicas.name(), &labels)
            .set(f64::from(desired.count(role)));
    }
    metrics::gauge!(Metric::PlannerLoadRatio.name(), "model" => model.to_string()).set(load_ratio);
}
