//! Draws a cluster, its features and its disturbances.
//!
//! Each seed uses a random subset of the kinds of disturbance, which repeats and combines them more
//! often than using all would (Groce et al., "Swarm Testing", 2012).

use std::ops::Range;
use std::time::Duration;

use rand::{random_bool, random_range};
use starling::config::Key;
use starling_actors::router::scheduling::mechanisms::Mechanism;
use starling_engine::simulated::TimingModel;
use starling_fake_server::Dialect;
use starling_protocol::disagg::WorkerRole;
use strum::VariantArray;

/// Rollouts and reloads move among this many sets of weights, so some are rollbacks.
pub(crate) const NUM_WEIGHTS: u32 = 3;
/// Steps take 100 ms, so that short answers overlap disturbances.
const ENGINE_SPEEDUP: f64 = 0.07;

/// The invariants hold in every mode of these mechanisms.
const OPTIONAL_MECHANISMS: [Mechanism; 8] = [
    Mechanism::EarlyRejection,
    Mechanism::LearnedTimeouts,
    Mechanism::TenantCap,
    Mechanism::Preemption,
    Mechanism::Sessions,
    Mechanism::Prefetch,
    Mechanism::Exploration,
    Mechanism::Rebalancing,
];

pub(crate) fn pick<T: Clone>(choices: &[T]) -> T {
    choices[random_range(0..choices.len())].clone()
}

pub(crate) fn random_ms(range: Range<u64>) -> Duration {
    Duration::from_millis(random_range(range))
}

/// What operators do on purpose. On their own, these must fail no request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, VariantArray)]
pub(crate) enum Change {
    Restart,
    /// Restarts each gateway in turn, with or without its stored responses.
    GatewayRollout,
    /// Restarts each worker with other weights.
    Rollout,
    /// Gives each running engine other weights.
    Reload,
    /// Has a worker only prefill for a while.
    RoleSwitch,
    /// Starts or stops the spare node.
    Scale,
    Drain,
    Pause,
    /// Moves all engines to a checkpoint, in turn or at once.
    Update,
    /// An update whose checkpoint is broken, or that is aborted.
    FailedUpdate,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, VariantArray)]
pub(crate) enum Fault {
    Crash,
    /// A crash that closes no connection to another node, and tears a write.
    PowerLoss,
    /// Kills all gateways, some by a power loss. They return in any order.
    GatewayOutage,
    /// A gateway cannot write its stored responses.
    FullDisk,
    Freeze,
    Partition,
    OneWayPartition,
    /// Two nodes cannot reach each other, but reach the rest.
    LinkOutage,
    ConnectionReset,
    /// Delays a node's streams, and drops some of its datagrams.
    Congestion,
    StoreOutage,
    ActorPanic,
    EngineHang,
    SickEngine,
    /// Kills a server, but not its node.
    ServerCrash,
    /// Changes a server's weights under its running requests.
    HotReload,
}

/// Transfers are so short that a [`Fault`] rarely hits one. These wait for a transfer instead.
#[derive(Debug, Clone, Copy, PartialEq, Eq, VariantArray)]
pub(crate) enum TransferFault {
    Reset,
    Stall,
    FlipBytes,
    ActorPanic,
}

#[derive(Debug, Clone)]
pub(crate) struct NodeSpec {
    pub(crate) roles: &'static str,
    pub(crate) num_workers: u16,
    pub(crate) worker_role: WorkerRole,
}

/// The servers of all worker nodes. Each worker of a node is a data-parallel rank.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ServerSpec {
    pub(crate) dialect: Dialect,
    pub(crate) max_num_seqs: u32,
    pub(crate) has_connector: bool,
    /// How many KV event messages can be replayed, if any.
    pub(crate) replay_capacity: Option<usize>,
    pub(crate) stream_lag: Duration,
}

impl ServerSpec {
    fn draw(max_num_seqs: u32, needs_connector: bool) -> Self {
        use Dialect::{Sglang, SglangCumulative, Vllm};
        Self {
            dialect: pick(&[Vllm, Vllm, Vllm, Sglang, SglangCumulative]),
            max_num_seqs,
            has_connector: needs_connector || random_bool(0.7),
            replay_capacity: pick(&[None, Some(2), Some(1_000), Some(1_000)]),
            stream_lag: Duration::from_millis(pick(&[0, 0, 400])),
        }
    }
}

#[derive(Debug, Default)]
pub(crate) struct Scenario {
    /// In a drawn scenario, the last is a spare, which does not run at first.
    pub(crate) nodes: Vec<NodeSpec>,
    /// The flags of all nodes.
    pub(crate) features: Vec<(Key, String)>,
    /// Without servers, the simulated engine runs in the nodes.
    pub(crate) server: Option<ServerSpec>,
    pub(crate) timing: TimingModel,
    /// Applied one after another.
    pub(crate) changes: Vec<Change>,
    /// These overlap each other and the changes.
    pub(crate) faults: Vec<Fault>,
    pub(crate) transfer_fault: Option<TransferFault>,
    pub(crate) encrypts_kv: bool,
    pub(crate) max_chat_gap_ms: u64,
    pub(crate) has_responses: bool,
    pub(crate) has_batch: bool,
    pub(crate) has_actors: bool,
    /// Whether on-demand adapters are changed and requested during the disturbances.
    pub(crate) has_adapters: bool,
    /// Whether the engines take images and pass-through requests.
    pub(crate) is_multimodal: bool,
    /// Whether the only disturbance is one fault, on transfers or a node that only has workers.
    pub(crate) harms_one_worker: bool,
    /// Whether the routers' queues are so short that they shed requests.
    pub(crate) sheds: bool,
    pub(crate) has_tenants: bool,
    /// Whether a stream can wait for a worker in mid-response: after a preemption, or between choices.
    pub(crate) has_waiting_streams: bool,
}

impl Scenario {
    pub(crate) fn has_desired_state(&self) -> bool {
        self.has_adapters || self.has_updates()
    }

    pub(crate) fn has_updates(&self) -> bool {
        let is_update = |change: &Change| matches!(change, Change::Update | Change::FailedUpdate);
        self.changes.iter().any(is_update)
    }

    pub(crate) fn draw() -> Self {
        let (changes, faults) = match random_range(0..10) {
            0 if random_bool(0.25) => (Vec::new(), Vec::new()),
            0 => (Vec::new(), draw_swarm(1..2)),
            1..=3 => (draw_swarm(1..4), Vec::new()),
            _ => (draw_swarm(1..4), draw_swarm(1..7)),
        };

        let has_transfer_fault = if changes.is_empty() {
            faults.is_empty()
        } else {
            !faults.is_empty() && random_bool(0.5)
        };
        let transfer_fault = has_transfer_fault.then(|| pick(TransferFault::VARIANTS));
        let is_disaggregated = random_bool(if has_transfer_fault { 0.6 } else { 0.3 });

        // Bursts fill the workers, but the average load fits on one.
        let (max_num_seqs, max_chat_gap_ms) = pick(&[("5", 5_000), ("5", 5_000), ("16", 2_000)]);
        let mut features = vec![
            (
                Key::policy,
                pick(&["starling", "starling", "dynamo", "round-robin", "random"]),
            ),
            (Key::kv_events, pick(&["on", "on", "on", "off"])),
            (Key::max_num_seqs, max_num_seqs),
            (
                Key::queue_order,
                pick(&["deadline", "cached", "shortest-miss"]),
            ),
            (Key::planner, pick(&["off", "advise", "act"])),
            (Key::engine_stall_timeout, pick(&["5", "20"])),
        ];
        let sheds = !changes.is_empty() && !faults.is_empty() && random_bool(0.2);
        if sheds {
            features.push((Key::max_queued_requests, "1"));
        }

        let has_batch = random_bool(0.3);
        if has_batch {
            // Steps are slow here, and would leave a batch only the idle workers.
            features.push((Key::planner_itl_ms, "300"));
        }

        let modes = random_bool(0.25).then(draw_modes);
        features.extend(modes.as_deref().map(|modes| (Key::mechanisms, modes)));
        let features = features
            .into_iter()
            .map(|(key, value)| (key, value.to_owned()));

        let has_actors = faults.contains(&Fault::StoreOutage) || random_bool(0.35);
        let has_responses = changes.contains(&Change::GatewayRollout)
            || faults.contains(&Fault::GatewayOutage)
            || faults.contains(&Fault::FullDisk)
            || random_bool(0.4);
        let has_waiting_streams = random_bool(0.7);
        let has_adapters = !changes.is_empty() && random_bool(0.35);
        let needs_connector = is_disaggregated
            || has_transfer_fault
            || changes.contains(&Change::RoleSwitch)
            || faults.contains(&Fault::HotReload);
        let server = random_bool(0.75)
            .then(|| ServerSpec::draw(max_num_seqs.parse().unwrap(), needs_connector));

        // SGLang cannot load adapters into several ranks.
        let is_sglang = server.is_some_and(|server| server.dialect != Dialect::Vllm);
        let max_workers = if is_sglang && has_adapters { 1 } else { 2 };
        Self {
            nodes: draw_nodes(is_disaggregated, max_workers),
            server,
            features: features.collect(),
            timing: TimingModel {
                speedup: ENGINE_SPEEDUP,
                ..TimingModel::default()
            },
            harms_one_worker: changes.is_empty(),
            has_adapters,
            changes,
            faults,
            transfer_fault,
            // TLS would reject flipped bytes before the checksums could.
            encrypts_kv: transfer_fault != Some(TransferFault::FlipBytes) && random_bool(0.7),
            max_chat_gap_ms,
            has_responses,
            has_batch,
            has_actors,
            is_multimodal: server.is_none(),
            sheds,
            has_tenants: has_waiting_streams && random_bool(0.4),
            has_waiting_streams,
        }
    }
}

fn draw_modes() -> String {
    let draw = |mechanism| format!("{mechanism}={}", pick(&["off", "observe", "act"]));
    OPTIONAL_MECHANISMS.map(draw).join(",")
}

fn draw_nodes(is_disaggregated: bool, max_workers: u16) -> Vec<NodeSpec> {
    let frontend = |roles| NodeSpec {
        roles,
        num_workers: 1,
        worker_role: WorkerRole::Both,
    };
    let worker = |roles, worker_role| NodeSpec {
        roles,
        num_workers: pick(&[1, 1, max_workers]),
        worker_role,
    };

    let mut nodes = vec![frontend("gateway,router")];
    if random_bool(0.8) {
        nodes.push(frontend(pick(&[
            "gateway,router",
            "gateway",
            "gateway",
            "router",
        ])));
    }

    if is_disaggregated {
        nodes.push(worker("worker", WorkerRole::Prefill));
    }
    let decode_role = if is_disaggregated {
        WorkerRole::Decode
    } else {
        WorkerRole::Both
    };
    nodes.push(worker("worker", decode_role));
    nodes.push(worker(
        pick(&["worker", "worker", "gateway,router,worker"]),
        decode_role,
    ));

    nodes.push(pick(&[
        frontend("gateway,router"),
        worker("worker", WorkerRole::Both),
    ]));
    nodes
}

fn draw_swarm<T: VariantArray + Clone>(count: Range<usize>) -> Vec<T> {
    let kinds: Vec<_> = (0..random_range(1..5)).map(|_| pick(T::VARIANTS)).collect();
    (0..random_range(count)).map(|_| pick(&kinds)).collect()
}
