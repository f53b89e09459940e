//! Follows one listed server: loads its model, and runs its workers while it is assigned to this node.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use starling_actors::supervision_tree::{DynamicWorker, DynamicWorkers};
use starling_actors::worker::config::{EngineOptions, WorkerConfig};
use starling_backend_remote::{RemoteModel, ServerUrl};
use starling_cluster::supervision::{SupervisorHandle, TaskSpawner};
use starling_cluster::transport::stream::RpcError;
use starling_engine::LoadedModel;
use starling_ids::{ModelId, WorkerId};
use starling_protocol::status::ServerState;
use tokio::sync::{Notify, watch};
use tokio::time::{sleep, timeout};

use super::ownership::Assignment;
use crate::config::Config;
use crate::node::model::shared_models::{ConnectError, ServerModel, SharedModels};

/// Between queries of a server that is down or has no workers.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// Between attempts to load a model, each of which counts toward the hub's rate limit.
const RELOAD_INTERVAL: Duration = Duration::from_secs(30);
/// How long new workers may take to serve before another node may try.
const START_TIMEOUT: Duration = Duration::from_secs(30);
/// How long a worker outlasts the start of its successor, so that all routers learn of that first.
const HANDOVER_OVERLAP: Duration = Duration::from_secs(1);
/// Keeps the reasons of all servers within the node's discovery record.
const MAX_REASON_CHARS: usize = 400;

/// What the tasks of all servers share.
pub(super) struct ServerContext {
    pub(super) config: Arc<Config>,
    pub(super) models: Arc<SharedModels>,
    pub(super) workers: DynamicWorkers,
    pub(super) supervisor: SupervisorHandle,
    /// A drain outlives its server's task, so that a server that returns need not wait for it.
    pub(super) drains: TaskSpawner,
    pub(super) has_reported: Notify,
}

/// The state that a server's task reports to the list.
#[derive(Debug, Clone)]
pub(super) struct Report {
    pub(super) state: ServerState,
    pub(super) attached: Option<Attached>,
    /// The server's model, in [`ServerState::Standby`].
    pub(super) standby_model: Option<ModelId>,
}

impl Report {
    fn standby(model: &ServerModel) -> Self {
        Self {
            standby_model: Some(model.remote.card().id.clone()),
            ..ServerState::Standby.into()
        }
    }
}

/// A server that has workers on this node.
#[derive(Debug, Clone)]
pub(super) struct Attached {
    pub(super) model: Arc<RemoteModel>,
    /// Indexed by data-parallel rank.
    pub(super) workers: Arc<[WorkerId]>,
}

impl From<ServerState> for Report {
    fn from(state: ServerState) -> Self {
        Self {
            state,
            attached: None,
            standby_model: None,
        }
    }
}

/// Why a server's workers drain.
#[derive(Debug, Clone, Copy, PartialEq, Eq, derive_more::Display)]
enum Ending {
    #[display("the server is no longer listed")]
    Removed,
    #[display("another node serves the server")]
    HandedOver,
    #[display("the server has another model or other settings")]
    Changed,
}

pub(super) struct ServerTask {
    pub(super) url: ServerUrl,
    pub(super) context: Arc<ServerContext>,
    /// Closes when the server leaves the list.
    pub(super) assignment: watch::Receiver<Assignment>,
    pub(super) reporter: watch::Sender<Report>,
}

impl ServerTask {
    /// Runs until the server leaves the list.
    pub(super) async fn run(self) {
        let mut previous = None;
        loop {
            let model = tokio::select! {
                biased;
                () = self.removed() => return,
                model = self.wait_for_assignment(previous.take()) => model,
            };

            // A cancelled start would leave an actor without an owner.
            let mut workers = Vec::new();
            let served = match self.start_workers(&model, &mut workers).await {
                Ok(()) => Ok(self.serve(&model, &workers).await),
                Err(error) => Err(error),
            };
            self.drain(workers);

            match served {
                Ok(ending) => {
                    tracing::info!(url = %self.url, reason = %ending, "draining the server's workers");
                    self.report(match ending {
                        Ending::Removed => return,
                        Ending::HandedOver => Report::standby(&model),
                        Ending::Changed => ServerState::Connecting.into(),
                    });
                }
                Err(error) => self.report_unusable(&error.message),
            }
            previous = Some(model);
            sleep(RETRY_INTERVAL).await;
        }
    }

    /// Returns once the server is assigned to this node, and has answered since. Until then, the
    /// last model that it had stays loaded, so that a takeover is quick.
    async fn wait_for_assignment(&self, mut _loaded: Option<ServerModel>) -> ServerModel {
        let mut assignment = self.assignment.clone();
        loop {
            match Box::pin(self.context.models.connect(&self.url)).await {
                Ok(model) if *assignment.borrow() == Assignment::Serve => return model,
                Ok(model) => {
                    self.report(Report::standby(&model));
                    _loaded = Some(model);
                    let is_assigned = |it: &Assignment| *it == Assignment::Serve;
                    assignment.wait_for(is_assigned).await.ok();
                }
                Err(error) => {
                    self.report_unusable(&error.to_string());
                    sleep(match error {
                        ConnectError::Query(_) => RETRY_INTERVAL,
                        ConnectError::Load(_) => RELOAD_INTERVAL,
                    })
                    .await;
                }
            }
        }
    }

    /// Adds one worker per rank to `workers`, which keeps the earlier ones if a start fails.
    async fn start_workers(
        &self,
        model: &ServerModel,
        workers: &mut Vec<DynamicWorker>,
    ) -> Result<(), RpcError> {
        let context = &self.context;
        context.workers.check_capacity(model.num_ranks().into())?;

        for rank in 0..model.num_ranks() {
            let config = WorkerConfig {
                model: Arc::new(model.remote.for_rank(rank)),
                engine: model.remote.options().kind.name().to_owned(),
                count: 1,
                role: context.config.worker_role,
            };
            let options = EngineOptions {
                engine_url: Some(self.url.to_string()),
                ..model.engine_options.clone()
            };
            let starting = context.workers.start(&context.supervisor, &config, options);
            workers.push(starting.await?);
        }
        Ok(())
    }

    async fn serve(&self, model: &ServerModel, workers: &[DynamicWorker]) -> Ending {
        tokio::select! {
            biased;
            () = self.removed() => Ending::Removed,
            () = self.handed_over() => Ending::HandedOver,
            () = self.report_health(model, workers) => Ending::Changed,
            () = self.context.models.wait_for_replacement(model) => Ending::Changed,
        }
    }

    /// Reports whether the workers reach the server. Returns once `model` no longer describes it.
    async fn report_health(&self, model: &ServerModel, workers: &[DynamicWorker]) {
        let attached = Attached {
            model: model.remote.clone(),
            workers: workers.iter().map(|worker| worker.id().clone()).collect(),
        };
        let report = |state| {
            let attached = Some(attached.clone());
            self.report(Report {
                attached,
                ..Report::from(state)
            });
        };

        report(ServerState::Starting);
        let all_up = join_all(workers.iter().map(DynamicWorker::wait_until_up));
        let mut is_up = timeout(START_TIMEOUT, all_up).await.is_ok();

        // The ranks share one API server, so the first worker's health is the server's.
        let first = &workers[0];
        loop {
            if is_up {
                report(ServerState::Serving);
                first.wait_until_down().await;
            }
            report(ServerState::Down);

            // The server that comes back may be another one.
            is_up = timeout(RETRY_INTERVAL, first.wait_until_up()).await.is_ok();
            if self.context.models.has_changed(model).await {
                return;
            }
        }
    }

    async fn handed_over(&self) {
        let mut assignment = self.assignment.clone();
        loop {
            let must_yield = |it: &Assignment| *it == Assignment::Yield;
            assignment.wait_for(must_yield).await.ok();
            sleep(HANDOVER_OVERLAP).await;
            if must_yield(&assignment.borrow()) {
                return;
            }
        }
    }

    async fn removed(&self) {
        let mut assignment = self.assignment.clone();
        while assignment.changed().await.is_ok() {}
    }

    fn drain(&self, workers: Vec<DynamicWorker>) {
        let limit = self.context.config.drain_timeout;
        for worker in workers {
            // The set can hold all workers of a node, and closes only when they all stop.
            self.context.drains.spawn(async move {
                if timeout(limit, worker.drain()).await.is_err() {
                    tracing::warn!(worker = %worker.id(), "drain timed out with sequences still running");
                }
                worker.stop().await;
            });
        }
    }

    fn report_unusable(&self, reason: &str) {
        // The reason may quote the server.
        let printable = reason.chars().filter(|symbol| !symbol.is_control());
        let reason = String::from_iter(printable.take(MAX_REASON_CHARS));

        let state = ServerState::Unusable(reason.clone());
        if self.reporter.borrow().state != state {
            tracing::warn!(url = %self.url, reason, "cannot use the server; retrying");
            self.report(state.into());
        }
    }

    fn report(&self, report: Report) {
        self.reporter.send_replace(report);
        self.context.has_reported.notify_one();
    }
}
