//! A whole node: started step by step, ended in the reverse order.
//!
//! Called by `starling up` and `starling join`. Steps: metrics, data folder, key, model, mesh, cast, HTTP server,
//! node.json. A step that fails undoes those before it. Bounds: the drain ends after [`Config::drain`].

pub mod prometheus;
pub mod shutdown;
pub mod load_progress;
pub(crate) mod open_file_limit;
pub(crate) mod model_loader;
pub mod logging;
pub(crate) mod http_server;
pub mod data_dir;
pub mod startup_summary;
pub(crate) mod gateway_backend;
pub(crate) mod api_keys_file;

use std::net::SocketAddr;
use std::net::UdpSocket;
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering;
use std::time::Duration;
use std::time::Instant;
use std::time::SystemTime;

use metrics_exporter_prometheus::PrometheusHandle;
use starling_actors::tree;
use starling_actors::tree::NodeOptions;
use starling_actors::worker::config::WorkerRole;
use starling_cluster::config::ClusterConfig;
use starling_cluster::config::Timings;
use starling_cluster::discovery::Instance;
use starling_cluster::discovery::InstanceKind;
use starling_cluster::discovery::Lifecycle;
use starling_cluster::membership;
use starling_cluster::membership::Seeds;
use starling_cluster::mesh::ClusterError;
use starling_cluster::mesh::Failed;
use starling_sdk::Mesh;
use starling_cluster::security::KeyError;
use starling_cluster::security::KeyRing;
use starling_cluster::supervision::Policy;
use starling_cluster::supervision::SuperviseError;
use starling_engine::LoadError;
use starling_engine::LoadedModel;
use starling_gateway::Backend;
use starling_gateway::GatewayConfig;
use starling_gateway::Limits;
use starling_ids::EndpointName;
use starling_kv::offload::DiskOptions;
use starling_kv::offload::TierOptions;
use starling_kv_transport::UcxConfig;
use starling_kv_transport::Ways;
use thiserror::Error;


use api_keys_file::ApiKeysError;
use gateway_backend::ClusterBackend;
use gateway_backend::NodeBackend;
use crate::config::Config;
use crate::admin;
use startup_summary::Facts;
use data_dir::Home;
use data_dir::HomeError;
use data_dir::NodeFile;
use http_server::HttpError;
use http_server::HttpServer;
use http_server::HttpSettings;
use starling_hub::HubError;


use shutdown::Ending;


/// How often histograms are folded, so that samples nobody scrapes do not pile up.
const UPKEEP_EVERY: Duration = Duration::from_secs(5);

/// Why a node did not start. Each message names the step's subject and what would be right.
#[derive(Debug, Error)]
pub enum StartError {
    /// The file with the API keys.
    #[error(transparent)]
    ApiKeys(#[from] ApiKeysError),
    /// The metrics recorder, which a process has once.
    #[error("metrics: {0}")]
    Metrics(#[from] metrics_exporter_prometheus::BuildError),
    /// The data folder.
    #[error(transparent)]
    Home(#[from] HomeError),
    /// The cluster key.
    #[error(transparent)]
    Key(#[from] KeyError),
    /// The model.
    #[error("model: {0}")]
    Model(#[from] LoadError),
    /// The model's way from the hub.
    #[error("model: {0}")]
    Hub(#[from] HubError),
    /// The node's place in the cluster.
    #[error(transparent)]
    Cluster(#[from] ClusterError),
    /// The cast.
    #[error(transparent)]
    Cast(#[from] tree::NodeError),
    /// An actor.
    #[error(transparent)]
    Actor(#[from] SuperviseError),
    /// The folder of the disk tier.
    #[error("kv-disk-dir: {0}: {1}")]
    Disk(PathBuf, std::io::Error),
    /// The HTTP server.
    #[error("HTTP: {0}")]
    Http(String),
    /// It gave up before it was ready.
    #[error("the node ended before it was ready: {0}")]
    Ended(String),
    /// Its boot counter had been lost; it is raised now, and a new start will do.
    #[error("{0}; it is raised now: start the node again")]
    Outlived(Failed),
}

impl From<HttpError> for StartError {
    fn from(error: HttpError) -> Self {
        Self::Http(error.to_string())
    }
}

/// How a node ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum End {
    /// Asked once, everything finished or was cut off at its deadline.
    InOrder,
    /// Asked twice.
    AtOnce,
    /// It could not go on: too many restarts, or its name belongs to another node.
    Broken,
    /// Its boot counter had been lost; it is raised now, and a new start will do.
    Outlived,
}

/// A running node.
#[derive(Debug)]
pub struct Node {
    facts: Facts,
    home: Home,
    mesh: Mesh,
    cast: tree::Node,
    http: Option<HttpServer>,
    metrics: PrometheusHandle,
    drain: Duration,
}

impl Node {
    /// Starts everything the roles ask for; returns when requests can be served.
    pub async fn start(config: Config) -> Result<Self, StartError> {
        let metrics = prometheus::install()?;
        open_file_limit::raise();
        let home = Home::claim(&config)?;
        let keys = keys(&home)?;
        let model = step("model", Box::pin(model_loader::load(&config, &home.dir))).await?;
        let served = model.as_ref().map(|model| model.card().id.to_string());
        let mesh = step("mesh", Box::pin(start_mesh(&config, &home, keys))).await?;
        match Box::pin(Self::on_mesh(&config, &mesh, model, &metrics)).await {
            Ok((cast, http)) => {
                let facts = facts(&config, &home, &mesh, served, http.as_ref());
                home.publish(&node_file(&facts, &home))?;
                Ok(Self { facts, home, mesh, cast, http, metrics, drain: config.drain })
            }
            Err(error) => {
                mesh.leave().await;
                if let StartError::Outlived(failed) = &error {
                    step_over(&home, failed);
                }
                Err(error)
            }
        }
    }

    /// What runs.
    #[must_use]
    pub fn facts(&self) -> &Facts {
        &self.facts
    }

    /// The node's place in the cluster, for programs that add their own actors.
    #[must_use]
    pub fn mesh(&self) -> &Mesh {
        &self.mesh
    }

    /// Serves until a signal, or until the node cannot go on; then ends in order.
    pub async fn run_until(self, ending: &mut Ending) -> End {
        let end = tokio::select! {
            () = ending.signal() => End::InOrder,
            end = self.broken() => end,
            () = self.upkeep() => End::Broken,
        };
        tracing::info!(drain_secs = self.drain.as_secs(), "ending in order; a second signal ends at once");
        tokio::select! {
            () = Box::pin(self.end()) => end,
            () = ending.signal() => End::AtOnce,
        }
    }

    /// Ends in order: no new requests, those in flight finish, the cast stops, the cluster is told.
    pub async fn end(self) {
        let deadline = Instant::now() + self.drain;
        publish_gateway(&self.mesh, self.http.as_ref(), Lifecycle::Draining);
        if let Some(http) = &self.http {
            http.drain().await;
        }
        if !self.cast.drain(deadline.saturating_duration_since(Instant::now())).await {
            tracing::warn!("the drain time was over before all sequences ended");
        }
        self.cast.stop().await;
        self.mesh.leave().await;
        tracing::info!(name = %self.home.name, "ended");
    }

    /// Resolves when the node cannot go on.
    async fn broken(&self) -> End {
        let failed = self.mesh.failed().await;
        tracing::error!(reason = %failed, "the node cannot go on");
        if step_over(&self.home, &failed) { End::Outlived } else { End::Broken }
    }

    async fn upkeep(&self) {
        let mut ticks = tokio::time::interval(UPKEEP_EVERY);
        loop {
            ticks.tick().await;
            self.metrics.run_upkeep();
        }
    }

    async fn on_mesh(
        config: &Config,
        mesh: &Mesh,
        model: Option<Arc<dyn LoadedModel>>,
        metrics: &PrometheusHandle,
    ) -> Result<(tree::Node, Option<HttpServer>), StartError> {
        let worker = model.map(|model| WorkerRole {
            model,
            engine: model_loader::engine_label(config.engine).to_owned(),
            count: config.workers,
            duty: config.worker_role,
        });
        let policy = config.policy.clone();
        let tiers = tiers(config, mesh)?;
        let (queue, spread) = (config.queue.clone(), config.spread);
        let ucx = UcxConfig { library: config.ucx_lib.clone(), ..UcxConfig::default() };
        let ways = Ways { only: config.kv_transport, ucx };
        let (router, joins) = (config.roles.router, !config.seeds.is_empty());
        let (engine, planner) = (config.manner.clone(), config.planner.clone());
        let options = NodeOptions { worker, router, policy, tiers, engine, ways, queue, spread, planner, joins };
        let cast = step("cast", tree::Node::start(mesh, options)).await?;
        admin::serve(mesh, cast.client().clone());
        let ready = Arc::new(AtomicBool::new(false));
        let http = start_http(config, mesh, &cast, metrics, ready.clone()).await?;
        tokio::select! {
            () = step("workers", cast.ready()) => {}
            failed = mesh.failed() => return Err(match failed {
                Failed::Outlived { .. } => StartError::Outlived(failed),
                failed => StartError::Ended(failed.to_string()),
            }),
        }
        ready.store(true, Ordering::Release);
        publish_gateway(mesh, http.as_ref(), Lifecycle::Serving);
        Ok((cast, http))
    }
}

/// Raises the boot counter above a past life; whether that was the trouble and is mended.
fn step_over(home: &Home, failed: &Failed) -> bool {
    let Failed::Outlived { past, .. } = failed else { return false };
    let raised = membership::boot_counter::raise_above(&home.dir, *past);
    raised.inspect_err(|error| tracing::error!(%error, "the boot counter was not raised")).is_ok()
}

/// Times a step for the log.
async fn step<T>(name: &'static str, work: impl Future<Output = T>) -> T {
    let begun = Instant::now();
    let result = work.await;
    tracing::debug!(step = name, ms = begun.elapsed().as_millis(), "start-up");
    result
}

/// Reads the cluster keys; makes one when this is the first start of the first node.
fn keys(home: &Home) -> Result<KeyRing, KeyError> {
    if home.make_key && !home.key_file.exists() {
        let keys = KeyRing::load_or_make(&home.key_file)?;
        tracing::info!(file = %home.key_file.display(), "made the cluster key; other machines need a copy to join");
        return Ok(keys);
    }
    KeyRing::load(&home.key_file)
}

/// The tiers of each worker. The folder of the disk is looked at now, so that a wrong one is a failed start.
fn tiers(config: &Config, mesh: &Mesh) -> Result<TierOptions, StartError> {
    let disk = match config.kv_disk.as_ref().filter(|_| config.roles.worker) {
        None => None,
        Some(path) => {
            // Nodes of one machine may share a disk.
            let folder = path.join(mesh.node().as_str());
            std::fs::create_dir_all(&folder).map_err(|error| StartError::Disk(folder.clone(), error))?;
            Some(DiskOptions { folder, bytes: config.kv_disk_size, file: None })
        }
    };
    Ok(TierOptions { host_bytes: config.kv_host, disk })
}

async fn start_mesh(config: &Config, home: &Home, keys: KeyRing) -> Result<Mesh, ClusterError> {
    let bind = match (config.bind, Seeds::new(&config.seeds)) {
        (Some(bind), _) => bind,
        (None, Ok(seeds)) => towards(&seeds.resolve().await),
        // The mesh refuses such a seed by its name.
        (None, Err(_)) => towards(&[]),
    };
    Mesh::join(ClusterConfig {
        name: home.name.clone(),
        bind,
        advertise: config.advertise,
        seeds: config.seeds.clone(),
        data_dir: home.dir.clone(),
        keys,
        roles: config.roles.names(),
        http: None,
        labels: config.labels.clone(),
        software: concat!("starling ", env!("CARGO_PKG_VERSION")).to_owned(),
        timings: Timings::default(),
    })
    .await
}

/// This machine's address towards the first seed it has a route to, any free port; all addresses without one. Loopback
/// only when no seed is elsewhere: others could not reach it.
fn towards(seeds: &[SocketAddr]) -> SocketAddr {
    let source = |seed: &SocketAddr| {
        let any = if seed.is_ipv4() { "0.0.0.0:0" } else { "[::]:0" };
        // Connecting a datagram socket asks the routing table and sends nothing.
        let socket = UdpSocket::bind(any).ok()?;
        socket.connect(seed).ok()?;
        Some(SocketAddr::new(socket.local_addr().ok()?.ip(), 0))
    };
    let sources: Vec<SocketAddr> = seeds.iter().filter_map(source).collect();
    let elsewhere = sources.iter().find(|source| !source.ip().is_loopback());
    elsewhere.or(sources.first()).copied().unwrap_or_else(|| SocketAddr::from(([0, 0, 0, 0], 0)))
}

/// The HTTP server, when an address is set: the API with the gateway role, else health and metrics.
async fn start_http(
    config: &Config,
    mesh: &Mesh,
    cast: &tree::Node,
    metrics: &PrometheusHandle,
    ready: Arc<AtomicBool>,
) -> Result<Option<HttpServer>, StartError> {
    let Some(http) = config.http else { return Ok(None) };
    let api = config.roles.gateway;
    let (client, of) = (cast.client().clone(), starling_cluster::mesh::Mesh::clone(mesh));
    let backend: Arc<dyn Backend> = if api {
        Arc::new(ClusterBackend { client, mesh: of })
    } else {
        Arc::new(NodeBackend { client, mesh: of, ready })
    };
    let drain_ms_max = u64::try_from(config.drain.as_millis()).unwrap_or(u64::MAX);
    let connections_max = open_file_limit::connections_max(config.limits.connections_max);
    let api_keys = config.api_keys_file.as_deref().map(api_keys_file::read).transpose()?.unwrap_or_default().into();
    let session_header = config.session_header.clone();
    let (tool_parser, reasoning_parser) = (config.tool_parser, config.reasoning_parser);
    let settings = GatewayConfig {
        http,
        drain_ms_max,
        limits: Limits { connections_max, ..config.limits },
        api_keys,
        session_header,
        tool_parser,
        reasoning_parser,
        request_ms_max: config.request_timeout_secs * 1_000,
        stream_idle_ms_max: config.stream_idle_timeout_secs * 1_000,
        stream_buffer_bytes_max: config.stream_buffer_size,
    };
    let metrics = metrics.clone();
    let render = Arc::new(move || metrics.render());
    let supervisor = mesh.supervisor().child_supervisor("gateway", Policy::default()).await?;
    let settings = HttpSettings { gateway: settings, keys_file: config.api_keys_file.clone() };
    let server = step("http", HttpServer::start(&supervisor, settings, backend, render, api)).await?;
    Ok(Some(server))
}

/// Tells the cluster where this node's HTTP server is and, with the gateway role, in which part of its life.
fn publish_gateway(mesh: &Mesh, http: Option<&HttpServer>, lifecycle: Lifecycle) {
    let Some(http) = http.map(HttpServer::address) else { return };
    let Ok(endpoint) = EndpointName::new("starling/gateway/http") else { return };
    let told = mesh.publish(|record| {
        record.http = Some(http);
        record.instances.retain(|instance| instance.endpoint != endpoint);
        if record.roles.iter().any(|role| role == "gateway") {
            let labels = [("http".to_owned(), http.to_string())].into();
            let gateway = Instance::new(endpoint, InstanceKind::Gateway, lifecycle);
            record.instances.push(Instance { labels, ..gateway });
        }
    });
    if let Err(error) = told {
        tracing::warn!(%error, "the cluster was not told about this gateway");
    }
}

fn facts(config: &Config, home: &Home, mesh: &Mesh, model: Option<String>, http: Option<&HttpServer>) -> Facts {
    Facts {
        name: home.name.clone(),
        address: mesh.address(),
        http: http.map(HttpServer::address),
        roles: config.roles,
        model,
        workers: config.workers,
        program: std::env::args().next().unwrap_or_else(|| "starling".to_owned()),
        key_file: home.key_file.display().to_string(),
        key_is_default: home.key_is_default(),
    }
}

fn node_file(facts: &Facts, home: &Home) -> NodeFile {
    let since_epoch = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    NodeFile {
        name: facts.name.clone(),
        address: facts.address,
        http: facts.http,
        pid: std::process::id(),
        started: since_epoch.as_secs(),
        key_file: home.key_file.clone(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_beside_its_seed_binds_loopback() {
        let bind = towards(&["127.0.0.1:7400".parse().unwrap()]);
        assert_eq!(bind.to_string(), "127.0.0.1:0");
        assert!(towards(&[]).ip().is_unspecified());
    }
}
