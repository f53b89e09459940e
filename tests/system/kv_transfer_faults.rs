//! Kills, freezes or partitions either side of a KV transfer at a seeded random time.
//!
//! The cluster has a gateway, a prefill worker and a decode worker. Fault times cover every phase
//! of a disaggregated request. The simulated engine's output depends on its KV bytes, so a corrupt
//! block changes the text. `STARLING_TRANSFER_FAULTS` sets the number of runs per test and
//! `STARLING_TRANSFER_SEED` the first seed.

use std::time::{Duration, Instant};

use serde_json::Value;

use crate::support::harness::{
    Cluster, Node, WAIT_TIMEOUT, fixed_length_request, post, wait_until,
};
use crate::support::network::cluster::NetworkCluster;

const ZERO_WHEN_IDLE: [&str; 6] = [
    "starling_transfer_leases_open",
    "starling_worker_kv_blocks_pinned",
    "starling_worker_sequences_running",
    "starling_worker_sequences_waiting",
    "starling_router_reservations",
    "starling_gateway_requests_in_flight",
];
const WORKERS: [(&str, &str); 2] = [("producer", "prefill"), ("consumer", "decode")];
/// A small token budget spreads prefill over many steps.
const SLOW_PREFILL_ARGS: [&str; 4] = ["--workers", "1", "--max-num-batched-tokens", "64"];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Fault {
    Kill,
    Freeze,
    Partition,
}

/// Whether nodes share the loopback interface or each have a network namespace.
enum Topology {
    Loopback(Cluster),
    Namespaces(NetworkCluster),
}

impl Topology {
    fn cluster(&self) -> &Cluster {
        match self {
            Self::Loopback(cluster) => cluster,
            Self::Namespaces(namespaces) => &namespaces.cluster,
        }
    }

    async fn start(&self, host: usize, name: &str, seed: Option<&Node>, args: &[&str]) -> Node {
        match self {
            Self::Namespaces(namespaces) => {
                namespaces
                    .start(host, name, if seed.is_some() { &[0] } else { &[] }, args)
                    .await
            }
            Self::Loopback(cluster) => {
                let http = ["--http", "127.0.0.1:0"];
                let subcommand = match seed {
                    None => vec!["up", "--bind", "127.0.0.1:0"],
                    Some(seed) => vec!["join", &seed.address],
                };
                cluster
                    .launch(name, &[&subcommand[..], &http].concat(), args)
                    .ready()
                    .await
            }
        }
    }
}

struct Fixture {
    topology: Topology,
    gateway: Node,
    workers: [Node; 2],
    worker_args: &'static [&'static str],
    /// A separate single-node cluster that produces the expected outputs.
    reference: Node,
    request_count: u64,
    /// Latency of a disaggregated request without faults.
    baseline_latency: Duration,
}

fn splitmix64(state: &mut u64) -> u64 {
    *state = state.wrapping_add(0x9E37_79B9_7F4A_7C15);
    let mixed = (*state ^ (*state >> 30)).wrapping_mul(0xBF58_476D_1CE4_E5B9);
    let mixed = (mixed ^ (mixed >> 27)).wrapping_mul(0x94D0_49BB_1331_11EB);
    mixed ^ (mixed >> 31)
}

#[expect(
    clippy::disallowed_methods,
    reason = "environment variables select the run count and seed"
)]
fn env_number(name: &str, default: u64) -> u64 {
    std::env::var(name)
        .ok()
        .and_then(|text| text.parse().ok())
        .unwrap_or(default)
}

async fn start_worker(
    topology: &Topology,
    worker_index: usize,
    gateway: &Node,
    extra_args: &[&str],
) -> Node {
    let (name, role) = WORKERS[worker_index];
    let args = ["--role", "worker", "--worker-role", role];
    topology
        .start(
            worker_index + 1,
            name,
            Some(gateway),
            &[&args[..], &SLOW_PREFILL_ARGS, extra_args].concat(),
        )
        .await
}

impl Fixture {
    async fn new(topology: Topology, worker_args: &'static [&'static str]) -> Self {
        let gateway = topology
            .start(0, "gateway", None, &["--role", "router,gateway"])
            .await;
        let workers = [
            start_worker(&topology, 0, &gateway, worker_args).await,
            start_worker(&topology, 1, &gateway, worker_args).await,
        ];
        let reference = topology.cluster().up("reference", &SLOW_PREFILL_ARGS).await;

        let mut fixture = Self {
            topology,
            gateway,
            workers,
            worker_args,
            reference,
            request_count: 0,
            baseline_latency: Duration::from_secs(1),
        };
        fixture.wait_for_disaggregation().await;

        let body = fixture.next_request();
        let started = Instant::now();
        let (status, response) = fixture.gateway.chat(&body).await;
        assert_eq!(status, 200, "{response}");
        fixture.baseline_latency = started.elapsed();
        eprintln!(
            "disaggregated request latency: {:?}",
            fixture.baseline_latency
        );

        fixture
    }

    /// Builds a long prompt with a unique prefix.
    fn next_request(&mut self) -> Value {
        self.request_count += 1;
        let prompt_id = self.request_count;
        let phrases = (0..160).map(|index| {
            format!(
                "stone {prompt_id} beside {} and water",
                (index * index + prompt_id) % 97
            )
        });
        fixed_length_request(
            &self.reference.model,
            &format!("{prompt_id}: {}", phrases.collect::<Vec<_>>().join(", ")),
            12,
        )
    }

    /// Sends requests until one uses disaggregated prefill.
    async fn wait_for_disaggregation(&mut self) {
        let started = Instant::now();

        loop {
            let labels = "kind=\"remote_prefill\",outcome=\"complete\"";
            let before = self.workers[1]
                .metric("starling_worker_remote_kv_requests_total", labels)
                .await;
            let request = self.next_request();
            let response = self.gateway.chat(&request).await;
            // Just after a fault the gateway may know of no worker yet.
            let after = self.workers[1]
                .metric("starling_worker_remote_kv_requests_total", labels)
                .await;
            if response.0 == 200 && after > before {
                return;
            }

            if started.elapsed() >= WAIT_TIMEOUT {
                let rows = self
                    .topology
                    .cluster()
                    .inspect("instances", &self.gateway)
                    .await;
                panic!(
                    "no request used disaggregated prefill: {response:?}\n{rows}\n{}",
                    self.gateway.log_tail()
                );
            }
            tokio::time::sleep(Duration::from_millis(50)).await;
        }
    }

    /// Sends requests until one uses `transport`.
    async fn wait_for_transport(&mut self, transport: &str) {
        let label = format!("transport=\"{transport}\"");
        let name = "starling_transfer_bytes_total";
        let started = Instant::now();

        while self.workers[1].metric(name, &label).await == 0.0 {
            assert!(
                started.elapsed() < WAIT_TIMEOUT,
                "{}",
                self.workers[1].log_tail()
            );
            self.wait_for_disaggregation().await;
        }
    }

    async fn inject(&self, fault: Fault, worker_index: usize) {
        match (fault, &self.topology) {
            (Fault::Kill, _) => self.workers[worker_index].signal("KILL").await,
            (Fault::Freeze, _) => self.workers[worker_index].signal("STOP").await,
            (Fault::Partition, Topology::Namespaces(namespaces)) => {
                namespaces.partition(&[worker_index + 1], &[0, 2 - worker_index])
            }
            (Fault::Partition, Topology::Loopback(_)) => {
                unreachable!("loopback cannot be partitioned")
            }
        }
    }

    async fn recover(&mut self, fault: Fault, worker_index: usize) {
        match (fault, &self.topology) {
            (Fault::Kill, topology) => {
                self.workers[worker_index].child.wait().await.unwrap();
                self.workers[worker_index] =
                    start_worker(topology, worker_index, &self.gateway, self.worker_args).await;
            }
            (Fault::Freeze, _) => self.workers[worker_index].signal("CONT").await,
            (Fault::Partition, Topology::Namespaces(namespaces)) => namespaces.heal(),
            (Fault::Partition, Topology::Loopback(_)) => {}
        }
    }

    /// Returns the time until the node has released all request resources.
    async fn wait_until_idle(&self, node: &Node) -> Duration {
        let is_idle = async || {
            for name in ZERO_WHEN_IDLE {
                if node.metric(name, "").await != 0.0 {
                    return false;
                }
            }
            true
        };
        wait_until(&format!("{} is idle", node.name), WAIT_TIMEOUT, is_idle).await
    }

    /// Runs one request with a fault. Returns how long the healthy nodes took to release its
    /// resources after the response, and how long the faulted node took after recovering.
    #[expect(
        clippy::disallowed_methods,
        reason = "the request task is joined after the fault is injected"
    )]
    async fn run_with_fault(
        &mut self,
        fault: Fault,
        worker_index: usize,
        delay: Duration,
    ) -> (Duration, Duration) {
        let body = self.next_request();
        let (status, expected) = self.reference.chat(&body).await;
        assert_eq!(status, 200, "{expected}");

        let url = self.gateway.url("/v1/chat/completions");
        let request_task = tokio::spawn(async move { post(&url, &body).await });
        // The sleep sets the timing of the fault.
        tokio::time::sleep(delay).await;
        self.inject(fault, worker_index).await;

        let result = tokio::time::timeout(WAIT_TIMEOUT, request_task).await;
        let (status, response) = result
            .unwrap_or_else(|_| panic!("request timed out\n{}", self.gateway.log_tail()))
            .unwrap();
        assert_eq!(status, 200, "{response}\n{}", self.gateway.log_tail());
        let text = |response: &Value| response["choices"][0]["message"]["content"].clone();
        assert_eq!(
            text(&response),
            text(&expected),
            "output mismatch\n{}",
            self.gateway.log_tail()
        );

        let healthy_release_time = self
            .wait_until_idle(&self.workers[1 - worker_index])
            .await
            .max(self.wait_until_idle(&self.gateway).await);

        self.recover(fault, worker_index).await;
        let faulted_release_time = self.wait_until_idle(&self.workers[worker_index]).await;

        for node in self.workers.iter_mut().chain([&mut self.gateway]) {
            assert!(
                node.child.try_wait().unwrap().is_none(),
                "{} exited unexpectedly\n{}",
                node.name,
                node.log_tail()
            );
        }

        (healthy_release_time, faulted_release_time)
    }
}

/// Injects one fault per run, cycling through both workers and all `kinds`.
async fn run_fault_schedule(mut fixture: Fixture, kinds: &[Fault], default_runs: u64) {
    let runs = env_number("STARLING_TRANSFER_FAULTS", default_runs);
    let first_seed = env_number("STARLING_TRANSFER_SEED", 1);

    let mut slowest = [Duration::ZERO; 2];
    let mut counts = std::collections::BTreeMap::<String, u32>::new();
    for seed in first_seed..first_seed + runs {
        let mut state = seed;
        let worker_index = (seed % 2) as usize;
        let fault = kinds[(seed / 2) as usize % kinds.len()];
        let delay = fixture
            .baseline_latency
            .mul_f64(1.1 * (splitmix64(&mut state) % 1_000) as f64 / 1_000.0);
        eprintln!(
            "seed {seed}: {fault:?} {} after {delay:?}",
            WORKERS[worker_index].0
        );

        let (healthy_release_time, faulted_release_time) =
            fixture.run_with_fault(fault, worker_index, delay).await;
        slowest = [
            slowest[0].max(healthy_release_time),
            slowest[1].max(faulted_release_time),
        ];
        *counts
            .entry(format!("{} {fault:?}", WORKERS[worker_index].0))
            .or_default() += 1;

        fixture.wait_for_disaggregation().await;
    }

    eprintln!(
        "{runs} runs: {counts:?}; max release time: healthy {:?}, faulted {:?}",
        slowest[0], slowest[1]
    );
}

#[tokio::test(flavor = "multi_thread")]
async fn kill_or_freeze_during_shm_transfer_leaks_nothing() {
    let topology = Topology::Loopback(Cluster::new().await);
    let mut fixture = Fixture::new(topology, &[]).await;
    fixture.wait_for_transport("shm").await;
    run_fault_schedule(fixture, &[Fault::Kill, Fault::Freeze], 4).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn kill_or_freeze_during_tcp_transfer_leaks_nothing() {
    let topology = Topology::Loopback(Cluster::new().await);
    let mut fixture = Fixture::new(topology, &["--kv-transport", "tcp"]).await;
    fixture.wait_for_transport("tcp").await;
    run_fault_schedule(fixture, &[Fault::Kill, Fault::Freeze], 4).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn partition_kill_or_freeze_during_transfer_leaks_nothing() {
    let topology = Topology::Namespaces(NetworkCluster::new(3).await);
    let mut fixture = Fixture::new(topology, &[]).await;
    fixture.wait_for_transport("tcp").await;
    run_fault_schedule(fixture, &[Fault::Partition, Fault::Freeze, Fault::Kill], 6).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn ucx_on_one_machine_survives_killed_peers() {
    let topology = Topology::Loopback(Cluster::new().await);
    let args = &["--allow-unencrypted-kv", "--kv-transport", "ucx"];
    let mut fixture = Fixture::new(topology, args).await;
    fixture.wait_for_transport("ucx").await;
    run_fault_schedule(fixture, &[Fault::Kill], 2).await;
}
