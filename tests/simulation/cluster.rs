//! The nodes of a run, with an orchestrator that restarts them and a load balancer.

use std::cell::{Cell, RefCell};
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::Duration;

use serde::de::DeserializeOwned;
use starling::admin::{self, AdminError, AdminMessage};
use starling::config::{Config, Key};
use starling::node::Node;
use starling::{JoinConfig, KeyRing, Mesh};
use starling_cluster::control::Reply;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use crate::application::Application;
use crate::history::{self, Invariant};
use crate::http;
use crate::multimodal::MultimodalModel;
use crate::oracle::Oracle;
use crate::os::{self, HTTP_PORT, KV_PORT, Machine, Network, Process};
use crate::scenario::{NodeSpec, Scenario, pick};
use crate::server::{self, Server};

const CLUSTER_PORT: u16 = 7400;
const API_KEYS_FILE: &str = "api-keys";
/// How long the load balancer goes on using a gateway that was told to stop.
pub(crate) const DEREGISTRATION_DELAY: Duration = Duration::from_secs(1);
pub(crate) const ADMIN_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(500);
const RECOVERY_TIMEOUT: Duration = Duration::from_secs(150);

/// Repeats `check` until it succeeds. If it never does, its last error violates `invariant`.
pub(crate) async fn eventually<E: std::fmt::Display>(
    invariant: Invariant,
    check: impl AsyncFn() -> Result<(), E>,
) {
    let deadline = Instant::now() + RECOVERY_TIMEOUT;
    while let Err(error) = check().await {
        if Instant::now() > deadline {
            return history::violate(invariant, error);
        }
        sleep(POLL_INTERVAL).await;
    }
}

pub(crate) struct Member {
    pub(crate) machine: Rc<Machine>,
    pub(crate) spec: NodeSpec,
    pub(crate) http: http::Client,
    pub(crate) server: Option<Server>,
    /// The latest process, and its SIGTERM.
    process: RefCell<Option<(Rc<Process>, CancellationToken)>>,
    /// Whether the orchestrator keeps the node running.
    is_wanted: Cell<bool>,
    is_ready: Cell<bool>,
    pub(crate) was_frozen: Cell<bool>,
    /// No process starts before this time.
    down_until: Cell<Instant>,
}

impl Member {
    fn new(machine: Rc<Machine>, spec: NodeSpec, server: Option<Server>) -> Self {
        Self {
            http: http::Client::new(SocketAddr::new(machine.ip, HTTP_PORT)),
            machine,
            spec,
            server,
            process: RefCell::default(),
            is_wanted: Cell::new(false),
            is_ready: Cell::new(false),
            was_frozen: Cell::new(false),
            down_until: Cell::new(Instant::now()),
        }
    }

    pub(crate) fn has_role(&self, role: &str) -> bool {
        self.spec.roles.contains(role)
    }

    pub(crate) fn is_wanted(&self) -> bool {
        self.is_wanted.get()
    }

    fn address(&self) -> String {
        cluster_address(&self.machine)
    }

    pub(crate) fn workers(&self) -> Vec<String> {
        let name = |index| format!("{}/{index}", self.machine.name);
        (0..self.spec.num_workers).map(name).collect()
    }

    pub(crate) fn process(&self) -> Option<Rc<Process>> {
        let (process, _) = self.process.borrow().clone()?;
        (!process.has_exited()).then_some(process)
    }

    /// Has the orchestrator run the node, and waits until it is ready.
    pub(crate) async fn start(&self) {
        self.is_wanted.set(true);
        self.wait_until("ready", || self.is_ready.get()).await;
    }

    /// Stops the node gracefully.
    pub(crate) async fn stop(&self) {
        self.is_wanted.set(false);
        if let Some((_, terminate)) = &*self.process.borrow() {
            terminate.cancel();
        }

        sleep(DEREGISTRATION_DELAY).await;
        self.is_ready.set(false);
        self.wait_until("stopped", || self.process().is_none())
            .await;
    }

    /// Kills the node, and lets it restart after `downtime`.
    pub(crate) async fn crash(&self, downtime: Duration) {
        self.down_until.set(Instant::now() + downtime);
        self.process().inspect(|process| process.kill());
        sleep(downtime).await;
    }

    /// Like [`Self::crash`], and tears what the disk had not synced.
    pub(crate) async fn lose_power(&self, downtime: Duration) {
        let tear = async {
            while self.process().is_some() {
                sleep(Duration::from_millis(5)).await;
            }
            self.machine.disk.lose_power();
        };
        tokio::join!(biased; self.crash(downtime), tear);
    }

    async fn wait_until(&self, state: &str, is_reached: impl Fn() -> bool) {
        let error = format!("{} is not {state}", self.machine.name);
        eventually(Invariant::ServiceReturns, async || {
            is_reached().then_some(()).ok_or(&error)
        })
        .await;
    }
}

/// Builds a node's configuration from whether it joins, and its flags.
type ConfigLoader = fn(bool, &[(Key, String)]) -> Config;

pub(crate) struct Cluster {
    pub(crate) scenario: Scenario,
    pub(crate) network: Network,
    pub(crate) load_config: Cell<ConfigLoader>,
    pub(crate) members: Vec<Member>,
    /// Runs the clients and the operator, and never fails.
    pub(crate) client: Rc<Machine>,
    pub(crate) application: Application,
    /// The weights of nodes that start from now on.
    pub(crate) weights: Cell<u32>,
    /// Set from the first fault until the cluster has recovered from the last.
    pub(crate) is_faulty: Cell<bool>,
    pub(crate) oracle: Oracle,
    pub(crate) directory: PathBuf,
    pub(crate) key_file: PathBuf,
}

impl Cluster {
    pub(crate) fn new(
        scenario: Scenario,
        kernels: &mut turmoil::Sim<'_>,
        directory: &Path,
    ) -> Self {
        let key_file = directory.join("cluster.key");
        KeyRing::load_or_create(&key_file).unwrap();

        let api_keys = http::TENANTS.map(|tenant| {
            if scenario.has_tenants {
                format!("{tenant} scopes=admin tenant={tenant} budget=10000000\n")
            } else {
                format!("{tenant} scopes=admin\n")
            }
        });
        std::fs::write(directory.join(API_KEYS_FILE), api_keys.concat()).unwrap();

        if scenario.server.is_some() {
            server::write_models(directory);
        }

        let network = Network::default();
        let members = scenario.nodes.iter().zip(1..).map(|(spec, number)| {
            let machine = network.add_machine(kernels, &format!("n{number}"));
            let server = Server::new(&scenario, directory, &machine, spec.num_workers);
            let server = server.filter(|_| spec.roles.contains("worker"));
            Member::new(machine, spec.clone(), server)
        });

        Self {
            members: members.collect(),
            load_config: Cell::new(|join, flags| Config::from_flags(join, flags).unwrap()),
            client: network.add_machine(kernels, "client"),
            scenario,
            network,
            application: Application::default(),
            weights: Cell::new(0),
            is_faulty: Cell::new(false),
            oracle: Oracle::new(),
            directory: directory.to_owned(),
            key_file,
        }
    }

    pub(crate) fn wanted(&self) -> Vec<&Member> {
        self.members
            .iter()
            .filter(|member| member.is_wanted())
            .collect()
    }

    pub(crate) fn with_role(&self, role: &str) -> Vec<&Member> {
        let mut members = self.wanted();
        members.retain(|member| member.has_role(role));
        members
    }

    /// Returns the load balancer's choice, once it has one.
    pub(crate) async fn pick_gateway(&self) -> &Member {
        loop {
            let is_usable = |member: &&Member| member.is_ready.get() && member.has_role("gateway");
            let gateways: Vec<_> = self.members.iter().filter(is_usable).collect();
            if !gateways.is_empty() {
                return pick(&gateways);
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Records a failed request, which only a faulty cluster may have.
    pub(crate) fn record_failure(&self, request: &str, error: impl std::fmt::Display) {
        history::record(&format!("{request} failed"), &error);
        if !self.is_faulty.get() && !self.scenario.sheds {
            history::violate(
                Invariant::OrdinaryChangesFailNothing,
                format!("{request}: {error}"),
            );
        }
    }

    /// Sends a message as the command line does.
    pub(crate) async fn admin<T: DeserializeOwned>(
        &self,
        member: &Member,
        message: impl FnOnce(Reply<T>) -> AdminMessage,
    ) -> Result<T, AdminError> {
        let address = member.address();
        Box::pin(admin::call(
            &address,
            &self.key_file,
            message,
            ADMIN_TIMEOUT,
        ))
        .await
    }

    /// Joins the cluster as an application does.
    pub(crate) async fn join(&self) -> Mesh {
        let config = join_config(&self.client, &self.directory, &self.key_file);
        let seeds = self.members.iter().map(Member::address);
        Box::pin(Mesh::join(seeds.fold(config, JoinConfig::seed)))
            .await
            .unwrap()
    }

    /// Keeps the processes of `member` running. Never returns.
    pub(crate) async fn supervise(&self, member: &Member) {
        tokio::join!(self.supervise_server(member), self.supervise_node(member));
    }

    async fn supervise_server(&self, member: &Member) {
        while let Some(server) = &member.server {
            if member.is_wanted() {
                server.keep_running(&member.machine, self.weights.get());
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Restarts the node when it exits, and probes it until it is ready.
    async fn supervise_node(&self, member: &Member) {
        loop {
            if member.process().is_none() {
                member.process.take();
                member.is_ready.set(false);
                if member.is_wanted() && Instant::now() >= member.down_until.get() {
                    self.spawn(member);
                }
            } else if member.is_wanted() && !member.is_ready.get() {
                let probe = member.http.send(http::request("GET", "/ready", None));
                member
                    .is_ready
                    .set(probe.await.is_ok() && member.is_wanted());
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    fn spawn(&self, member: &Member) {
        let terminate = CancellationToken::new();
        let is_host = self.scenario.has_actors && member.has_role("worker");
        let application = is_host.then(|| self.application.clone());
        let node = Box::pin(run_node(
            self.config(member),
            application,
            terminate.clone(),
        ));

        let process = os::spawn(&member.machine, async {
            if let Err(error) = node.await {
                history::violate(Invariant::NodesKeepRunning, error);
            }
        });
        if let Some(server) = &member.server {
            process.own_unix_listeners(server.connector_sockets());
        }
        member.process.replace(Some((process, terminate)));
    }

    fn config(&self, member: &Member) -> Config {
        let seeds: Vec<_> = self.members.iter().map(Member::address).collect();
        let mut flags = common_flags(&member.machine, &self.directory, &self.key_file);
        flags.push((Key::worker_role, member.spec.worker_role.to_string()));
        flags.extend(member.server.as_ref().map_or_else(
            || {
                vec![
                    (Key::fault, format!("weights={}", self.weights.get())),
                    (Key::workers, member.spec.num_workers.to_string()),
                    (Key::adapters, "adapter".to_owned()),
                ]
            },
            Server::node_flags,
        ));

        let has_peers = seeds.len() > 1;
        if has_peers {
            flags.push((Key::seeds, seeds.join(",")));
        }
        if self.scenario.has_tenants || self.scenario.has_desired_state() {
            let path = self.directory.join(API_KEYS_FILE);
            flags.push((Key::api_keys_file, path.display().to_string()));
        }

        if !self.scenario.encrypts_kv {
            flags.push((Key::kv_transport, "tcp-plaintext".to_owned()));
            flags.push((Key::allow_unencrypted_kv, "on".to_owned()));
        }

        flags.push((Key::roles, member.spec.roles.to_owned()));
        flags.push((Key::drain_timeout, "100".to_owned()));
        flags.extend(self.scenario.features.clone());

        let mut config = self.load_config.get()(has_peers, &flags);
        config.engine_options.timing = self.scenario.timing;
        if self.scenario.is_multimodal {
            config.wrap_simulated_model = MultimodalModel::wrap;
        }
        config
    }
}

pub(crate) fn cluster_address(machine: &Machine) -> String {
    format!("{}:{CLUSTER_PORT}", machine.ip)
}

/// Returns the configuration of an application on `machine`, without seeds.
pub(crate) fn join_config(machine: &Machine, directory: &Path, key_file: &Path) -> JoinConfig {
    JoinConfig::new(machine.name.as_str())
        .key_file(key_file)
        .data_dir(directory.join(&machine.name))
        .bind(([0, 0, 0, 0], CLUSTER_PORT).into())
        .advertise((machine.ip, CLUSTER_PORT).into())
}

/// Returns the flags of any node on `machine`. Flags that are appended override them.
pub(crate) fn common_flags(
    machine: &Machine,
    directory: &Path,
    key_file: &Path,
) -> Vec<(Key, String)> {
    let data_dir = directory.join(&machine.name);
    vec![
        (Key::name, machine.name.clone()),
        (Key::data_dir, data_dir.display().to_string()),
        (Key::key_file, key_file.display().to_string()),
        (Key::bind, format!("0.0.0.0:{CLUSTER_PORT}")),
        (Key::advertise, cluster_address(machine)),
        (Key::http, format!("0.0.0.0:{HTTP_PORT}")),
        (Key::allow_unauthenticated, "on".to_owned()),
        (Key::kv_port, KV_PORT.to_string()),
        // All machines are one process, so `auto` would bypass the network with shared memory.
        (Key::kv_transport, "tcp".to_owned()),
        (Key::engine, "simulated".to_owned()),
        (Key::kv_cache_memory_mib, "16".to_owned()),
        (Key::tokenizer_threads, "2".to_owned()),
        (Key::enable_debug_commands, "on".to_owned()),
    ]
}

async fn run_node(
    config: Config,
    application: Option<Application>,
    terminate: CancellationToken,
) -> Result<(), Box<dyn std::error::Error>> {
    let node = Node::start(config).await?;
    let host = match application {
        Some(application) => Some(application.host(node.mesh()).await?),
        None => None,
    };

    tokio::select! {
        () = terminate.cancelled() => {}
        error = node.mesh().failed() => history::violate(Invariant::NodesKeepRunning, error),
    }

    if let Some(host) = host {
        host.drain().await;
    }
    Box::pin(node.shutdown()).await;
    Ok(())
}
