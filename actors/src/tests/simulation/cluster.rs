//! Runs one seed: starts the nodes, submits requests, injects faults, and checks the idle cluster.

use std::cell::RefCell;
use std::panic::catch_unwind;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{join, join_all};
use starling_cluster::limits::TCP_USER_TIMEOUT;
use starling_ids::NodeId;
use tokio::sync::oneshot;

use super::executor::{self, chance, now, sleep, sleep_until, spawn, timeout};
use super::gateway::run_request;
use super::history::{
    self, CounterRecorder, History, InjectedBug, Invariant, record, record_violation,
};
use super::invariants::check_idle;
use super::membership::{GOSSIP_INTERVAL, Membership};
use super::network::{Network, NodeIndex};
use super::node::{Node, Shared};
use super::scenario::{Fault, FaultKind, Request, Role, Scenario, generate_spec};

/// How long after its deadline a request counts as hung. Exceeds the longest freeze.
const HANG_TIMEOUT: Duration = Duration::from_secs(20);

/// How long the cluster may take to become idle. Repairing the index can take two digest intervals.
const SETTLE_TIMEOUT: Duration = Duration::from_secs(20);
const SETTLE_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Simulates `seed` on the current thread.
pub(super) fn simulate(seed: u64, bug: Option<InjectedBug>) -> History {
    history::start(bug);
    let schedule = metrics::with_local_recorder(&CounterRecorder, || {
        catch_unwind(|| executor::run(seed, run_scenario()))
    });
    if schedule.is_err() {
        record_violation(Invariant::NoPanic, "a task panicked");
    }
    let history = history::finish();
    executor::shut_down();
    History {
        schedule: schedule.unwrap_or_default(),
        ..history
    }
}

async fn run_scenario() {
    let scenario = Scenario::generate();
    record("nodes", format_args!("{:?}", scenario.nodes));
    let name = |(index, role): (usize, &Role)| {
        NodeId::new(&format!("{}-{index}", role.name())).expect("a valid name")
    };
    let names: Vec<_> = scenario.nodes.iter().enumerate().map(name).collect();

    let network = Network::new(names.clone());
    let shared = Rc::new(Shared {
        network: network.clone(),
        router: scenario.router,
        pools: Rc::default(),
    });
    let nodes: Vec<_> = (names.into_iter().zip(scenario.nodes).enumerate())
        .map(|(index, (name, role))| Node::new(index, name, role, &shared))
        .collect();
    nodes.iter().for_each(|node| node.start());

    let mut membership = Membership::new(&nodes, &network, scenario.down_after);
    membership.gossip(100);
    let cluster = Rc::new(Cluster {
        nodes,
        network,
        membership: RefCell::new(membership),
    });

    let gossiping = cluster.clone();
    spawn(&Rc::default(), async move {
        loop {
            sleep(GOSSIP_INTERVAL).await;
            gossiping.membership.borrow_mut().gossip(60);
        }
    });

    let requests = scenario.requests.into_iter();
    let requests = requests.map(|request| run_task(cluster.clone().submit(request)));
    let faults = scenario.faults.into_iter();
    let faults = faults.map(|fault| run_task(cluster.clone().inject(fault)));
    join(join_all(requests), join_all(faults)).await;

    cluster.settle().await;
    cluster.check_service().await;
}

/// Runs `future` as a task of its own.
fn run_task<T: 'static>(future: impl Future<Output = T> + 'static) -> oneshot::Receiver<T> {
    let (sender, output) = oneshot::channel();
    spawn(&Rc::default(), async move {
        sender.send(future.await).ok();
    });
    output
}

struct Cluster {
    nodes: Vec<Rc<Node>>,
    network: Arc<Network>,
    membership: RefCell<Membership>,
}

impl Cluster {
    /// Runs a request on its gateway and returns whether it completed.
    async fn submit(self: Rc<Self>, request: Request) -> bool {
        sleep_until(request.at).await;
        let id = request.id;
        let limit = request.timeout + HANG_TIMEOUT;
        let (sender, outcome) = oneshot::channel();
        if let Some(gateway) = self.nodes[request.gateway].running() {
            let client = gateway.client.clone().expect("the node is a gateway");
            let process = gateway.tasks.process.clone();
            gateway.tasks.spawn(async move {
                let completed = run_request(&client, &process, &request).await;
                sender.send(completed).ok();
            });
        } else {
            drop(sender);
        }
        match timeout(limit, outcome).await {
            Some(Ok(completed)) => return completed,
            Some(Err(_)) => record("request lost with its gateway", id),
            None => record_violation(Invariant::RequestsEnd, format!("request {id} hangs")),
        }
        false
    }

    /// Injects a fault and returns when it has ended.
    async fn inject(self: Rc<Self>, fault: Fault) {
        sleep_until(fault.at).await;
        let duration = fault.duration;
        let node = &self.nodes[fault.node];
        let peer = &self.nodes[fault.peer].name;
        record(
            format_args!("{:?} of a {}", fault.kind, node.role.name()),
            format_args!("{} for {duration:?}, peer {peer}", node.name),
        );

        let end = sleep(duration);
        let mut was_killed = false;
        match fault.kind {
            FaultKind::Crash => was_killed = self.kill(fault.node),
            FaultKind::PowerLoss => {
                self.partition(&[fault.node], duration);
                was_killed = self.kill(fault.node);
            }
            FaultKind::Freeze => {
                if let Some(running) = node.running() {
                    let frozen_until = &running.tasks.process.frozen_until;
                    frozen_until.set(frozen_until.get().max(now() + duration));
                }
            }
            FaultKind::ActorRestart => {
                node.restart_actor();
                sleep(Duration::from_millis(500)).await;
            }
            FaultKind::Partition if chance(50) => self.partition(&[fault.node], duration),
            FaultKind::Partition => self.partition(&[fault.node, fault.peer], duration),
            FaultKind::LinkOutage => {
                let link = self.network.link(fault.node, fault.peer);
                link.blocked.extend(duration);
                if duration > TCP_USER_TIMEOUT {
                    sleep(TCP_USER_TIMEOUT).await;
                    self.network.disconnect(fault.node, fault.peer);
                }
            }
            FaultKind::ConnectionReset => return self.network.disconnect(fault.node, fault.peer),
            FaultKind::Congestion => {
                for peer in 0..self.nodes.len() {
                    let link = self.network.link(fault.node, peer);
                    link.congested.extend(duration);
                }
            }
            FaultKind::EventFrameFaults => node.faults.event_frames.extend(duration),
            FaultKind::EngineEventLoss => node.faults.engine_event_loss.extend(duration),
            FaultKind::BlockCorruption => node.faults.block_corruption.extend(duration),
            FaultKind::EngineErrors => node.faults.engine_errors.extend(duration),
        }

        end.await;
        if was_killed {
            record("process restarted", &node.name);
            node.start();
        }
    }

    fn kill(&self, node: NodeIndex) -> bool {
        // Reset first, so that the guards of the dropped tasks send nothing.
        for peer in 0..self.nodes.len() {
            self.network.disconnect(node, peer);
        }
        self.nodes[node].kill()
    }

    fn partition(&self, minority: &[NodeIndex], duration: Duration) {
        let mut membership = self.membership.borrow_mut();
        for outside in (0..self.nodes.len()).filter(|node| !minority.contains(node)) {
            for inside in minority {
                membership.partition(*inside, outside, duration);
            }
        }
    }

    /// Waits until the invariants of an idle cluster hold, and reports one that never does.
    async fn settle(&self) {
        let deadline = now() + SETTLE_TIMEOUT;
        // Frames in transit could still change the state that is checked.
        sleep_until(self.network.last_arrival()).await;
        loop {
            sleep(SETTLE_CHECK_INTERVAL).await;
            if !self.membership.borrow_mut().gossip(100) {
                continue;
            }
            match check_idle(&self.nodes).await {
                Ok(()) => return record("idle", ""),
                Err(violation) if now() >= deadline => {
                    return record_violation(violation.invariant, violation.detail);
                }
                Err(_) => {}
            }
        }
    }

    async fn check_service(self: &Rc<Self>) {
        for gateway in self.nodes.iter().filter(|node| node.role == Role::Gateway) {
            let request = Request {
                id: 1_000 + gateway.index,
                at: now(),
                gateway: gateway.index,
                spec: generate_spec(&[]),
                tenant: "light",
                priority: 0,
                timeout: Duration::from_secs(10),
                cancel_after: None,
            };
            if !self.clone().submit(request).await {
                let detail = format!("{} failed a request", gateway.name);
                record_violation(Invariant::ServiceRecovers, detail);
            }
        }
    }
}
