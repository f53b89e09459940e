//! The supervised actor that runs and drains a node's HTTP server.
//!
//! A restart closes all connections and binds the same address again. The mailbox carries only
//! shutdown messages; the gateway's own limits bound requests and connections.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use ractor::{Actor, ActorProcessingErr, ActorRef, RpcReplyPort};
use starling_cluster::supervision::{
    FailureSignal, Handle, Restart, SupervisorError, SupervisorHandle, child,
};
use starling_gateway::responses::ResponseStorage;
use starling_gateway::{
    Backend, DrainReport, Gateway, GatewayConfig, GatewayError, MetricsRenderer,
};
use starling_sdk::Mesh;
use tokio::sync::oneshot;
use tokio::task::JoinSet;

use super::{api_keys_file, model_calls};

#[derive(Clone)]
pub(crate) struct HttpSettings {
    pub(crate) config: GatewayConfig,
    /// The file from which the gateway's API keys are reloaded.
    pub(crate) keys_file: Option<PathBuf>,
    pub(crate) backend: Arc<dyn Backend>,
    pub(crate) render_metrics: MetricsRenderer,
    /// `None` on a node that serves only health and metrics.
    pub(crate) response_storage: Option<ResponseStorage>,
    pub(crate) mesh: Mesh,
}

impl HttpSettings {
    async fn bind(&self) -> Result<Gateway, GatewayError> {
        let config = self.config.clone();
        let backend = self.backend.clone();
        let render_metrics = self.render_metrics.clone();
        if let Some(storage) = &self.response_storage {
            let gateway = Gateway::bind(config, backend, render_metrics).await?;
            let gateway = gateway.with_response_storage(storage.clone());
            model_calls::serve(&self.mesh, gateway.in_process_client());
            Ok(gateway)
        } else {
            Gateway::bind_admin(config, backend, render_metrics).await
        }
    }
}

#[derive(Debug)]
pub(crate) enum HttpMsg {
    /// Drains with this delay, and replies when the drain completes or times out.
    Drain(Duration, RpcReplyPort<DrainReport>),
    /// The server task has finished.
    Stopped(DrainReport),
}

impl ractor::Message for HttpMsg {}

/// A running HTTP server.
#[derive(Debug, Clone)]
pub(crate) struct HttpServer {
    handle: Handle<HttpMsg>,
    address: SocketAddr,
    drain_timeout: Duration,
    has_api_keys: bool,
}

impl HttpServer {
    /// Binds the listener and spawns the actor under `supervisor`.
    pub(crate) async fn start(
        supervisor: &SupervisorHandle,
        mut settings: HttpSettings,
    ) -> Result<Self, HttpError> {
        let gateway = settings.bind().await?;
        let address = gateway.local_addr();
        // Replace a configured port 0 with the bound port, so that a restarted actor listens on the
        // same address.
        settings.config.http = address;
        let drain_timeout = settings.config.drain_timeout;
        let has_api_keys = settings.keys_file.is_some();
        let actor = HttpActor {
            prebound: Arc::new(Mutex::new(Some(gateway))),
        };
        let handle = Handle::new();
        let factory = move || (actor.clone(), settings.clone());
        let spec = child("http", "http-server", Restart::Permanent, &handle, factory);
        supervisor.add(spec).await?;
        Ok(Self {
            handle,
            address,
            drain_timeout,
            has_api_keys,
        })
    }

    pub(crate) fn has_api_keys(&self) -> bool {
        self.has_api_keys
    }

    pub(crate) fn address(&self) -> SocketAddr {
        self.address
    }

    /// Closes the listener after `delay`, and waits up to the drain timeout for open requests.
    pub(crate) async fn drain(&self, delay: Duration) {
        // The server enforces `drain_timeout` itself. Wait slightly longer so that it can close its
        // connections and reply.
        let timeout = self.drain_timeout + Duration::from_secs(5);
        let message = |reply| HttpMsg::Drain(delay, reply);
        match self.handle.call(message, timeout).await {
            Ok(DrainReport { aborted: 0 }) => tracing::info!("gateway drained"),
            Ok(DrainReport { aborted }) => {
                tracing::warn!(aborted, "drain timed out with requests in flight")
            }
            Err(error) => tracing::warn!(%error, "failed to drain HTTP server"),
        }
    }
}

/// An error from starting the HTTP server.
#[derive(Debug, thiserror::Error)]
pub enum HttpError {
    /// The listener or its configuration is unusable.
    #[error(transparent)]
    Gateway(#[from] GatewayError),
    /// The server's actor failed to start.
    #[error(transparent)]
    Supervise(#[from] SupervisorError),
}

#[derive(Clone)]
struct HttpActor {
    /// The server for the actor's first start, bound in advance so that a bind error fails node
    /// startup. Restarts find `None` and bind again.
    prebound: Arc<Mutex<Option<Gateway>>>,
}

struct HttpActorState {
    /// Takes the drain delay. `None` once the drain has begun.
    stop: Option<oneshot::Sender<Duration>>,
    drain_waiters: Vec<RpcReplyPort<DrainReport>>,
    drain_report: Option<DrainReport>,
    /// Aborts the server task on drop, however the actor exits.
    _server_task: JoinSet<()>,
}

impl Actor for HttpActor {
    type Msg = HttpMsg;
    type State = HttpActorState;
    type Arguments = HttpSettings;

    async fn pre_start(
        &self,
        myself: ActorRef<HttpMsg>,
        settings: HttpSettings,
    ) -> Result<HttpActorState, ActorProcessingErr> {
        let prebound = self.prebound.lock().take();
        let gateway = match prebound {
            Some(gateway) => gateway,
            None => settings.bind().await?,
        };
        let reload_keys = api_keys_file::watch(settings.keys_file, settings.config.api_keys)?;

        let (stop, stopped) = oneshot::channel();
        let mut server_task = JoinSet::new();
        server_task.spawn(FailureSignal::new(&myself).monitor(reload_keys));
        server_task.spawn(FailureSignal::new(&myself).monitor(async move {
            // `stop` is dropped only with the actor's state, which also aborts this task.
            let shutdown = async move { stopped.await.unwrap_or_default() };
            let report = Box::pin(gateway.serve(shutdown)).await;
            if myself.send_message(HttpMsg::Stopped(report)).is_err() {
                tracing::debug!("HTTP server stopped after its actor exited");
            }
        }));

        Ok(HttpActorState {
            stop: Some(stop),
            drain_waiters: Vec::new(),
            drain_report: None,
            _server_task: server_task,
        })
    }

    async fn handle(
        &self,
        _myself: ActorRef<HttpMsg>,
        message: HttpMsg,
        state: &mut HttpActorState,
    ) -> Result<(), ActorProcessingErr> {
        match (message, state.drain_report) {
            (HttpMsg::Drain(delay, reply), None) => {
                state.drain_waiters.push(reply);
                if let Some(stop) = state.stop.take() {
                    stop.send(delay).ok();
                }
            }
            (HttpMsg::Drain(_, reply), Some(report)) => send_report(reply, report),
            (HttpMsg::Stopped(_), _) if state.stop.is_some() => {
                return Err("HTTP server stopped unexpectedly".into());
            }
            (HttpMsg::Stopped(report), _) => {
                state.drain_report = Some(report);
                for reply in state.drain_waiters.drain(..) {
                    send_report(reply, report);
                }
            }
        }
        Ok(())
    }
}

fn send_report(reply: RpcReplyPort<DrainReport>, report: DrainReport) {
    if reply.send(report).is_err() {
        tracing::debug!("drain report receiver was dropped");
    }
}
