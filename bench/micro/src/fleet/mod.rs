//! Feeds a real router process the events and requests of a fleet with full caches.
//!
//! Usage: `fleet --binary STARLING [--workers N] [--secs S]`. Prints one line of JSON.
//! Workers and agents are emulated in this process, and reach the router over real links.

mod agent;
mod cache;
mod worker;

use std::collections::HashMap;
use std::io::{BufRead, BufReader};
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Stdio};
use std::sync::Arc;
use std::time::Duration;

use agent::{Agents, TURN_INTERVAL, TurnRecord};
use cache::{BLOCK_SIZE, CACHED_SESSIONS, DEVICE_SESSIONS, PROMPT_BLOCKS, Session, SessionCache};
use serde_json::{Value, json};
use starling_cluster::config::{ClusterConfig, LinkTimeouts};
use starling_cluster::discovery::InstanceKind;
use starling_cluster::mesh::Mesh;
use starling_cluster::security::KeyRing;
use starling_ids::{ModelId, NodeId};
use starling_kv::hash::HashSeed;
use starling_protocol::model::{
    Capabilities, EngineLimits, ModelCard, ModelVersion, VersionedModel,
};
use tokio::time::{Instant, sleep, timeout};
use worker::Worker;

use crate::prefix_index::replay::quantile;
use crate::{SeededRng, parse_flag, process_cpu_seconds};

type BoxError = Box<dyn std::error::Error + Send + Sync>;

/// Limits the number of emulated nodes, which all run in this process.
const WORKERS_PER_NODE: u32 = 50;
const AGENTS_PER_WORKER: u32 = 40;
const DISCOVERY_TIMEOUT: Duration = Duration::from_secs(120);
/// The time until as many turns end as begin.
const RAMP_TIME: Duration = Duration::from_secs(10);

/// Runs the benchmark.
///
/// # Errors
/// Fails if a flag is invalid, or a node does not start.
pub fn run(arguments: &[String]) -> Result<(), BoxError> {
    let binary = parse_flag(arguments, "--binary", PathBuf::from("starling"))?;
    let num_workers = parse_flag(arguments, "--workers", 1_000)?;
    let duration = Duration::from_secs(parse_flag(arguments, "--secs", 100)?);

    let runtime = tokio::runtime::Runtime::new()?;
    println!(
        "{}",
        runtime.block_on(measure(&binary, num_workers, duration))?
    );
    Ok(())
}

async fn measure(binary: &Path, num_workers: u32, duration: Duration) -> Result<Value, BoxError> {
    let directory = tempfile::tempdir()?;
    let directory = directory.path();
    let keys = KeyRing::load_or_create(&directory.join("key"))?;
    let gateway = start_node(directory, "gateway", &keys, None).await?;
    let capabilities = capabilities()?;

    let mut nodes = Vec::new();
    let mut workers = HashMap::new();
    for number in 0..num_workers {
        let node = (number / WORKERS_PER_NODE) as usize;
        if node == nodes.len() {
            nodes
                .push(start_node(directory, &format!("node-{node}"), &keys, Some(&gateway)).await?);
        }
        let index = (number % WORKERS_PER_NODE) as u16;
        let cache = SessionCache::new(number * CACHED_SESSIONS);
        let worker = Worker::start(&nodes[node], index, &capabilities, cache)?;
        workers.insert(worker.id.clone(), worker);
    }
    wait_for_instances(&gateway, InstanceKind::Worker, num_workers as usize).await?;

    let started = Instant::now();
    let router = RouterProcess::start(binary, directory, gateway.address())?;
    let time_to_ready = started.elapsed();
    wait_for_instances(&gateway, InstanceKind::Router, 1).await?;

    let snapshot = gateway.snapshot();
    let (view, _) = snapshot
        .instances(InstanceKind::Router)
        .next()
        .ok_or("the router has left")?;
    let agents = Arc::new(Agents {
        router: (view.record.node.clone(), view.record.incarnation),
        mesh: gateway,
        model: VersionedModel {
            name: capabilities.card.id.clone(),
            version: ModelVersion::from_card(&capabilities.card),
        },
        workers,
        next_session: (num_workers * CACHED_SESSIONS).into(),
        turns: Default::default(),
    });
    start_agents(&agents, num_workers);

    sleep(RAMP_TIME).await;
    agents.turns.lock().retain(Result::is_err);
    let cpu_before = router.cpu_seconds();
    sleep(duration).await;
    let cores = (router.cpu_seconds() - cpu_before) / duration.as_secs_f64();

    let mut result = summarize(&agents.turns.lock());
    result["ready_secs"] = time_to_ready.as_secs_f64().into();
    result["cores"] = cores.into();
    result["peak_bytes"] = router.peak_bytes().into();
    result["cached_tokens"] =
        json!(u64::from(num_workers * CACHED_SESSIONS) * u64::from(PROMPT_BLOCKS * BLOCK_SIZE));
    Ok(result)
}

fn start_agents(agents: &Arc<Agents>, num_workers: u32) {
    let mut rng = SeededRng::new(1);
    for worker in 0..num_workers {
        for agent in 0..AGENTS_PER_WORKER {
            let session = Session::new(worker * CACHED_SESSIONS + agent);
            let delay =
                Duration::from_millis(rng.next_below(TURN_INTERVAL.as_millis() as u32).into());
            tokio::spawn(agents.clone().run(session, Instant::now() + delay));
        }
    }
}

fn summarize(results: &[Result<TurnRecord, BoxError>]) -> Value {
    let turns: Vec<_> = results.iter().flatten().collect();
    let count = |is_counted: fn(&TurnRecord) -> bool| {
        turns.iter().filter(|turn| is_counted(turn)).count() as f64
    };
    let mut latencies: Vec<_> = turns
        .iter()
        .map(|turn| turn.latency.as_micros() as u64)
        .collect();
    latencies.sort_unstable();

    let mut errors = results.iter().filter_map(|result| result.as_ref().err());
    json!({
        "turns": turns.len(),
        "failed": results.len() - turns.len(),
        "first_error": errors.next().map(ToString::to_string),
        "within_2_percent": count(|turn| turn.prediction_error.is_some_and(|error| error <= 0.02))
            / count(|turn| turn.prediction_error.is_some()),
        "hits": count(|turn| turn.is_hit == Some(true)) / count(|turn| turn.is_hit.is_some()),
        "p50_us": quantile(&latencies, 0.5),
        "p99_us": quantile(&latencies, 0.99),
    })
}

fn capabilities() -> Result<Capabilities, BoxError> {
    Ok(Capabilities {
        card: ModelCard {
            id: ModelId::new("m")?,
            architecture: String::new(),
            checkpoint: String::new(),
            context_length: 1 << 20,
            vocab_size: 1 << 17,
            block_size: BLOCK_SIZE,
            bundle_digest: String::new(),
            eos_ids: Vec::new(),
            hash_seed: HashSeed(0),
            processing: Default::default(),
            weights: Default::default(),
            retokenizes_media_prompts: false,
        },
        layout_digest: None,
        limits: EngineLimits {
            max_num_seqs: 256,
            max_waiting: 256,
            max_num_batched_tokens: 8_192,
            kv_blocks: DEVICE_SESSIONS * PROMPT_BLOCKS,
        },
    })
}

async fn start_node(
    directory: &Path,
    name: &str,
    keys: &KeyRing,
    seed: Option<&Mesh>,
) -> Result<Mesh, BoxError> {
    let data_dir = directory.join(name);
    std::fs::create_dir(&data_dir)?;
    let config = ClusterConfig {
        name: NodeId::new(name)?,
        bind: SocketAddr::from((Ipv4Addr::LOCALHOST, 0)),
        advertise: None,
        seeds: Vec::from_iter(seed.map(|seed| seed.address().to_string())),
        data_dir,
        keys: keys.clone(),
        roles: Vec::new(),
        http: None,
        software: "fleet benchmark".to_owned(),
        labels: Default::default(),
        timeouts: LinkTimeouts::default(),
    };
    Ok(Mesh::start(config).await?)
}

async fn wait_for_instances(mesh: &Mesh, kind: InstanceKind, count: usize) -> Result<(), BoxError> {
    let mut snapshots = mesh.watch();
    let listed = snapshots.wait_for(|snapshot| snapshot.instances(kind).count() == count);
    timeout(DISCOVERY_TIMEOUT, listed).await??;
    Ok(())
}

/// A node with only the router role, which is killed on drop.
struct RouterProcess(Child);

impl RouterProcess {
    /// Blocks until the node reports that it is ready.
    fn start(binary: &Path, directory: &Path, seed: SocketAddr) -> Result<Self, BoxError> {
        let mut command = Command::new(binary);
        command
            .args(["join", &seed.to_string(), "--role", "router"])
            .args(["--key-file", "key", "--data-dir", "router"])
            .current_dir(directory)
            .stdout(Stdio::piped());
        let mut router = Self(command.spawn()?);

        let output = BufReader::new(router.0.stdout.as_mut().ok_or("no output")?);
        let mut lines = output.lines().map_while(Result::ok);
        if !lines.any(|line| line.starts_with("ready ")) {
            return Err("the router did not start".into());
        }
        Ok(router)
    }

    fn cpu_seconds(&self) -> f64 {
        process_cpu_seconds(&self.0.id().to_string())
    }

    fn peak_bytes(&self) -> Option<u64> {
        let status = std::fs::read_to_string(format!("/proc/{}/status", self.0.id())).ok()?;
        let line = status
            .lines()
            .find_map(|line| line.strip_prefix("VmHWM:"))?;
        Some(line.split_whitespace().next()?.parse::<u64>().ok()? << 10)
    }
}

impl Drop for RouterProcess {
    fn drop(&mut self) {
        self.0.kill().and_then(|()| self.0.wait()).ok();
    }
}
