//! One run of a workload, with one seed and one value of `--mechanisms`.

use std::time::Duration;

use futures::future::{join, join_all};
use rand::SeedableRng;
use rand::rngs::StdRng;
use starling::config::Key;
use starling_engine::simulated::faults::InjectedFault;
use starling_engine::simulated::{LatencyCurve, LinearCoefficients, TimingModel};
use starling_protocol::disagg::WorkerRole;
use tokio::time::{Instant, sleep};

use super::clients::ClientGroup;
use crate::cluster::{Cluster, Member, eventually};
use crate::history::{self, Invariant};
use crate::scenario::{NodeSpec, Scenario};
use crate::{disturbance, run};

/// Slow engines are loaded by few requests and tokens, which saves CPU time.
const STEP_TIMES: LinearCoefficients = LinearCoefficients {
    step_ms: 100.0,
    prefill_token_ms: 1.0,
    attention_million_ms: 0.0,
    decode_sequence_ms: 2.0,
    context_token_ms: 0.0,
};
const MACHINE_DOWNTIME: Duration = Duration::from_secs(8);
/// Covers the router's next tick, which counts its last interventions.
const METRICS_DELAY: Duration = Duration::from_secs(1);

/// Something that happens to the worker with the given index.
#[derive(Debug, Clone)]
pub(super) enum Event {
    EngineFault(usize, InjectedFault),
    MachineLoss(usize),
}

/// A cluster and its load. Each worker caches 4,096 tokens.
#[derive(Debug)]
pub(super) struct Workload {
    pub(super) name: &'static str,
    /// The time in which clients send requests, and in which responses count as goodput.
    pub(super) window: Duration,
    pub(super) clients: Vec<ClientGroup>,
    /// Each with its time in seconds.
    pub(super) events: Vec<(u64, Event)>,
    pub(super) num_workers: u16,
    /// Otherwise the cluster is one node, which is cheaper to simulate.
    pub(super) has_node_per_worker: bool,
    pub(super) max_num_seqs: u32,
    pub(super) has_api_keys: bool,
    /// Set if agents may be held for this long, in which case p99 is not compared.
    pub(super) wait_target: Option<Duration>,
    pub(super) flags: Vec<(Key, String)>,
}

impl Workload {
    pub(super) fn new(name: &'static str, window_secs: u64, clients: Vec<ClientGroup>) -> Self {
        Self {
            name,
            window: Duration::from_secs(window_secs),
            clients,
            events: Vec::new(),
            num_workers: 2,
            has_node_per_worker: false,
            max_num_seqs: 8,
            has_api_keys: true,
            wait_target: None,
            flags: Vec::new(),
        }
    }

    /// Runs a trial, prints the nodes' logs and the report, and exits.
    pub(super) fn simulate(self, seed: u64, modes: &str) {
        let scenario = self.to_scenario(modes);
        run::simulate_with(
            seed,
            || scenario,
            async move |cluster| self.exercise(cluster, seed).await,
        );
    }

    fn to_scenario(&self, modes: &str) -> Scenario {
        let node = |roles, num_workers| NodeSpec {
            roles,
            num_workers,
            worker_role: WorkerRole::Both,
        };
        let nodes = if self.has_node_per_worker {
            let workers = vec![node("worker", 1); self.num_workers.into()];
            [vec![node("gateway,router", 1)], workers].concat()
        } else {
            vec![node("gateway,router,worker", self.num_workers)]
        };

        let mut features = vec![
            (Key::mechanisms, modes.to_owned()),
            (Key::max_num_seqs, self.max_num_seqs.to_string()),
            (Key::planner, "off".to_owned()),
        ];
        features.extend(self.flags.clone());
        if let Some(target) = self.wait_target {
            features.push((Key::max_session_wait, target.as_secs().to_string()));
        }

        Scenario {
            nodes,
            features,
            timing: TimingModel {
                curve: LatencyCurve::Terms(STEP_TIMES),
                ..TimingModel::default()
            },
            has_tenants: self.has_api_keys,
            ..Scenario::default()
        }
    }

    async fn exercise(&self, cluster: &Cluster, seed: u64) {
        join_all(cluster.members.iter().map(Member::start)).await;
        eventually(Invariant::ServiceReturns, async || {
            run::check_workers(cluster).await
        })
        .await;

        // The nodes draw from the thread's generator, and differently in each configuration.
        let mut rng = StdRng::seed_from_u64(seed);
        let gateway = &cluster.members[0].http;
        let end = Instant::now() + self.window;
        let groups = self.clients.iter();
        let load = groups.map(|group| group.run(gateway, StdRng::from_rng(&mut rng), end));
        let events = self.events.iter().map(async |(secs, event)| {
            sleep(Duration::from_secs(*secs)).await;
            apply(cluster, event).await;
        });

        join(join_all(load), join_all(events)).await;
        sleep(METRICS_DELAY).await;
    }
}

async fn apply(cluster: &Cluster, event: &Event) {
    history::record("event", format!("{event:?}"));
    let members = cluster.with_role("worker").into_iter();
    let workers: Vec<_> = members
        .flat_map(|member| std::iter::repeat(member).zip(member.workers()))
        .collect();

    match event {
        Event::EngineFault(index, fault) => {
            let (member, worker) = &workers[*index];
            let message = disturbance::set_fault(fault.clone());
            disturbance::command_to(cluster, member, worker, message).await;
        }
        Event::MachineLoss(index) => workers[*index].0.crash(MACHINE_DOWNTIME).await,
    }
}
