//! The supervised actor that runs and drains a node's HTTP server.
//!
//! A restart closes all connections and binds the same address again. The mailbox carries only
//! the request to drain; the gateway's own limits bound requests and connections.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use ractor::{Actor, ActorProcessingErr, ActorRef, RpcReplyPort};
use starling_cluster::supervision::{
    FailureSignal, Handle, Restart, SupervisorError, SupervisorHandle, child,
};
use starling_gateway::ResponseStorage;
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

/// Asks the server to drain after `delay`, and to reply when the drain completes or times out.
#[derive(Debug)]
struct Drain {
    delay: Duration,
    reply: RpcReplyPort<DrainReport>,
}

impl ractor::Message for Drain {}

/// A running HTTP server.
#[derive(Debug, Clone)]
pub(crate) struct HttpServer {
    handle: Handle<Drain>,
    address: SocketAddr,
    drain_timeout: Duration,
    has_api_keys: bool,
}

impl HttpServer {
    /// Spawns the actor under `supervisor`, and returns once it listens.
    pub(crate) async fn start(
        supervisor: &SupervisorHandle,
        settings: HttpSettings,
    ) -> Result<Self, SupervisorError> {
        let drain_timeout = settings.config.drain_timeout;
        let has_api_keys = settings.keys_file.is_some();
        let address = Arc::new(OnceLock::new());
        let actor = HttpActor {
            address: address.clone(),
        };

        let handle = Handle::new();
        let factory = move || (actor.clone(), settings.clone());
        let spec = child("http", "http-server", Restart::Permanent, &handle, factory);
        supervisor.add(spec).await?;

        Ok(Self {
            handle,
            address: *address
                .get()
                .expect("a started actor has bound its address"),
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
        let message = |reply| Drain { delay, reply };
        match self.handle.call(message, timeout).await {
            Ok(DrainReport { aborted: 0 }) => tracing::info!("gateway drained"),
            Ok(DrainReport { aborted }) => {
                tracing::warn!(aborted, "drain timed out with requests in flight")
            }
            Err(error) => tracing::warn!(%error, "failed to drain HTTP server"),
        }
    }
}

#[derive(Clone)]
struct HttpActor {
    /// Set by the first start. Restarts bind it again, even if the configured port is 0.
    address: Arc<OnceLock<SocketAddr>>,
}

struct HttpActorState {
    /// Hands the request to the server task. `None` once the drain has begun.
    stop: Option<oneshot::Sender<Drain>>,
    /// Aborts the server task on drop, however the actor exits.
    _server_task: JoinSet<()>,
}

impl Actor for HttpActor {
    type Msg = Drain;
    type State = HttpActorState;
    type Arguments = HttpSettings;

    async fn pre_start(
        &self,
        myself: ActorRef<Drain>,
        mut settings: HttpSettings,
    ) -> Result<HttpActorState, ActorProcessingErr> {
        if let Some(address) = self.address.get() {
            settings.config.http = *address;
        }
        let gateway = settings.bind().await?;
        self.address.get_or_init(|| gateway.local_addr());
        let mesh = starling_cluster::mesh::Mesh::clone(&settings.mesh);
        let reload_keys = api_keys_file::watch(settings.keys_file, settings.config.api_keys, mesh)?;

        let (stop, stopped) = oneshot::channel();
        let mut server_task = JoinSet::new();
        server_task.spawn(FailureSignal::new(&myself).monitor(reload_keys));
        server_task.spawn(FailureSignal::new(&myself).monitor(serve(gateway, stopped)));

        Ok(HttpActorState {
            stop: Some(stop),
            _server_task: server_task,
        })
    }

    async fn handle(
        &self,
        _myself: ActorRef<Drain>,
        drain: Drain,
        state: &mut HttpActorState,
    ) -> Result<(), ActorProcessingErr> {
        if let Some(stop) = state.stop.take() {
            stop.send(drain).ok();
        }
        Ok(())
    }
}

async fn serve(gateway: Gateway, stopped: oneshot::Receiver<Drain>) {
    let mut requester = None;
    let shutdown = async {
        // The sender is dropped only with the actor's state, which also aborts this task.
        let Ok(Drain { delay, reply }) = stopped.await else {
            return Duration::ZERO;
        };
        requester = Some(reply);
        delay
    };

    let report = Box::pin(gateway.serve(shutdown)).await;
    if let Some(reply) = requester {
        reply.send(report).ok();
    }
}
