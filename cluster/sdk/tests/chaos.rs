//! Chaos test: three nodes make every kind of call while nodes and actors crash and restart.
//!
//! Every call must complete with a response or a typed error. Afterwards, calls must succeed and
//! the in-flight gauges must return to zero. This is a separate binary because metrics are
//! process-wide. `STARLING_CHAOS_ROUNDS` sets the number of injected faults.
#![allow(clippy::unwrap_used)] // Test helpers may unwrap.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use metrics::{
    Counter, Gauge, GaugeFn, Histogram, Key, KeyName, Metadata, Recorder, SharedString, Unit,
};
use starling_cluster::security::ClusterKey;
use starling_cluster::supervision::Restart;
use starling_cluster::transport::stream::RpcError;
use starling_sdk::{
    Actor, ActorContext, CallError, Endpoint, JoinConfig, Lifetime, Mesh, Receiver, RemoteActor,
    SendError, Sender, ServedEndpoint, SpawnOptions, current_call, emit,
};
use tokio::task::JoinSet;
use tokio::time::timeout;

const TEST_TIMEOUT: Duration = Duration::from_secs(90);
const CALL_TIMEOUT: Duration = Duration::from_secs(3);
const HANG_TIMEOUT: Duration = Duration::from_secs(60);

/// Sums of all gauges, by name.
#[derive(Clone, Default)]
struct Gauges(Arc<Mutex<BTreeMap<String, f64>>>);

struct NamedGauge(Gauges, String);

impl GaugeFn for NamedGauge {
    fn increment(&self, value: f64) {
        *self.0.0.lock().unwrap().entry(self.1.clone()).or_default() += value;
    }

    fn decrement(&self, value: f64) {
        self.increment(-value);
    }

    fn set(&self, _value: f64) {}
}

impl Recorder for Gauges {
    fn describe_counter(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}
    fn describe_gauge(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}
    fn describe_histogram(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn register_counter(&self, _: &Key, _: &Metadata<'_>) -> Counter {
        Counter::noop()
    }

    fn register_gauge(&self, key: &Key, _: &Metadata<'_>) -> Gauge {
        Gauge::from_arc(Arc::new(NamedGauge(self.clone(), key.name().to_owned())))
    }

    fn register_histogram(&self, _: &Key, _: &Metadata<'_>) -> Histogram {
        Histogram::noop()
    }
}

/// Deterministic random number generator.
struct XorShift(u64);

impl XorShift {
    fn next_below(&mut self, bound: u64) -> u64 {
        self.0 ^= self.0 << 13;
        self.0 ^= self.0 >> 7;
        self.0 ^= self.0 << 17;
        self.0 % bound
    }
}

/// Keeps a running sum. Panics on zero.
struct Sum(u64);

impl Actor for Sum {
    type Request = u64;
    type Reply = u64;

    async fn handle(&mut self, amount: u64, _: &mut ActorContext<Self>) -> Result<u64, RpcError> {
        assert!(amount > 0, "injected panic");
        self.0 += amount;
        Ok(self.0)
    }
}

fn endpoint<Req, Resp>(mesh: &Mesh, name: &str) -> Endpoint<Req, Resp> {
    mesh.namespace("chaos")
        .unwrap()
        .component("c")
        .unwrap()
        .endpoint(name)
        .unwrap()
}

struct TestNode {
    mesh: Mesh,
    _served: Vec<ServedEndpoint>,
}

async fn start(key: &ClusterKey, name: &str, dir: &Path, seed: Option<&Mesh>) -> TestNode {
    let bind = "127.0.0.1:0".parse().unwrap();
    let mut config = JoinConfig::new(name)
        .key(key.clone())
        .bind(bind)
        .data_dir(dir.join(name));
    if let Some(seed) = seed {
        config = config.seed(seed.address().to_string());
    }
    let mesh = Mesh::join(config).await.unwrap();
    mesh.register_factory("sum", |from: u64| Ok(Sum(from)));

    let sum = mesh
        .spawn("sum", Restart::Permanent, || Sum(0))
        .await
        .unwrap();
    let unary = endpoint::<u64, u64>(&mesh, "one").serve(move |amount| {
        let sum = sum.clone();
        async move {
            assert!(current_call().is_some());
            if amount % 7 == 3 {
                return Err(RpcError::overloaded("not now"));
            }
            sum.call(amount).await
        }
    });

    let streaming = endpoint::<u64, u64>(&mesh, "many").serve_stream(|count| async move {
        Ok(emit(move |out| async move {
            for n in 0..count {
                out.send(n).await?;
                if n % 64 == 0 {
                    tokio::time::sleep(Duration::from_millis(1)).await;
                }
            }
            Ok(())
        }))
    });

    let duplex = endpoint::<u64, u64>(&mesh, "both").serve_duplex(double_numbers);
    TestNode {
        mesh,
        _served: vec![unary.unwrap(), streaming.unwrap(), duplex.unwrap()],
    }
}

async fn double_numbers(mut numbers: Receiver<u64>, doubled: Sender<u64>) -> Result<(), RpcError> {
    while let Some(number) = numbers.next().await {
        doubled.send(&(number? * 2)).await?;
    }
    Ok(())
}

#[derive(Default)]
struct CallStats {
    succeeded: AtomicU64,
    failed: AtomicU64,
    errors: Mutex<BTreeMap<String, u64>>,
}

impl CallStats {
    fn record<T>(&self, label: &str, outcome: Result<T, String>) {
        match outcome {
            Ok(_) => self.succeeded.fetch_add(1, Ordering::Relaxed),
            Err(error) => {
                *self
                    .errors
                    .lock()
                    .unwrap()
                    .entry(format!("{label}: {error}"))
                    .or_default() += 1;
                self.failed.fetch_add(1, Ordering::Relaxed)
            }
        };
    }
}

/// Returns the error's variant name without its fields.
fn error_variant(error: &CallError) -> String {
    let text = format!("{error:?}");
    text.split(['{', '"'])
        .next()
        .unwrap_or("")
        .trim_end_matches([' ', '('])
        .to_owned()
}

async fn call_unary(mesh: &Mesh, n: u64, deadline: Duration) -> Result<u64, CallError> {
    endpoint::<u64, u64>(mesh, "one")
        .client()
        .deadline(deadline)
        .unary(&n)
        .await
}

async fn call_streaming(mesh: &Mesh, n: u64, deadline: Duration) -> Result<(), CallError> {
    let mut responses = endpoint::<u64, u64>(mesh, "many")
        .client()
        .deadline(deadline)
        .stream(&n)
        .await?;
    let mut next = 0;
    while let Some(response) = responses.next().await {
        assert_eq!(
            response?, next,
            "responses must arrive in order, exactly once"
        );
        next += 1;
        if n.is_multiple_of(5) && next == n / 2 {
            return Ok(());
        }
    }
    assert_eq!(next, n, "stream ended early");
    Ok(())
}

async fn call_duplex(mesh: &Mesh, n: u64, deadline: Duration) -> Result<(), CallError> {
    let mut call = endpoint::<u64, u64>(mesh, "both")
        .client()
        .deadline(deadline)
        .duplex()
        .await?;
    for number in 0..n {
        call.send(&number).await?;
        if n.is_multiple_of(3) {
            let response = call.next().await;
            assert_eq!(response.transpose()?, Some(number * 2));
        }
    }
    let rest = call.end().collect_all().await?;
    assert_eq!(rest.len() as u64, if n.is_multiple_of(3) { 0 } else { n });
    Ok(())
}

/// Spawns an actor on `target`, messages it and stops it.
async fn exercise_remote_actor(from: &Mesh, target: &Mesh, n: u64) -> Result<(), String> {
    let lifetime = if n.is_multiple_of(2) {
        Lifetime::Linked
    } else {
        Lifetime::Detached
    };
    let options = SpawnOptions {
        lifetime,
        timeout: CALL_TIMEOUT,
        ..SpawnOptions::default()
    };

    let spawned = from
        .spawn_on_with::<Sum>(target.node(), "sum", &n, options)
        .await;
    let sum: RemoteActor<Sum> =
        spawned.map_err(|error| format!("spawn {:?}", RpcError::from(error).kind))?;

    for amount in 1..10 {
        match sum.send(&amount) {
            Ok(()) | Err(SendError::Full | SendError::Directory(_) | SendError::Closed) => {}
            Err(error) => return Err(format!("send {error}")),
        }
    }
    sum.client()
        .deadline(CALL_TIMEOUT)
        .unary(&1)
        .await
        .map_err(|error| error_variant(&error))?;

    if n.is_multiple_of(4) {
        // Crash the actor to force a restart.
        sum.client()
            .deadline(CALL_TIMEOUT)
            .unary(&0)
            .await
            .map_err(|error| error_variant(&error))
            .ok();
    }

    sum.stop()
        .await
        .map_err(|error| format!("stop {:?}", error.kind))?;
    Ok(())
}

type SharedNodes = Arc<Mutex<Vec<Mesh>>>;

/// Makes random calls from one node until `stop` is set.
async fn run_caller(number: u64, nodes: SharedNodes, stop: Arc<AtomicBool>, stats: Arc<CallStats>) {
    let mut rng = XorShift(0x9e37_79b9_7f4a_7c15 ^ (number + 1));
    while !stop.load(Ordering::Relaxed) {
        let (from, target) = {
            let nodes = nodes.lock().unwrap();
            (
                nodes[(number % 3) as usize].clone(),
                nodes[rng.next_below(3) as usize].clone(),
            )
        };

        let n = 1 + rng.next_below(400);
        let (label, call) = match rng.next_below(4) {
            0 => (
                "unary",
                Box::pin(async {
                    call_unary(&from, n, CALL_TIMEOUT)
                        .await
                        .map(drop)
                        .map_err(|error| error_variant(&error))
                }) as CallFuture<'_>,
            ),
            1 => (
                "stream",
                Box::pin(async {
                    call_streaming(&from, n, CALL_TIMEOUT)
                        .await
                        .map_err(|error| error_variant(&error))
                }) as CallFuture<'_>,
            ),
            2 => (
                "duplex",
                Box::pin(async {
                    call_duplex(&from, n, CALL_TIMEOUT)
                        .await
                        .map_err(|error| error_variant(&error))
                }) as CallFuture<'_>,
            ),
            _ => (
                "remote",
                Box::pin(exercise_remote_actor(&from, &target, n)) as CallFuture<'_>,
            ),
        };

        let Ok(outcome) = timeout(HANG_TIMEOUT, call).await else {
            panic!("a {label} call from {from:?} hangs")
        };
        if outcome.is_err() {
            // Calls on a dead node fail immediately, so avoid spinning.
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
        stats.record(label, outcome);
    }
}

type CallFuture<'a> = std::pin::Pin<Box<dyn Future<Output = Result<(), String>> + Send + 'a>>;

async fn wait_until(label: &str, condition: impl Fn() -> bool) {
    let poll = async {
        while !condition() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    timeout(TEST_TIMEOUT, poll)
        .await
        .unwrap_or_else(|_| panic!("timed out after {TEST_TIMEOUT:?}: {label}"));
}

fn has_converged(nodes: &[TestNode]) -> bool {
    let sees = |mesh: &Mesh, other: &Mesh| {
        let is_member = mesh
            .snapshot()
            .node(other.node())
            .map(|view| view.record.incarnation)
            == Some(other.incarnation());
        is_member
            && endpoint::<u64, u64>(mesh, "one")
                .list_instances()
                .iter()
                .filter(|view| view.is_callable())
                .count()
                == 3
    };
    nodes
        .iter()
        .all(|from| nodes.iter().all(|to| sees(&from.mesh, &to.mesh)))
}

/// Kills and restarts a node, or panics one of its actors.
async fn inject_fault(
    rng: &mut XorShift,
    nodes: &mut [TestNode],
    shared: &SharedNodes,
    restart: impl AsyncFn(&str) -> TestNode,
) {
    let index = 1 + rng.next_below(2) as usize;

    match rng.next_below(3) {
        0 | 1 => {
            let name = nodes[index].mesh.node().to_string();
            nodes[index].mesh.supervisor().stop_all().await.unwrap();
            if rng.next_below(2) == 0 {
                let dead = nodes[index].mesh.node().clone();
                wait_until("the dead node is down", || {
                    nodes[0].mesh.snapshot().node(&dead).is_none()
                })
                .await;
            }

            nodes[index] = restart(&name).await;
            shared.lock().unwrap()[index] = nodes[index].mesh.clone();
        }
        _ => {
            let path =
                ["handlers", "sdk/sum", "links/a", "owner-watch"][rng.next_below(4) as usize];
            nodes[index].mesh.actor_registry().inject_panic(path).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn calls_complete_without_leaks_under_crashes() {
    let gauges = Gauges::default();
    metrics::set_global_recorder(gauges.clone()).ok().unwrap();
    let rounds = std::env::vars().find(|(key, _)| key == "STARLING_CHAOS_ROUNDS");
    let rounds: u32 = rounds
        .and_then(|(_, value)| value.parse().ok())
        .unwrap_or(8);

    let key = ClusterKey::generate();
    let dir = tempfile::tempdir().unwrap();
    let mut nodes = vec![start(&key, "a", dir.path(), None).await];
    for name in ["b", "c"] {
        nodes.push(start(&key, name, dir.path(), Some(&nodes[0].mesh)).await);
    }
    let first = nodes[0].mesh.clone();
    let restart = async |name: &str| start(&key, name, dir.path(), Some(&first)).await;
    wait_until("cluster converges", || has_converged(&nodes)).await;

    let shared: SharedNodes = Arc::new(Mutex::new(
        nodes.iter().map(|node| node.mesh.clone()).collect(),
    ));
    let stop = Arc::new(AtomicBool::new(false));
    let stats = Arc::new(CallStats::default());
    let mut callers = JoinSet::new();
    for number in 0..9 {
        callers.spawn(run_caller(
            number,
            shared.clone(),
            stop.clone(),
            stats.clone(),
        ));
    }

    let mut rng = XorShift(0x5851_f42d_4c95_7f2d);
    for _ in 0..rounds {
        let before = stats.succeeded.load(Ordering::Relaxed);
        inject_fault(&mut rng, &mut nodes, &shared, &restart).await;
        wait_until("calls succeed after the fault", || {
            stats.succeeded.load(Ordering::Relaxed) > before + 20
        })
        .await;
    }

    stop.store(true, Ordering::Relaxed);
    while let Some(result) = callers.join_next().await {
        result.unwrap();
    }

    wait_until("cluster converges again", || has_converged(&nodes)).await;
    wait_until("crashed actors restart", || {
        let mut rows = nodes
            .iter()
            .flat_map(|node| node.mesh.actor_registry().snapshot());
        rows.all(|row| row.state.label() == "running")
    })
    .await;
    for node in &nodes {
        // Repeat the calls to reach several instances.
        for n in [1, 8, 15, 22] {
            call_unary(&node.mesh, n, TEST_TIMEOUT).await.unwrap();
            call_streaming(&node.mesh, n, TEST_TIMEOUT).await.unwrap();
            call_duplex(&node.mesh, n, TEST_TIMEOUT).await.unwrap();
        }
    }

    let succeeded = &stats.succeeded;
    let failed = &stats.failed;
    println!(
        "{} succeeded, {} failed: {:#?}",
        succeeded.load(Ordering::Relaxed),
        failed.load(Ordering::Relaxed),
        stats.errors
    );

    let gauge = |name: &str| gauges.0.lock().unwrap().get(name).copied().unwrap_or(0.0);
    for name in [
        "starling_streams_open",
        "starling_stream_credit_bytes_outstanding",
        "starling_sdk_requests_in_flight",
    ] {
        wait_until(
            &format!("{name} returns to zero from {}", gauge(name)),
            || gauge(name) == 0.0,
        )
        .await;
    }

    for node in nodes.iter().rev() {
        node.mesh.leave().await;
    }
    wait_until("no subscription is left", || {
        gauge("starling_subscriptions_open") == 0.0
    })
    .await;
}
