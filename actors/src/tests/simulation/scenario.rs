//! Draws a run's cluster, requests and faults from the seed.

use std::time::Duration;

use starling_ids::TokenId;
use starling_protocol::disagg::WorkerRole;
use starling_protocol::generate::GenerateSpec;
use starling_router::policy::{PolicyConfig, PolicyName};
use starling_router::queue::QueueConfig;

use super::engine::{ENGINE_TYPES, model_card};
use super::executor::{chance, random, random_index, random_ms};
use super::network::NodeIndex;
use crate::test_harness::spec;

/// Requests and faults start within this many milliseconds.
const ACTIVE_MS: u64 = 2_500;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Role {
    Gateway,
    Router,
    Worker {
        role: WorkerRole,
        /// Index into [`ENGINE_TYPES`].
        engine_type: usize,
    },
}

impl Role {
    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Gateway => "gateway",
            Self::Router => "router",
            Self::Worker { .. } => "worker",
        }
    }
}

#[derive(Debug, Clone)]
pub(super) struct Request {
    pub(super) id: usize,
    pub(super) at: Duration,
    pub(super) gateway: NodeIndex,
    pub(super) spec: GenerateSpec,
    pub(super) tenant: &'static str,
    pub(super) priority: i32,
    pub(super) timeout: Duration,
    /// When the caller disconnects, counted from the start of the request.
    pub(super) cancel_after: Option<Duration>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::VariantArray)]
pub(super) enum FaultKind {
    /// The process is killed, and restarts when the fault ends.
    Crash,
    /// Like a crash, but peers receive no connection reset.
    PowerLoss,
    /// The process is suspended.
    Freeze,
    /// The worker actor, the router shard or the indexer restarts within a running process.
    ActorRestart,
    /// The node, and possibly its peer, is cut off from the other nodes.
    Partition,
    /// The link to the peer delivers nothing. Indirect probes keep both nodes in the cluster.
    LinkOutage,
    /// The connection to the peer is reset.
    ConnectionReset,
    /// Frames from the node are delayed by up to 1.5 s.
    Congestion,
    /// KV event batches are dropped, duplicated and reordered on their way to the indexers.
    EventFrameFaults,
    /// The engine loses KV events before they are numbered.
    EngineEventLoss,
    /// KV blocks are corrupted on their way to the worker.
    BlockCorruption,
    /// The worker stays healthy by every probe, but fails its requests after a token or two.
    EngineErrors,
}

#[derive(Debug, Clone, Copy)]
pub(super) struct Fault {
    pub(super) kind: FaultKind,
    pub(super) node: NodeIndex,
    pub(super) peer: NodeIndex,
    pub(super) at: Duration,
    pub(super) duration: Duration,
}

#[derive(Debug)]
pub(super) struct RouterConfig {
    pub(super) policy: PolicyConfig,
    pub(super) queue: QueueConfig,
}

#[derive(Debug)]
pub(super) struct Scenario {
    pub(super) nodes: Vec<Role>,
    pub(super) router: RouterConfig,
    /// How long a node is silent before it is declared down.
    pub(super) down_after: Duration,
    pub(super) requests: Vec<Request>,
    pub(super) faults: Vec<Fault>,
}

impl Scenario {
    pub(super) fn generate() -> Self {
        let num_gateways = 1 + random_index(2);
        let mut nodes = vec![Role::Gateway; num_gateways];
        nodes.extend(vec![Role::Router; 1 + random_index(2)]);
        let is_disaggregated = chance(50);
        nodes.extend((0..random(2..5)).map(|index| Role::Worker {
            role: match index {
                0 if is_disaggregated => WorkerRole::Prefill,
                _ if is_disaggregated && chance(70) => WorkerRole::Decode,
                _ => WorkerRole::Both,
            },
            engine_type: random_index(ENGINE_TYPES.len()),
        }));

        let mut router = RouterConfig {
            policy: PolicyConfig::default(),
            queue: QueueConfig::default(),
        };
        if chance(25) {
            // Ignores the caches, so that workers pull prefixes whatever the default policy does.
            router.policy.name = PolicyName::RoundRobin;
        }
        if chance(30) {
            router.queue.capacity = 1;
        }

        let requests = generate_requests(num_gateways);
        let faults = (0..random(0..11))
            .map(|_| generate_fault(&nodes, &requests))
            .collect();

        Self {
            nodes,
            router,
            down_after: random_ms(2_000..6_000),
            requests,
            faults,
        }
    }
}

pub(super) fn generate_spec(prefix: &[TokenId]) -> GenerateSpec {
    let prompt = [prefix, &random_tokens(random(1..40))].concat();
    GenerateSpec {
        model: model_card().id.clone(),
        choices: if chance(15) { 2 } else { 1 },
        ..spec(prompt, if chance(10) { 1 } else { random(2..20) as u32 })
    }
}

fn random_tokens(len: u64) -> Vec<TokenId> {
    let start = random(0..256);
    let step = random(1..256);
    let token = |index| ((start + index * step) % 251) as TokenId;
    (0..len).map(token).collect()
}

/// Generates bursts of requests, most of which share a prefix that is long enough to transfer.
fn generate_requests(num_gateways: usize) -> Vec<Request> {
    let mut prefixes: Vec<_> = (0..4).map(|_| random_tokens(random(272..340))).collect();
    prefixes.push(Vec::new());
    let mut at = Duration::ZERO;
    let generate_request = |id| {
        if id == 0 || chance(35) {
            at = random_ms(0..ACTIVE_MS);
        }
        at += random_ms(0..30);
        Request {
            id,
            at,
            gateway: random_index(num_gateways),
            spec: generate_spec(&prefixes[random_index(prefixes.len())]),
            tenant: if chance(80) { "heavy" } else { "light" },
            priority: if chance(15) { -1 } else { 0 },
            timeout: random_ms(if chance(15) {
                200..3_000
            } else {
                20_000..40_000
            }),
            cancel_after: chance(15).then(|| random_ms(0..1_000)),
        }
    };
    (0..6 + random_index(9)).map(generate_request).collect()
}

fn generate_fault(nodes: &[Role], requests: &[Request]) -> Fault {
    let kinds = <FaultKind as strum::VariantArray>::VARIANTS;
    let kind = kinds[random_index(kinds.len())];
    let applies_to = |node: &NodeIndex| match kind {
        FaultKind::EventFrameFaults
        | FaultKind::EngineEventLoss
        | FaultKind::BlockCorruption
        | FaultKind::EngineErrors => {
            matches!(nodes[*node], Role::Worker { .. })
        }
        FaultKind::ActorRestart => nodes[*node] != Role::Gateway,
        _ => true,
    };

    let num_nodes = nodes.len();
    let candidates: Vec<_> = (0..num_nodes).filter(applies_to).collect();
    let node = candidates[random_index(candidates.len())];
    let request_start = requests[random_index(requests.len())].at;

    Fault {
        kind,
        node,
        peer: (node + 1 + random_index(num_nodes - 1)) % num_nodes,
        // Faults are most likely to expose a bug while a request is in progress.
        at: match kind {
            FaultKind::BlockCorruption | FaultKind::EngineErrors => request_start,
            _ => request_start + random_ms(0..400),
        },
        duration: random_ms(if chance(10) { 6_000..13_000 } else { 50..4_000 }),
    }
}
