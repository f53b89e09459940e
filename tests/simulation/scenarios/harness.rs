//! Runs a scenario, and starts, disturbs and inspects its nodes. Nothing restarts a node.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::panic::AssertUnwindSafe;
use std::path::{Path, PathBuf};
use std::rc::Rc;
use std::time::Duration;

use futures::FutureExt;
use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use starling::Mesh;
use starling::admin::{
    self, AdminError, AdminMessage, InstanceRow, NodeRow, PlansResponse, QuarantineResponse,
    WorkersResponse,
};
use starling::config::{Config, Key, settings};
use starling_cluster::control::Reply;
use starling_engine::simulated::faults::InjectedFault;
use starling_metrics::Metric;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use super::client::{RequestBuilder, SseStream};
use crate::cluster::{ADMIN_TIMEOUT, cluster_address, common_flags, join_config};
use crate::disturbance::both_ways;
use crate::history::{self, Invariant, Report};
use crate::os::{self, HTTP_PORT, Machine, Network, Process};
use crate::run::simulate_with;
use crate::runner::{env, run_test_in_child};
use crate::scenario::Scenario;

/// The name of the simulated model, unless `--served-model-name` sets another.
pub(crate) const MODEL: &str = "simulated";
pub(crate) const WAIT_TIMEOUT: Duration = Duration::from_secs(30);

/// Makes a scenario run in this process, with the given seed.
const SEED_VARIABLE: &str = "STARLING_SCENARIO_SEED";
const SEED: &str = "0";
const SCENARIO_TIMEOUT: Duration = Duration::from_secs(600);
const MIN_POLL_INTERVAL: Duration = Duration::from_millis(20);
const MAX_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// Runs the calling test's `scenario` in a child process. A panic in it or in a node fails the test.
pub(crate) fn simulate(scenario: impl AsyncFnOnce(Cluster) + Send + 'static) {
    in_child(|seed| simulate_seed(seed, scenario));
}

/// Repeats the calling test in a child process, which calls `run` with its seed.
pub(crate) fn in_child(run: impl FnOnce(u64)) {
    let Some(seed) = env(SEED_VARIABLE) else {
        let thread = std::thread::current();
        return check_in_child(thread.name().expect("libtest names a test's thread"));
    };
    run(seed);
}

/// Runs `scenario` in this process, prints the nodes' logs and the report, and exits.
pub(crate) fn simulate_seed(seed: u64, scenario: impl AsyncFnOnce(Cluster) + Send + 'static) {
    simulate_with(seed, Scenario::default, async move |empty| {
        let cluster = Cluster {
            network: empty.network.clone(),
            directory: empty.directory.clone(),
            key_file: empty.key_file.clone(),
            machines: RefCell::default(),
        };
        let scenario = AssertUnwindSafe(Box::pin(scenario(cluster))).catch_unwind();

        match timeout(SCENARIO_TIMEOUT, scenario).await {
            Ok(Ok(())) => {}
            // The panic hook has recorded the message, unless that looked like an injected panic.
            Ok(Err(panic)) => {
                let message = panic.downcast_ref::<String>().cloned();
                history::violate(Invariant::NothingPanics, message.unwrap_or_default());
            }
            Err(_) => history::violate(Invariant::RequestsEnd, "the scenario did not end"),
        }
    });
}

/// Runs the scenario `test`, with the planted bug that the variable `bug` selects.
pub(crate) async fn run_scenario(test: &str, bug: Option<&str>) -> Report {
    let variables = itertools::chain([(SEED_VARIABLE, SEED)], bug.zip(Some("1")));
    run_test_in_child(test, variables).await
}

#[tokio::main(flavor = "current_thread")]
async fn check_in_child(test: &str) {
    let report = run_scenario(test, None).await;
    if let Some(violation) = report.violation {
        panic!(
            "{}\n\n{violation}\n\nReplay with all logs: \
             {SEED_VARIABLE}={SEED} cargo test --test simulation -- --nocapture --exact {test}",
            report.log_tail
        );
    }
}

/// Polls until `condition` holds, and returns the simulated time that took. Panics after `limit`.
pub(crate) async fn wait_until(
    description: &str,
    limit: Duration,
    mut condition: impl AsyncFnMut() -> bool,
) -> Duration {
    let started = Instant::now();
    while !Box::pin(condition()).await {
        assert!(
            started.elapsed() < limit,
            "timed out after {limit:?} waiting until {description}"
        );
        sleep((started.elapsed() / 8).clamp(MIN_POLL_INTERVAL, MAX_POLL_INTERVAL)).await;
    }
    started.elapsed()
}

/// The machines of a scenario. A machine keeps its address and data directory across restarts, and
/// gives its name to its node unless `--name` sets another.
pub(crate) struct Cluster {
    pub(crate) network: Network,
    directory: PathBuf,
    key_file: PathBuf,
    machines: RefCell<BTreeMap<String, Rc<Machine>>>,
}

impl Cluster {
    /// Returns a temporary directory, which also holds each node's data directory.
    pub(crate) fn path(&self) -> &Path {
        &self.directory
    }

    /// Writes a file below [`Self::path`], and returns its path for use in a flag.
    pub(crate) fn write_file(&self, name: &str, content: &str) -> String {
        let path = self.path().join(name);
        std::fs::create_dir_all(path.parent().unwrap()).unwrap();
        std::fs::write(&path, content).unwrap();
        path.display().to_string()
    }

    /// Starts a node as `starling up` does, and waits until it is ready.
    pub(crate) async fn up(&self, name: &str, args: &[&str]) -> Node {
        self.join(name, &[], args).await
    }

    /// Starts a node as `starling join` does, and waits until it is ready.
    pub(crate) async fn join(&self, name: &str, seeds: &[&str], args: &[&str]) -> Node {
        let node = self.launch(name, seeds, args).await;
        node.ready().await;
        node
    }

    /// Starts a node and does not wait for it. Without seeds, it has the defaults of `starling up`.
    pub(crate) async fn launch(&self, name: &str, seeds: &[&str], args: &[&str]) -> Node {
        let machine = self.machine(name).await;
        let mut flags = common_flags(&machine, &self.directory, &self.key_file);
        flags.push((Key::drain_delay, "0".to_owned()));
        if !seeds.is_empty() {
            flags.push((Key::seeds, seeds.join(",")));
        }
        flags.extend(parse_flags(args));
        let config = Config::from_flags(!seeds.is_empty(), &flags).unwrap();
        let (_, name) = flags.iter().rfind(|(key, _)| *key == Key::name).unwrap();

        let state = Rc::new(NodeState::default());
        let main = run_node(config, state.clone());
        Node {
            name: name.clone(),
            address: cluster_address(&machine),
            process: os::spawn(&machine, Box::pin(main)),
            machine,
            key_file: self.key_file.clone(),
            state,
        }
    }

    /// Joins the cluster from the scenario's own process, as an application does.
    pub(crate) async fn join_as_application(&self, seed: &Node) -> Mesh {
        let machine = Process::current_machine().unwrap();
        let config = join_config(&machine, &self.directory, &self.key_file);
        let joining = Mesh::join(config.seed(seed.address.clone()));
        Box::pin(joining).await.unwrap()
    }

    async fn machine(&self, name: &str) -> Rc<Machine> {
        if let Some(machine) = self.machines.borrow().get(name) {
            return machine.clone();
        }

        let machine = os::add_machine(self.network.clone(), name.to_owned()).await;
        let mut machines = self.machines.borrow_mut();
        machines.insert(name.to_owned(), machine.clone());
        machine
    }

    /// Cuts the network between two groups of nodes. The scenario still reaches both.
    pub(crate) fn partition(&self, one: &[&Node], other: &[&Node]) {
        self.network.begin_cut(&both_ways(&ips(one), &ips(other)));
    }

    /// Ends a [`Self::partition`] of the same groups.
    pub(crate) fn heal(&self, one: &[&Node], other: &[&Node]) {
        self.network.end_cut(&both_ways(&ips(one), &ips(other)));
    }
}

fn ips(nodes: &[&Node]) -> Vec<std::net::IpAddr> {
    nodes.iter().map(|node| node.machine.ip).collect()
}

/// Parses `--NAME VALUE` and `--SWITCH`.
fn parse_flags(args: &[&str]) -> Vec<(Key, String)> {
    let mut args = args.iter();
    let mut flags = Vec::new();
    while let Some(arg) = args.next() {
        let setting = arg.strip_prefix("--").and_then(settings::setting);
        let setting = setting.unwrap_or_else(|| panic!("unknown flag {arg}"));
        let value = match setting.placeholder {
            Some(_) => *args.next().expect("the flag needs a value"),
            None => "on",
        };
        flags.push((setting.key, value.to_owned()));
    }
    flags
}

/// What a node's process shares with the scenario.
#[derive(Default)]
struct NodeState {
    is_ready: Cell<bool>,
    may_fail: Cell<bool>,
    terminate: CancellationToken,
}

async fn run_node(config: Config, state: Rc<NodeState>) {
    let node = starling::node::Node::start(config).await.unwrap();
    state.is_ready.set(true);

    tokio::select! {
        () = state.terminate.cancelled() => {}
        error = node.mesh().failed() => {
            if !state.may_fail.get() {
                history::violate(Invariant::NodesKeepRunning, error);
            }
        }
    }
    Box::pin(node.shutdown()).await;
}

/// A node's process, which is killed when this is dropped.
pub(crate) struct Node {
    pub(crate) name: String,
    /// The address for other nodes' seeds.
    pub(crate) address: String,
    pub(crate) machine: Rc<Machine>,
    pub(crate) process: Rc<Process>,
    key_file: PathBuf,
    state: Rc<NodeState>,
}

impl Node {
    /// Waits until the node would print its `ready` line.
    pub(crate) async fn ready(&self) {
        let description = format!("{} is ready", self.name);
        let is_ready = async || self.state.is_ready.get();
        wait_until(&description, WAIT_TIMEOUT, is_ready).await;
    }

    /// Lets the node exit with a fatal error, which otherwise fails the scenario.
    pub(crate) fn allow_failure(&self) {
        self.state.may_fail.set(true);
    }

    /// Like SIGKILL. Returns once the node's name can be started again.
    pub(crate) async fn kill(&self) {
        self.process.kill();
        self.exited().await;
    }

    /// Like SIGTERM.
    pub(crate) fn terminate(&self) {
        self.state.terminate.cancel();
    }

    /// Waits for the process to exit, and returns how long that took.
    pub(crate) async fn exited(&self) -> Duration {
        let description = format!("{} has exited", self.name);
        let has_exited = async || self.process.has_exited();
        wait_until(&description, SCENARIO_TIMEOUT, has_exited).await
    }

    /// Like SIGSTOP.
    pub(crate) fn freeze(&self) {
        let now = std::time::Instant::now();
        self.process.freeze_until(now + SCENARIO_TIMEOUT);
    }

    /// Like SIGCONT.
    pub(crate) fn resume(&self) {
        self.process.freeze_until(std::time::Instant::now());
    }

    /// Sums the series of a metric whose labels contain `filter`.
    pub(crate) fn metric(&self, name: &str, filter: &str) -> f64 {
        // An absent series sums to zero, so a misspelled name would pass a test unnoticed.
        let is_known = Metric::ALL.iter().any(|metric| {
            let suffix = name.strip_prefix(metric.name());
            matches!(suffix, Some("" | "_count" | "_sum"))
        });
        assert!(is_known, "unknown metric {name}");

        let samples = self.process.metrics().into_iter();
        samples
            .filter(|(series, _)| series.split('{').next() == Some(name) && series.contains(filter))
            .map(|(_, value)| value)
            .sum()
    }

    pub(crate) fn get(&self, path: &str) -> RequestBuilder {
        RequestBuilder::new(self.http_address(), "GET", path, String::new())
    }

    pub(crate) fn post(&self, path: &str, body: &Value) -> RequestBuilder {
        RequestBuilder::new(self.http_address(), "POST", path, body.to_string())
    }

    pub(crate) fn delete(&self, path: &str) -> RequestBuilder {
        RequestBuilder::new(self.http_address(), "DELETE", path, String::new())
    }

    fn http_address(&self) -> SocketAddr {
        SocketAddr::new(self.machine.ip, HTTP_PORT)
    }

    /// Sends a unary chat request, and returns the status and body.
    pub(crate) async fn chat(&self, body: &Value) -> (u16, Value) {
        self.post("/v1/chat/completions", body).reply().await
    }

    /// Starts a streaming chat request, which must be accepted.
    pub(crate) async fn stream(&self, body: &Value) -> SseStream {
        let mut body = body.clone();
        body["stream"] = true.into();
        let response = self.post("/v1/chat/completions", &body).send().await;
        response.into_stream().await
    }

    /// Sends a message as the command line does.
    pub(crate) async fn admin<T: DeserializeOwned>(
        &self,
        message: impl FnOnce(Reply<T>) -> AdminMessage,
    ) -> T {
        let call = admin::call(&self.address, &self.key_file, message, ADMIN_TIMEOUT);
        let result = Box::pin(call).await;
        result.unwrap_or_else(|error| panic!("admin message to {}: {error}", self.name))
    }

    /// Runs a command for adapters, weights or their writer as the command line does.
    pub(crate) async fn try_command(&self, command: &impl Serialize) -> Result<Value, AdminError> {
        let running = admin::run_command(&self.address, &self.key_file, command, ADMIN_TIMEOUT);
        Box::pin(running).await
    }

    /// Like `starling fault WORKER FAULT`. `hang` would block the whole simulation; use
    /// [`Process::hang_engines`] instead.
    pub(crate) async fn inject_fault(&self, worker: &str, fault: &str) {
        let fault: InjectedFault = fault.parse().unwrap();
        assert_ne!(fault, InjectedFault::Hang);
        self.admin(|reply| AdminMessage::InjectFault(worker.to_owned(), fault, reply))
            .await;
    }

    /// Returns what `starling SUBCOMMAND --json` prints when it asks this node.
    pub(crate) async fn inspect(&self, subcommand: &str) -> Value {
        match subcommand {
            "nodes" => self.inspect_as::<Vec<NodeRow>>(AdminMessage::Nodes).await,
            "instances" => {
                self.inspect_as::<Vec<InstanceRow>>(AdminMessage::Instances)
                    .await
            }
            "workers" => {
                self.inspect_as::<WorkersResponse>(AdminMessage::Workers)
                    .await
            }
            "plan" => self.inspect_as::<PlansResponse>(AdminMessage::Plans).await,
            "quarantine" => {
                self.inspect_as::<QuarantineResponse>(AdminMessage::Quarantine)
                    .await
            }
            _ => panic!("unknown subcommand {subcommand}"),
        }
    }

    async fn inspect_as<T: Serialize + DeserializeOwned>(
        &self,
        message: fn(Reply<T>) -> AdminMessage,
    ) -> Value {
        serde_json::to_value(self.admin(message).await).unwrap()
    }

    /// Counts the workers of the node `name` that this node can route to.
    pub(crate) async fn serving_workers(&self, name: &str) -> usize {
        let rows: Vec<InstanceRow> = self.admin(AdminMessage::Instances).await;
        rows.iter()
            .filter(|row| row.node == name && row.kind == "worker" && row.routable == "yes")
            .count()
    }

    /// Waits until this node can route to `count` workers of the node `name`.
    pub(crate) async fn wait_for_workers(&self, name: &str, count: usize) {
        let description = format!("{} routes to {count} workers of {name}", self.name);
        let is_reached = async || self.serving_workers(name).await == count;
        wait_until(&description, WAIT_TIMEOUT, is_reached).await;
    }
}

impl Drop for Node {
    fn drop(&mut self) {
        self.process.kill();
    }
}
