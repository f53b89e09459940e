//! Chaos test: injects seeded random process faults while clients stream completions.
//!
//! Two gateways, two routers and four simulated workers. Routers and workers are killed, terminated
//! or frozen and then recover; one router and one aggregated worker are always healthy. Every
//! output must equal that of the undisturbed cluster, and nothing may leak. `STARLING_CHAOS_SEED`
//! and `STARLING_CHAOS_SECONDS` select the schedule and its length.

use std::cell::Cell;
use std::time::{Duration, Instant};

use futures::future::join_all;
use rand::rngs::StdRng;
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use serde_json::Value;
use tokio::time::{sleep, timeout};

use crate::support::harness::{
    Cluster, Node, SseStream, WAIT_TIMEOUT, client, fixed_length_request, wait_until,
};
use crate::support::ports::free_addresses;

const API_KEY: &str = "chaos-test-key";
const CLIENTS: usize = 12;
const MAX_RSS_GROWTH_KIB: u64 = 150 << 10;
const MAX_FD_GROWTH: usize = 40;

/// Node names and flags. The nodes after the gateways form pairs (fault domains), and at most one
/// node of each pair is faulty at a time.
const TOPOLOGY: [(&str, &[&str]); 8] = [
    ("g0", &["--role", "gateway"]),
    ("g1", &["--role", "gateway"]),
    ("r0", &["--role", "router"]),
    ("r1", &["--role", "router"]),
    ("w0", &["--role", "worker", "--worker-role", "both"]),
    ("w1", &["--role", "worker", "--worker-role", "both"]),
    ("w2", &["--role", "worker", "--worker-role", "decode"]),
    ("w3", &["--role", "worker", "--worker-role", "prefill"]),
];

const ZERO_WHEN_IDLE: [&str; 10] = [
    "starling_gateway_permits_in_use",
    "starling_gateway_requests_in_flight",
    "starling_router_queue_depth",
    "starling_router_reservations",
    "starling_streams_open",
    "starling_stream_credit_bytes_outstanding",
    "starling_transfer_leases_open",
    "starling_worker_kv_blocks_pinned",
    "starling_worker_sequences_running",
    "starling_worker_sequences_waiting",
];

#[derive(Debug, Clone, Copy)]
enum Fault {
    Kill,
    Terminate,
    Freeze,
}

struct Deployment {
    cluster: Cluster,
    /// Each node's address for cluster traffic, in the order of `TOPOLOGY`.
    addresses: [String; TOPOLOGY.len()],
}

impl Deployment {
    async fn new() -> Self {
        let cluster = Cluster::new().await;
        std::fs::write(
            cluster.path().join("api-keys"),
            format!("{API_KEY} scopes=pin\n"),
        )
        .unwrap();
        let addresses = free_addresses().map(|address| address.to_string());
        Self { cluster, addresses }
    }

    async fn start(&self, name: &str) -> Node {
        let index = TOPOLOGY
            .iter()
            .position(|(known, _)| *known == name)
            .unwrap();
        let keys = self.cluster.path().join("api-keys");
        let mut command = vec![
            "up",
            "--bind",
            &self.addresses[index],
            "--http",
            "127.0.0.1:0",
            "--workers",
            "1",
        ];
        command.extend(["--api-keys-file", keys.to_str().unwrap()]);
        if index > 0 {
            command.extend(["--seeds", &self.addresses[0]]);
        }
        self.cluster
            .launch(name, &command, TOPOLOGY[index].1)
            .ready()
            .await
    }

    /// Injects one fault at a time until `duration` has passed and each kind of fault has occurred.
    async fn inject_faults(&self, domain: &mut [Node], mut rng: StdRng, duration: Duration) {
        let started = Instant::now();
        let kinds = [Fault::Kill, Fault::Terminate, Fault::Freeze];
        for (count, fault) in kinds
            .into_iter()
            .cycle()
            .skip(rng.random_range(0..kinds.len()))
            .enumerate()
        {
            if count >= kinds.len() && started.elapsed() >= duration {
                break;
            }

            sleep(Duration::from_millis(rng.random_range(1_000..4_000))).await;
            let node = &mut domain[rng.random_range(0..domain.len())];
            let outage =
                Duration::from_millis(*[0, 500, 2_000, 5_000, 12_000].choose(&mut rng).unwrap())
                    .min(duration / 4);
            eprintln!(
                "{:.1?}: {fault:?} {} for {outage:?}",
                started.elapsed(),
                node.name
            );

            assert_eq!(
                node.child.try_wait().unwrap(),
                None,
                "{} exited on its own",
                node.name
            );

            match fault {
                Fault::Kill => node.child.kill().await.unwrap(),
                Fault::Terminate => {
                    node.signal("TERM").await;
                    let status = timeout(WAIT_TIMEOUT, node.child.wait())
                        .await
                        .expect("shutdown hung")
                        .unwrap();
                    assert!(status.success(), "{}: {status}", node.name);
                }
                Fault::Freeze => node.signal("STOP").await,
            }

            sleep(outage).await;
            match fault {
                Fault::Freeze => node.signal("CONT").await,
                Fault::Kill | Fault::Terminate => *node = self.start(&node.name).await,
            }
            wait_until_healthy(node).await;
        }
    }
}

struct Sample {
    request: Value,
    expected: String,
}

/// Streams one completion, optionally pinned to a worker, and returns its text.
async fn complete(gateway: &Node, body: &Value, worker: Option<&str>) -> Result<String, String> {
    let mut request = client()
        .post(gateway.url("/v1/chat/completions"))
        .bearer_auth(API_KEY)
        .timeout(WAIT_TIMEOUT);
    if let Some(worker) = worker {
        request = request.header("x-starling-worker", worker);
    }

    let response = request
        .json(body)
        .send()
        .await
        .map_err(|error| format!("{error:?}"))?;

    if response.status() != 200 {
        return Err(format!(
            "{}: {:?}",
            response.status(),
            response.text().await
        ));
    }

    let output = SseStream::from(response).read_to_end().await;
    if output.done && output.finish_reason.is_some() && output.error.is_none() {
        Ok(output.text)
    } else {
        Err(format!("incomplete stream: {output:?}"))
    }
}

/// Records the outputs of the undisturbed cluster for prompts with shared prefixes of several
/// lengths.
async fn record_samples(gateway: &Node, rng: &mut StdRng) -> Vec<Sample> {
    let mut requests = Vec::new();
    for words in [4, 100, 600, 1_500] {
        let prefix: Vec<String> = (0..words)
            .map(|_| rng.random_range(0..10_000).to_string())
            .collect();
        for tokens in [20, 80, 200] {
            let mut request = fixed_length_request(
                "simulated",
                &format!("{} {tokens}", prefix.join(" ")),
                tokens,
            );
            request["stream"] = true.into();
            requests.push(request);
        }
    }
    let record = async |request| Sample {
        expected: complete(gateway, &request, None).await.unwrap(),
        request,
    };
    join_all(requests.into_iter().map(record)).await
}

/// Replays samples until `stop` is set and returns the number of completed requests. Half of the
/// requests use a random cache salt to miss the prefix cache.
async fn run_client(
    gateways: &[Node],
    samples: &[Sample],
    mut rng: StdRng,
    stop: &Cell<bool>,
) -> usize {
    let mut completed = 0;
    while !stop.get() {
        let sample = samples.choose(&mut rng).unwrap();
        let gateway = gateways.choose(&mut rng).unwrap();
        let mut request = sample.request.clone();
        if rng.random() {
            request["cache_salt"] = rng.random::<u64>().to_string().into();
        }

        assert_eq!(
            complete(gateway, &request, None).await.as_ref(),
            Ok(&sample.expected),
            "at {}",
            gateway.name
        );

        completed += 1;
        sleep(Duration::from_millis(100)).await;
    }

    completed
}

async fn wait_until_healthy(node: &Node) {
    let healthy = async || {
        client()
            .get(node.url("/health"))
            .send()
            .await
            .is_ok_and(|reply| reply.status() == 200)
    };
    wait_until(&format!("{} is healthy", node.name), WAIT_TIMEOUT, healthy).await;
}

async fn wait_until_converged_and_idle(nodes: &[Node]) {
    for node in nodes {
        wait_until_healthy(node).await;
        let converged =
            async || node.metric("starling_gossip_members", "").await as usize == nodes.len();
        wait_until(
            &format!("{} sees every member", node.name),
            WAIT_TIMEOUT,
            converged,
        )
        .await;
        for gauge in ZERO_WHEN_IDLE {
            wait_until(
                &format!("{gauge} is 0 on {}", node.name),
                WAIT_TIMEOUT,
                async || node.metric(gauge, "").await == 0.0,
            )
            .await;
        }
    }
}

fn open_fds(node: &Node) -> usize {
    std::fs::read_dir(format!("/proc/{}/fd", node.pid))
        .unwrap()
        .count()
}

fn env_number(name: &str, default: u64) -> u64 {
    std::env::var_os(name).map_or(default, |value| {
        value.to_string_lossy().parse().expect(name)
    })
}

#[tokio::test(flavor = "multi_thread")]
async fn streams_survive_killed_terminated_and_frozen_nodes() {
    let seed = env_number("STARLING_CHAOS_SEED", 1);
    let duration = Duration::from_secs(env_number("STARLING_CHAOS_SECONDS", 10));
    eprintln!(
        "STARLING_CHAOS_SEED={seed} STARLING_CHAOS_SECONDS={}",
        duration.as_secs()
    );
    let mut rng = StdRng::seed_from_u64(seed);
    let deployment = Deployment::new().await;
    let mut nodes = Vec::new();
    for (name, _) in TOPOLOGY {
        nodes.push(deployment.start(name).await);
    }
    wait_until_converged_and_idle(&nodes).await;
    let samples = record_samples(&nodes[0], &mut rng).await;
    let baseline: Vec<_> = nodes
        .iter()
        .map(|node| (node.resident_kib(), open_fds(node)))
        .collect();

    let (gateways, targets) = nodes.split_at_mut(2);
    let stop = Cell::new(false);
    let load = join_all(
        (0..CLIENTS).map(|_| run_client(gateways, &samples, StdRng::from_rng(&mut rng), &stop)),
    );
    let faults =
        async {
            let domains = targets.chunks_mut(2);
            join_all(domains.map(|domain| {
                deployment.inject_faults(domain, StdRng::from_rng(&mut rng), duration)
            }))
            .await;
            stop.set(true);
        };
    let (completed, ()) = tokio::join!(load, faults);
    eprintln!("{} streams completed", completed.iter().sum::<usize>());

    for gateway in gateways.iter() {
        for worker in ["w0/0", "w1/0", "w2/0"] {
            let Sample { request, expected } = &samples[0];
            let is_serving =
                async || complete(gateway, request, Some(worker)).await.as_ref() == Ok(expected);
            wait_until(
                &format!("{} can use {worker}", gateway.name),
                WAIT_TIMEOUT,
                is_serving,
            )
            .await;
        }
    }
    wait_until_converged_and_idle(&nodes).await;
    for (node, (rss_kib, fds)) in nodes.iter().zip(baseline) {
        assert!(
            node.resident_kib() <= rss_kib + MAX_RSS_GROWTH_KIB,
            "{} leaks memory",
            node.name
        );
        assert!(
            open_fds(node) <= fds + MAX_FD_GROWTH,
            "{} leaks file descriptors",
            node.name
        );
        let log =
            std::fs::read_to_string(deployment.cluster.path().join(format!("{}.log", node.name)))
                .unwrap();
        assert_eq!(
            log.lines().find(|line| line.contains("panicked")),
            None,
            "in the log of {}",
            node.name
        );
    }
}
