//! Node startup and graceful shutdown.
//!
//! Startup installs the metrics recorder, locks the data directory, loads the cluster key, joins the
//! cluster, loads the model, starts the actors and the HTTP server, and writes `node.json` so that
//! the CLI can find the node. Shutdown runs in reverse and drains for at most `--drain-timeout-secs`.
//! Joining comes before loading so that the cluster can list a node whose engine is starting, and
//! engine groups can form by gossip. Nothing serves until the node has [joined](join).
//!
//! A failed step releases what earlier steps acquired. Peers send requests as soon as the actors
//! run, so from then on a failure or a signal drains the node like any shutdown.

pub mod data_dir;
pub(crate) mod gateway;
mod join;
pub(crate) mod model;
pub(crate) mod process;
pub(crate) mod servers;
mod startup_server;
pub mod startup_summary;
pub(crate) mod telemetry;

use std::io::ErrorKind;
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use data_dir::{DataDir, DataDirError, NodeFile};
use futures::future::{OptionFuture, try_join};
use gateway::api_keys_file::ApiKeysError;
use gateway::backend::ClusterBackend;
use gateway::http_server::{HttpServer, HttpSettings};
use gateway::readiness::ReadinessProbe;
use gateway::response_table::OpenTable;
use gateway::{api_keys_file, batches, cluster_auth, records, response_table};
use join::Join;
pub use join::KeyRejected;
pub use model::engine_discovery::EngineSetupError;
pub use model::load_progress;
pub use model::loader::ModelError;
pub use process::shutdown_signals;
use process::shutdown_signals::{ShutdownSignal, ShutdownSignals};
use process::{open_file_limit, systemd};
use servers::ServerList;
use starling_actors::node_status::update_node_status;
use starling_actors::planner::PlannerOptions;
pub use starling_actors::planner::kubernetes::KubernetesError;
#[cfg(feature = "kubernetes")]
pub use starling_actors::planner::kubernetes::{DisownError, disown_replicas};
use starling_actors::planner::launcher::{Launcher, ParentNode, ProfileScaler};
use starling_actors::supervision_tree;
use starling_actors::supervision_tree::NodeOptions;
use starling_actors::worker::adapters::files::AdapterCache;
use starling_actors::worker::config::WorkerConfig;
use starling_actors::worker::context::WorkerContext;
use starling_actors::worker::shared_devices::DeviceLock;
use starling_backend_python::PythonOptions;
use starling_batches::Batches;
use starling_cluster::config::{ClusterConfig, LinkTimeouts};
use starling_cluster::discovery::{Instance, InstanceKind, Lifecycle};
use starling_cluster::membership;
use starling_cluster::membership::Seeds;
use starling_cluster::mesh::{ClusterError, FatalError};
use starling_cluster::security::{KeyFileError, KeyRing};
use starling_cluster::supervision::{RestartPolicy, SupervisorError, supervised_task};
use starling_engine::LoadedModel;
use starling_gateway::chat::render::chat_template::ChatTemplate;
use starling_gateway::{GatewayConfig, GatewayError, Limits};
use starling_hub::Hub;
use starling_kv::offload::{DiskOptions, OffloadOptions, create_private_dir};
use starling_kv_transport::TransportPreference;
use starling_records::actor::Records;
use starling_response_store::ResponseStore;
use starling_sdk::{Mesh, ModelCall, SpawnError, StateStore, StoreError};
use startup_server::StartupServer;
use startup_summary::{ExampleRequest, StartupSummary, display_absolute, worker_flags};
use telemetry::prometheus::MetricsHandle;
pub use telemetry::{logging, prometheus};
use thiserror::Error;
use tokio::sync::watch;

use crate::admin;
use crate::config::{Config, MemoryBudget};
use starling_managed_engine::group::EngineGroup;

/// An error during node startup.
#[derive(Debug, Error)]
pub enum StartError {
    /// The API keys file is unreadable or invalid.
    #[error(transparent)]
    ApiKeys(#[from] ApiKeysError),
    /// The global metrics recorder could not be installed.
    #[error("metrics: {0}")]
    Metrics(&'static metrics_exporter_prometheus::BuildError),
    /// The data directory is unusable.
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    /// The cluster key could not be loaded or generated.
    #[error(transparent)]
    Key(#[from] KeyFileError),
    /// The model or its engine is unusable.
    #[error(transparent)]
    Model(#[from] ModelError),
    /// The node failed to join the cluster.
    #[error(transparent)]
    Cluster(#[from] ClusterError),
    /// A seed belongs to a cluster with another key.
    #[error(transparent)]
    Rejected(#[from] KeyRejected),
    /// The actor tree failed to start.
    #[error(transparent)]
    ActorTree(#[from] supervision_tree::NodeError),
    /// A supervised actor failed to start.
    #[error(transparent)]
    Actor(#[from] SupervisorError),
    /// The response store or the launcher failed to start.
    #[error(transparent)]
    Service(#[from] SpawnError),
    /// The stored responses could not be loaded.
    #[error(transparent)]
    Responses(#[from] response_table::OpenError),
    /// The store of durable actors is unusable.
    #[error("actor-store: {0}")]
    ActorStore(#[from] StoreError),
    /// The directory for offloading KV blocks to disk could not be created.
    #[error("kv-disk-dir: {0}: {1}")]
    Disk(PathBuf, std::io::Error),
    /// The engine did not get its shared devices.
    #[error("shared-devices: {0}")]
    SharedDevices(std::io::Error),
    /// The socket for Python workers could not be opened.
    #[error("python-socket: {0}")]
    PythonSocket(std::io::Error),
    /// The planner cannot use Kubernetes.
    #[error(transparent)]
    Kubernetes(#[from] KubernetesError),
    /// The HTTP server failed to start.
    #[error("HTTP: {0}")]
    Http(#[from] GatewayError),
    /// A fatal error occurred before the node was ready.
    #[error("node failed during startup: {0}")]
    Aborted(FatalError),
    /// The engine came back with another model before the node was ready.
    #[error("engine: {0}")]
    EngineReplaced(String),
    /// A signal or a failed engine ended the startup.
    #[error("startup was cancelled")]
    Cancelled,
    /// The node lost its persisted boot counter (its incarnation), so peers remember a higher value
    /// and treat this process as outdated. The counter has now been raised, so a restart recovers.
    #[error("{0}; the boot counter has been advanced, restart the node")]
    StaleIncarnation(FatalError),
}

/// The reason a node stopped.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ExitReason {
    /// A signal triggered a drain, which completed or timed out.
    Graceful,
    /// A second signal interrupted the drain.
    Forced,
    /// A fatal error occurred, such as too many actor restarts or a name conflict.
    Fatal,
    /// The node lost its persisted boot counter, so peers treat this process as outdated. The
    /// counter has now been raised, so a restart recovers.
    StaleIncarnation,
}

/// A running node.
#[derive(Debug)]
pub struct Node {
    summary: StartupSummary,
    data_dir: DataDir,
    mesh: Mesh,
    services: Services,
    group: Option<EngineGroup>,
    metrics: MetricsHandle,
    traffic: admin::TrafficRecorder,
    /// Why the workers cannot serve the engine that now runs at their address.
    engine_change: watch::Sender<Option<String>>,
    _api_key_watch: tokio::task::JoinSet<()>,
    _device_lock: Option<Arc<DeviceLock>>,
    drain_timeout: Duration,
    drain_delay: Duration,
}

/// What runs on a node once it has joined the cluster. During startup, what runs so far.
#[derive(Debug)]
struct Services {
    actors: supervision_tree::Node,
    servers: Option<ServerList>,
    http: Option<HttpServer>,
    actor_store: Option<StateStore>,
    batches: Option<Batches>,
    records: Option<Records>,
    responses: Option<ResponseStore>,
    response_table: Option<OpenTable>,
    launcher: Option<Launcher>,
    readiness: Arc<ReadinessProbe>,
}

/// The server that answers during startup, and the settings of the one that replaces it.
struct HttpStartup {
    server: StartupServer,
    gateway: Option<GatewayConfig>,
}

/// How a node stops its [`Services`].
struct Drain<'a> {
    is_gateway: bool,
    /// How long the HTTP server stays open after `/ready` fails, for load balancers to notice.
    delay: Duration,
    timeout: Duration,
    group: Option<&'a EngineGroup>,
}

impl Node {
    /// Starts the configured roles and waits until the node is ready: it has joined its seeds or is
    /// the first of its cluster, and its workers serve.
    pub async fn start(config: Config) -> Result<Self, StartError> {
        Box::pin(Self::start_with_group(
            config,
            None,
            |_| {},
            std::future::pending(),
        ))
        .await
    }

    /// Like [`Self::start`], for a node that may run one rank of an engine. Calls `on_workers`
    /// once the workers have started, which is before they are ready. If `cancel` completes
    /// first, the node drains, leaves the cluster and fails with [`StartError::Cancelled`].
    pub(crate) async fn start_with_group(
        mut config: Config,
        group: Option<EngineGroup>,
        on_workers: impl FnOnce(&[Arc<WorkerContext>]),
        cancel: impl Future<Output = ()>,
    ) -> Result<Self, StartError> {
        let mut cancel = std::pin::pin!(cancel);
        let metrics = prometheus::install().map_err(StartError::Metrics)?;
        open_file_limit::raise();

        let data_dir = DataDir::acquire(&config)?;
        let keys = load_keys(&data_dir)?;
        let join = Join::new(&config, keys.clone());

        // Built once, because the API keys file may be a pipe.
        let gateway = config
            .http
            .map(|http| gateway_config(&config, http))
            .transpose()?;

        let starting = StartupServer::start(gateway.clone(), metrics.clone(), group.clone());
        let startup_server = Box::pin(starting).await?;

        // Before the node joins, so that no peer waits for its responses while they load.
        let mut response_table = None;
        if config.roles.gateway && gateway.is_some() {
            let limits = config.gateway_limits(MemoryBudget::detect());
            let opening = Box::pin(response_table::open(&data_dir.dir, &limits));
            response_table = timed_step("responses", opening).await?;
        }

        let mesh = tokio::select! {
            mesh = timed_step("mesh", Box::pin(start_mesh(&config, &data_dir, keys))) => mesh?,
            () = &mut cancel => return Err(StartError::Cancelled),
        };
        let api_key_watch = cluster_auth::publish_api_key_use(&mesh, &config);
        let traffic = admin::TrafficRecorder::serve(&mesh).await?;
        admin::serve(&mesh, config.enable_debug_commands).await?;

        // A new channel, because an earlier start in this process may have used the configuration.
        let engine_change = watch::Sender::default();
        if let Some(server) = &mut config.remote_engine {
            server.replaced = engine_change.clone();
        }

        let mut first_model = None;
        let mut device_lock = None;
        // Outlives `starting`, so that what has started is drained however startup ends.
        let mut services = None;
        let starting = async {
            // A managed engine has a lock for each of its runs.
            if let (Some(devices), None) = (&config.shared_devices, &config.remote_engine) {
                let lock = devices.acquire(config.engine_start_timeout).await;
                device_lock = Some(lock.map_err(StartError::SharedDevices)?);
            }

            let joining = async {
                startup_server.set_joining(true);
                join.wait(&mesh).await?;
                startup_server.set_joining(false);
                Ok::<_, StartError>(())
            };
            let loading = load_model(group.as_ref(), &mesh, &mut config, &data_dir);
            let loading = timed_step("model", Box::pin(loading));
            let ((), model) = tokio::select! {
                both = try_join(Box::pin(joining), loading) => both?,
                fatal_error = mesh.failed() => return Err(aborted(fatal_error)),
            };
            first_model.clone_from(&model);

            let hub = config.hub.clone().map(Hub::new);
            let adapters = AdapterCache::new(&mesh, data_dir.dir.join("adapters"), hub);
            let actors = start_actors(&config, &data_dir, &mesh, model, adapters.clone());
            let actors = Box::pin(actors).await?;
            on_workers(actors.workers());
            let services = services.insert(Services::new(&config, &mesh, actors, response_table));

            let http = HttpStartup {
                server: startup_server,
                gateway,
            };
            Box::pin(services.start(&config, &data_dir, &mesh, &metrics, adapters, http)).await
        };
        let started = tokio::select! {
            started = Box::pin(starting) => started,
            reason = wait_for_change(engine_change.clone()) => Err(StartError::EngineReplaced(reason)),
            () = cancel => Err(StartError::Cancelled),
        };

        match started {
            Ok(()) => {
                let services = services.expect("a successful startup has started the actors");
                if let Some(group) = &group {
                    group.attach_workers(services.actors.workers());
                }
                if let Some(servers) = &services.servers {
                    config.workers = servers.num_workers();
                    first_model = servers.first_model();
                }
                let summary = startup_summary(
                    &config,
                    &data_dir,
                    &mesh,
                    first_model.as_deref(),
                    services.http.as_ref(),
                );
                let written = data_dir.write_node_file(&node_file(&summary, &data_dir));
                let node = Self {
                    summary,
                    data_dir,
                    mesh,
                    services,
                    group,
                    metrics,
                    traffic,
                    engine_change,
                    _api_key_watch: api_key_watch,
                    _device_lock: device_lock,
                    drain_timeout: config.drain_timeout,
                    drain_delay: config.drain_delay,
                };

                // The node already serves, so it must drain and leave like any other.
                if let Err(error) = written {
                    Box::pin(node.shutdown()).await;
                    return Err(error.into());
                }
                Ok(node)
            }
            Err(error) => {
                if let Some(services) = services {
                    tracing::info!(reason = %error, "startup ended; draining the node");
                    // The node has never been ready, so no load balancer knows it, and its workers
                    // are not attached to the group.
                    let drain = Drain {
                        is_gateway: config.roles.gateway,
                        delay: Duration::ZERO,
                        timeout: config.drain_timeout,
                        group: None,
                    };
                    Box::pin(services.stop(&mesh, drain)).await;
                }
                mesh.leave().await;
                tracing::info!(name = %data_dir.name, "node stopped");
                if let StartError::StaleIncarnation(fatal_error) = &error {
                    recover_stale_incarnation(&data_dir, fatal_error);
                }
                Err(error)
            }
        }
    }

    /// Returns the node's addresses, roles and model.
    pub fn summary(&self) -> &StartupSummary {
        &self.summary
    }

    /// Returns the node's handle to the cluster, through which applications can spawn their own
    /// actors.
    pub fn mesh(&self) -> &Mesh {
        &self.mesh
    }

    /// Resolves with the reason once the node's engine has been replaced by one that only a new
    /// start of the node can serve.
    pub(crate) fn engine_replaced(&self) -> impl Future<Output = String> + use<> {
        wait_for_change(self.engine_change.clone())
    }

    /// Serves until a signal or fatal error, then shuts down gracefully.
    pub async fn run_until(self, signals: &mut ShutdownSignals) -> ExitReason {
        Box::pin(self.run_until_failure(signals, std::future::pending())).await
    }

    /// Like [`Self::run_until`], and treats the completion of `failure` as a fatal error.
    pub(crate) async fn run_until_failure(
        mut self,
        signals: &mut ShutdownSignals,
        failure: impl Future<Output = ()>,
    ) -> ExitReason {
        let mut record_metrics = Box::pin(self.metrics.clone().maintain(self.traffic.clone()));
        let reason = tokio::select! {
            signal = signals.recv() => {
                // A user at a terminal is not waiting for a load balancer.
                if signal == ShutdownSignal::Interrupt {
                    self.drain_delay = Duration::ZERO;
                }
                ExitReason::Graceful
            }
            reason = self.wait_for_fatal_error() => reason,
            () = failure => ExitReason::Fatal,
            _ = &mut record_metrics => ExitReason::Fatal,
        };

        if reason == ExitReason::Fatal {
            admin::announce_failure(&self.mesh).await;
        }
        // After a stale incarnation the node starts again in the same process.
        if reason != ExitReason::StaleIncarnation {
            systemd::notify_stopping(self.drain_timeout);
        }
        tracing::info!(
            drain_timeout_secs = self.drain_timeout.as_secs(),
            "shutting down gracefully; send a second signal to exit immediately"
        );
        tokio::select! {
            () = Box::pin(self.shutdown()) => reason,
            _ = signals.recv() => ExitReason::Forced,
            _ = record_metrics => ExitReason::Fatal,
        }
    }

    /// Drains in-flight requests, stops the actors and leaves the cluster.
    pub async fn shutdown(self) {
        let drain = Drain {
            is_gateway: self.summary.roles.gateway,
            delay: self.drain_delay,
            timeout: self.drain_timeout,
            group: self.group.as_ref(),
        };
        Box::pin(self.services.stop(&self.mesh, drain)).await;
        self.mesh.leave().await;
        tracing::info!(name = %self.data_dir.name, "node stopped");
    }

    async fn wait_for_fatal_error(&self) -> ExitReason {
        let fatal_error = self.mesh.failed().await;
        tracing::error!(reason = %fatal_error, "fatal node error");
        if recover_stale_incarnation(&self.data_dir, &fatal_error) {
            ExitReason::StaleIncarnation
        } else {
            ExitReason::Fatal
        }
    }
}

impl Services {
    fn new(
        config: &Config,
        mesh: &Mesh,
        actors: supervision_tree::Node,
        response_table: Option<OpenTable>,
    ) -> Self {
        Self {
            readiness: Arc::new(ReadinessProbe::new(config, mesh, &actors)),
            actors,
            servers: None,
            http: None,
            actor_store: None,
            batches: None,
            records: None,
            responses: None,
            response_table,
            launcher: None,
        }
    }

    /// Starts what depends on the actors, and waits until the node is ready. Each service is stored
    /// as soon as it runs, so that [`Self::stop`] finds it if a later step fails.
    async fn start(
        &mut self,
        config: &Config,
        data_dir: &DataDir,
        mesh: &Mesh,
        metrics: &MetricsHandle,
        adapter_cache: Arc<AdapterCache>,
        http: HttpStartup,
    ) -> Result<(), StartError> {
        let actors = &self.actors;
        admin::serve_catalog_views(mesh, actors.client().clone());
        let commands = admin::CommandDispatcher::serve(mesh, actors, adapter_cache);
        let actor_store = OptionFuture::from(config.actor_store.as_deref().map(StateStore::open));
        self.actor_store = Box::pin(actor_store).await.transpose()?;
        starling_backend_python::start(
            python_options(config),
            &data_dir.dir,
            mesh,
            actors.dynamic_workers(),
            self.actor_store.clone(),
        )
        .await
        .map_err(StartError::PythonSocket)?;

        if !config.listed_servers.is_empty() {
            let starting = ServerList::start(config, &data_dir.dir, mesh, actors.dynamic_workers());
            let servers = self.servers.insert(Box::pin(starting).await?);
            self.readiness.follow_servers(servers.clone());
        }

        http.server.stop().await;
        if let Some(gateway) = http.gateway {
            self.start_http(config, data_dir, gateway, mesh, metrics, commands)
                .await?;
        }

        let ready = async {
            self.actors.ready().await;
            if let Some(servers) = &self.servers {
                servers.wait_until_settled().await;
            }
        };
        tokio::select! {
            () = timed_step("workers", ready) => {}
            fatal_error = mesh.failed() => return Err(aborted(fatal_error)),
        }
        self.launcher = start_launcher(config, data_dir, mesh).await?;

        if let Some(responses) = &self.responses {
            self.readiness.wait_for_responses(responses.has_caught_up());
        }
        self.readiness.mark_started();
        publish_gateway(mesh, self.http.as_ref(), Lifecycle::Serving);
        Ok(())
    }

    /// Starts the HTTP server. Only gateways serve the OpenAI API.
    async fn start_http(
        &mut self,
        config: &Config,
        data_dir: &DataDir,
        mut gateway: GatewayConfig,
        mesh: &Mesh,
        metrics: &MetricsHandle,
        commands: Arc<admin::CommandDispatcher>,
    ) -> Result<(), StartError> {
        let serve_api = config.roles.gateway;
        let client = self.actors.client().clone();
        let backend = Arc::new(ClusterBackend {
            activator: client.model_activator(),
            client,
            mesh: starling_cluster::mesh::Mesh::clone(mesh),
            readiness: self.readiness.clone(),
            join_barrier: cluster_auth::JoinBarrier::new(
                config.api_keys_file.is_some() || config.seeds.is_empty(),
            ),
            key_policy: cluster_auth::KeyPolicy::new(config),
            commands,
            serve_api,
        });

        let metrics = metrics.clone();
        let worker = self.actors.workers().first().cloned();
        let servers = self.servers.clone();
        let render_metrics = move || {
            let mut text = metrics.render();
            text.extend(worker.as_deref().map(WorkerContext::engine_metrics));
            text.extend(servers.as_ref().map(ServerList::engine_metrics));
            text
        };
        let supervisor = mesh
            .supervisor()
            .child_supervisor("gateway", RestartPolicy::default())
            .await?;
        let table = self.response_table.as_ref().map(|open| open.0.clone());
        if let Some(table) = table.clone() {
            let mesh = starling_cluster::mesh::Mesh::clone(mesh);
            let report = move || response_table::report(mesh.clone(), table.clone());
            let task = supervised_task("response-status", "response-status", report);
            supervisor.add(task).await?;
        }
        let responses = serve_api.then(|| ResponseStore::start(mesh, &supervisor, table));
        self.responses = OptionFuture::from(responses).await.transpose()?;

        if serve_api {
            let records = records::start(config, &data_dir.dir, mesh, &supervisor).await?;
            gateway.recorder = Some(self.records.insert(records).recorder());

            let store = self.actor_store.clone();
            let starting = batches::start(
                config,
                &gateway.limits,
                &data_dir.dir,
                store,
                mesh,
                &supervisor,
            );
            self.batches = Some(Box::pin(starting).await?);
            gateway.batches.clone_from(&self.batches);
        }

        let settings = HttpSettings {
            config: gateway,
            keys_file: config.api_keys_file.clone(),
            backend,
            render_metrics: Arc::new(render_metrics),
            response_storage: self.responses.as_ref().map(|store| {
                starling_gateway::ResponseStorage::new(store.logs.clone(), store.table())
            }),
            mesh: mesh.clone(),
        };
        let server = timed_step("http", HttpServer::start(&supervisor, settings)).await?;
        self.http = Some(server);
        Ok(())
    }

    /// Drains in-flight requests and stops the services.
    async fn stop(self, mesh: &Mesh, drain: Drain<'_>) {
        let deadline = Instant::now() + drain.timeout;
        let Self {
            actors,
            servers,
            http,
            actor_store: _,
            batches,
            records,
            responses,
            response_table,
            launcher,
            readiness,
        } = self;
        readiness.mark_stopping();
        publish_gateway(mesh, http.as_ref(), Lifecycle::Draining);
        if let Some(servers) = &servers {
            servers.leave();
        }

        // Lines are requests in flight, for which the server's drain would wait.
        if let Some(batches) = batches {
            batches.drain().await;
        }
        // A node without a gateway serves its probes and metrics until it leaves the cluster.
        if let Some(http) = http.filter(|_| drain.is_gateway) {
            // The gateway may use the whole timeout, so only workers without a replacement wait for it.
            actors.drain_replaceable_workers();
            http.drain(drain.delay).await;
        }
        if let Some(records) = records {
            records.hand_over().await;
        }
        if let Some(responses) = responses {
            responses.hand_over(deadline).await;
        }
        // The node may next start on another machine, which trusts only what is synced.
        if let Some(OpenTable(table)) = &response_table
            && table.sync().await.is_err()
        {
            tracing::warn!("failed to write the latest changes to stored responses");
        }
        if let Some(launcher) = launcher {
            systemd::notify_stopping(drain.timeout.max(launcher.drain_timeout()));
            launcher.shut_down().await;
        }

        let remaining = || deadline.saturating_duration_since(Instant::now());
        if let Some(servers) = &servers {
            servers.wait_for_handover(remaining()).await;
        }
        if !actors.drain(remaining()).await {
            tracing::warn!("drain timed out with sequences still running");
        }
        if let Some(group) = drain.group {
            group.leave(deadline).await;
        }
        if let Some(servers) = servers {
            servers.stop().await;
        }
        actors.stop().await;
    }
}

async fn start_actors(
    config: &Config,
    data_dir: &DataDir,
    mesh: &Mesh,
    model: Option<Arc<dyn LoadedModel>>,
    adapter_cache: Arc<AdapterCache>,
) -> Result<supervision_tree::Node, StartError> {
    let worker = model.map(|model| WorkerConfig {
        model,
        engine: config.engine.name().to_owned(),
        count: config.workers,
        role: config.worker_role,
    });

    let options = NodeOptions {
        worker,
        router: config.roles.router,
        policy: config.policy.clone(),
        tiers: tier_options(config, mesh)?,
        engine: config.engine_options.clone(),
        transport: TransportPreference {
            forced: config.kv_transport,
            allow_unencrypted: config.allow_unencrypted_kv,
            port: config.kv_port,
            ucx: config.ucx(),
        },
        index_bytes: Some(MemoryBudget::detect().index_bytes()),
        queue: config.queue_config(),
        partitioning: config.partition_config(),
        planner: planner_options(config, mesh).await?,
        expects_peers: !config.seeds.is_empty(),
        desired_state_file: Some(data_dir.dir.join("desired-state.json")),
        training_file: Some(data_dir.dir.join("training-run.json")),
        adapter_files: Some(adapter_cache),
    };

    Ok(timed_step("actors", supervision_tree::Node::start(mesh, options)).await?)
}

/// Without a hook or Deployments, the planner scales through the launchers.
async fn planner_options(config: &Config, mesh: &Mesh) -> Result<PlannerOptions, StartError> {
    let mut options = config.planner_options();

    #[cfg(feature = "kubernetes")]
    if config.roles.router && !config.planner_deployments.is_empty() {
        let scaler =
            starling_actors::planner::kubernetes::create_scaler(mesh, &config.planner_deployments);
        options.scaler = Some(scaler.await?);
    }

    options.scaler.get_or_insert_with(|| {
        Arc::new(ProfileScaler {
            mesh: mesh.clone(),
            expected_models: options.models.clone(),
        })
    });
    Ok(options)
}

fn python_options(config: &Config) -> PythonOptions {
    PythonOptions {
        socket: config.python_socket.clone(),
        hub: config.hub.clone(),
        max_num_waiting_seqs: config.max_num_waiting_seqs,
        stall_timeout: config.engine_options.stall.timeout,
        validate_template: |bundle| Ok(ChatTemplate::validate(bundle)?),
    }
}

async fn start_launcher(
    config: &Config,
    data_dir: &DataDir,
    mesh: &Mesh,
) -> Result<Option<Launcher>, SpawnError> {
    let Some(profiles) = config.worker_profiles.clone() else {
        return Ok(None);
    };
    let parent = ParentNode {
        address: mesh.address(),
        key_file: data_dir.key_file.clone(),
        data_dir: data_dir.dir.clone(),
        labels: config.labels.clone(),
    };
    Launcher::start(mesh, profiles, parent).await.map(Some)
}

/// In an engine group, waits until the group has formed. Only its leader loads the model and runs
/// workers.
async fn load_model(
    group: Option<&EngineGroup>,
    mesh: &Mesh,
    config: &mut Config,
    data_dir: &DataDir,
) -> Result<Option<Arc<dyn LoadedModel>>, StartError> {
    if let Some(group) = group {
        group.join(mesh).await?;
        if !group.wait_for_rank().await {
            config.workers = 0;
            return Ok(None);
        }
    }

    let server = config.remote_engine.as_mut();
    if let Some(bootstrap) = server.and_then(|it| it.native_disagg.as_mut()?.bootstrap.as_mut()) {
        bootstrap.resolve(mesh.address().ip());
    }
    Ok(Box::pin(model::loader::load(config, &data_dir.dir)).await?)
}

async fn wait_for_change(engine_change: watch::Sender<Option<String>>) -> String {
    // This function holds a sender, so waiting cannot fail.
    engine_change
        .subscribe()
        .wait_for(Option::is_some)
        .await
        .ok();
    engine_change.borrow().clone().unwrap_or_default()
}

fn aborted(fatal_error: FatalError) -> StartError {
    match fatal_error {
        FatalError::StaleIncarnation { .. } => StartError::StaleIncarnation(fatal_error),
        fatal_error => StartError::Aborted(fatal_error),
    }
}

/// If `fatal_error` is `StaleIncarnation`, raises the persisted boot counter above the value that
/// peers remember, so that they accept the next start. Returns whether the counter was raised.
fn recover_stale_incarnation(data_dir: &DataDir, fatal_error: &FatalError) -> bool {
    let FatalError::StaleIncarnation {
        last_incarnation, ..
    } = fatal_error
    else {
        return false;
    };
    membership::boot_counter::raise_above(&data_dir.dir, *last_incarnation)
        .inspect_err(|error| tracing::error!(%error, "failed to advance the boot counter"))
        .is_ok()
}

/// Runs a startup step and logs its duration.
async fn timed_step<T>(name: &'static str, work: impl Future<Output = T>) -> T {
    let started = Instant::now();
    let result = work.await;
    tracing::debug!(
        step = name,
        ms = started.elapsed().as_millis(),
        "startup step finished"
    );
    result
}

/// Loads the key ring, generating a key on the first `starling up`.
fn load_keys(data_dir: &DataDir) -> Result<KeyRing, KeyFileError> {
    if data_dir.generate_key && !data_dir.key_file.exists() {
        let keys = KeyRing::load_or_create(&data_dir.key_file)?;
        tracing::info!(file = %data_dir.key_file.display(), "generated cluster key; copy it to other machines to let them join");
        return Ok(keys);
    }
    KeyRing::load(&data_dir.key_file)
}

/// Builds the options for offloading KV blocks to host memory and disk. Creates the disk directory
/// now, so that a bad path fails startup. On a full disk, the tier creates it once space is freed.
fn tier_options(config: &Config, mesh: &Mesh) -> Result<OffloadOptions, StartError> {
    let disk = match config.kv_disk_dir.as_ref().filter(|_| config.roles.worker) {
        None => None,
        Some(path) => {
            // Use a subdirectory per node, because nodes on one machine may be given the same path.
            let dir = path.join(mesh.node().as_str());
            if let Err(error) = create_private_dir(&dir)
                && !matches!(
                    error.kind(),
                    ErrorKind::StorageFull | ErrorKind::QuotaExceeded
                )
            {
                return Err(StartError::Disk(dir, error));
            }
            Some(DiskOptions {
                dir,
                bytes: config.kv_disk_size,
                file: None,
                observer: None,
            })
        }
    };
    Ok(OffloadOptions {
        host_bytes: config.kv_host_size,
        disk,
    })
}

async fn bind_address(config: &Config) -> SocketAddr {
    match (config.bind, Seeds::new(&config.seeds)) {
        (Some(bind), _) => bind,
        (None, Ok(seeds)) => default_bind_address(&seeds.resolve().await),
        // Ignore the error here: `Mesh::join` parses the seeds again and reports it.
        (None, Err(_)) => default_bind_address(&[]),
    }
}

/// Returns the address at which other nodes will reach this one, before it has joined.
pub(crate) async fn predict_address(config: &Config) -> Option<IpAddr> {
    let mut address = config.advertise.unwrap_or(bind_address(config).await);
    if address.ip().is_unspecified() {
        // Only the default route reaches this address, which RFC 5737 reserves.
        address = default_bind_address(&[([192, 0, 2, 1], 9).into()]);
    }
    Some(address.ip()).filter(|ip| !ip.is_unspecified())
}

async fn start_mesh(
    config: &Config,
    data_dir: &DataDir,
    keys: KeyRing,
) -> Result<Mesh, ClusterError> {
    Mesh::join(ClusterConfig {
        name: data_dir.name.clone(),
        bind: bind_address(config).await,
        advertise: config.advertise,
        seeds: config.seeds.clone(),
        data_dir: data_dir.dir.clone(),
        keys,
        roles: config.roles.names(),
        http: None,
        labels: config.labels.clone(),
        software: concat!("starling ", env!("CARGO_PKG_VERSION")).to_owned(),
        timeouts: LinkTimeouts::default(),
    })
    .await
}

/// Returns the local IP address that the OS would use to reach a seed, with port 0. Prefers
/// non-loopback addresses, which remote peers can reach. Returns `0.0.0.0` if there is no route to
/// any seed.
pub(crate) fn default_bind_address(seeds: &[SocketAddr]) -> SocketAddr {
    let source = |seed: &SocketAddr| {
        let wildcard = if seed.is_ipv4() {
            "0.0.0.0:0"
        } else {
            "[::]:0"
        };
        // Connecting a UDP socket performs a route lookup without sending packets.
        let socket = UdpSocket::bind(wildcard).ok()?;
        socket.connect(seed).ok()?;
        Some(SocketAddr::new(socket.local_addr().ok()?.ip(), 0))
    };
    seeds
        .iter()
        .filter_map(source)
        .min_by_key(|source| source.ip().is_loopback())
        .unwrap_or_else(|| SocketAddr::from(([0, 0, 0, 0], 0)))
}

fn gateway_config(config: &Config, http: SocketAddr) -> Result<GatewayConfig, StartError> {
    let memory = MemoryBudget::detect();
    let limits = config.gateway_limits(memory);
    let api_keys = match &config.api_keys_file {
        Some(path) => api_keys_file::read(path)?,
        None => Vec::new(),
    };

    Ok(GatewayConfig {
        http,
        tls: config.tls.clone(),
        drain_timeout: config.drain_timeout,
        limits: Limits {
            max_connections: open_file_limit::max_connections(limits.max_connections),
            ..limits
        },
        api_keys: api_keys.into(),
        allowed_origins: config.allowed_origins.clone(),
        allowed_hosts: config.allowed_hosts.clone(),
        allowed_media_hosts: config.allowed_media_hosts.clone(),
        session_header: config.session_header.clone(),
        // A worker's parsers are published with its model and must not affect other models.
        tool_parser: if config.roles.worker {
            Default::default()
        } else {
            config.tool_call_parser
        },
        reasoning_parser: if config.roles.worker {
            Default::default()
        } else {
            config.reasoning_parser
        },
        request_timeout: Some(config.request_timeout).filter(|timeout| !timeout.is_zero()),
        stream_idle_timeout: config.stream_idle_timeout,
        per_request_metrics: config.per_request_metrics,
        access_log: config.access_log,
        recorder: None,
        batches: None,
        tokenization_cache_bytes: memory.tokenization_cache_bytes(),
        max_stream_buffer_bytes: config.stream_buffer_size as usize,
    })
}

/// Publishes the node's HTTP address to service discovery. A gateway node also registers its
/// gateway in state `lifecycle`.
fn publish_gateway(mesh: &Mesh, http: Option<&HttpServer>, lifecycle: Lifecycle) {
    let Some(server) = http else {
        return;
    };
    let is_gateway = mesh
        .local_record()
        .roles
        .iter()
        .any(|role| role == "gateway");
    let is_keyless = is_gateway && !server.has_api_keys();
    update_node_status(mesh, |status| status.has_keyless_gateway = is_keyless);

    let http = server.address();
    let endpoint = ModelCall::endpoint();
    let result = mesh.publish(|record| {
        record.http = Some(http);
        record
            .instances
            .retain(|instance| instance.endpoint != endpoint);
        if is_gateway {
            let gateway = Instance::new(endpoint, InstanceKind::Gateway, lifecycle);
            record.instances.push(gateway);
        }
    });
    if let Err(error) = result {
        tracing::warn!(%error, "failed to publish gateway to the service directory");
    }
}

fn startup_summary(
    config: &Config,
    data_dir: &DataDir,
    mesh: &Mesh,
    model: Option<&dyn LoadedModel>,
    http: Option<&HttpServer>,
) -> StartupSummary {
    let example = model.map(ExampleRequest::for_model).unwrap_or_default();
    let model = model.map(|model| model.card().id.to_string());

    StartupSummary {
        name: data_dir.name.clone(),
        address: mesh.address(),
        http: http.map(HttpServer::address),
        tls_cert_file: config.tls.as_ref().map(|tls| tls.cert_file.clone()),
        uses_api_keys: config.api_keys_file.is_some(),
        roles: config.roles,
        worker_flags: worker_flags(config, model.as_deref()),
        model,
        workers: config.workers,
        example,
        data_dir: config.data_dir.as_deref().map(display_absolute),
        allow_unencrypted_kv: config.allow_unencrypted_kv,
        executable: std::env::args()
            .next()
            .unwrap_or_else(|| "starling".to_owned()),
        key_file: display_absolute(&data_dir.key_file),
        key_is_default: data_dir.key_is_default(),
    }
}

fn node_file(summary: &StartupSummary, data_dir: &DataDir) -> NodeFile {
    let since_epoch = SystemTime::UNIX_EPOCH.elapsed().unwrap_or_default();
    // Commands run in other directories. Symlinks stay unresolved, because their targets change
    // when a certificate or key is replaced.
    let to_absolute = |path: &PathBuf| std::path::absolute(path).unwrap_or_else(|_| path.clone());

    NodeFile {
        name: summary.name.clone(),
        address: summary.address,
        http: summary.http,
        tls_cert_file: summary.tls_cert_file.as_ref().map(to_absolute),
        pid: std::process::id(),
        started: since_epoch.as_secs(),
        key_file: to_absolute(&data_dir.key_file),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn loopback_seed_selects_loopback_bind_address() {
        let bind = default_bind_address(&["127.0.0.1:7400".parse().unwrap()]);
        assert_eq!(bind.to_string(), "127.0.0.1:0");
        assert!(default_bind_address(&[]).ip().is_unspecified());
    }
}
