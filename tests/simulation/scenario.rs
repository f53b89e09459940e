//! Draws a cluster, its features and its disturbances.
//!
//! Each seed uses a random subset of the kinds of disturbance, which repeats and combines them more
//! often than using all would (Groce et al., "Swarm Testing", 2012).

use std::ops::Range;
use std::time::Duration;

use rand::{random_bool, random_range};
use starling::config::Key;
use strum::VariantArray;

pub(crate) fn pick<T: Clone>(choices: &[T]) -> T {
    choices[random_range(0..choices.len())].clone()
}

pub(crate) fn random_ms(range: Range<u64>) -> Duration {
    Duration::from_millis(random_range(range))
}

/// What operators do on purpose. On their own, these must fail no request.
#[derive(Debug, Clone, Copy, VariantArray)]
pub(crate) enum Change {
    Restart,
    /// Restarts each worker with a new revision of the model.
    Rollout,
    /// Starts or stops the spare node.
    Scale,
    Drain,
    Pause,
}

#[derive(Debug, Clone, Copy, VariantArray)]
pub(crate) enum Fault {
    Crash,
    /// A crash that closes no connection to another node.
    PowerLoss,
    Freeze,
    Partition,
    OneWayPartition,
    /// Two nodes cannot reach each other, but reach the rest.
    LinkOutage,
    StoreOutage,
    ActorPanic,
    EngineHang,
    SickEngine,
}

#[derive(Debug, Clone)]
pub(crate) struct NodeSpec {
    pub(crate) roles: &'static str,
    pub(crate) flags: Vec<(Key, &'static str)>,
}

#[derive(Debug)]
pub(crate) struct Scenario {
    /// The last is a spare, which does not run at first.
    pub(crate) nodes: Vec<NodeSpec>,
    /// The flags of all nodes.
    pub(crate) features: Vec<(Key, &'static str)>,
    /// Applied one after another.
    pub(crate) changes: Vec<Change>,
    /// These overlap each other and the changes.
    pub(crate) faults: Vec<Fault>,
}

impl Scenario {
    pub(crate) fn draw() -> Self {
        let faults = if random_bool(0.7) {
            draw_swarm(1..7)
        } else {
            Vec::new()
        };

        let mut features = vec![
            (
                Key::policy,
                pick(&["starling", "starling", "dynamo", "round-robin", "random"]),
            ),
            (Key::kv_events, pick(&["on", "on", "on", "off"])),
            (Key::max_num_seqs, pick(&["4", "16"])),
            (
                Key::queue_order,
                pick(&["deadline", "cached", "shortest-miss"]),
            ),
            (Key::planner, pick(&["off", "advise"])),
            (Key::engine_stall_timeout, pick(&["5", "20"])),
        ];
        // Shedding fails requests, which only a run with faults allows.
        if !faults.is_empty() && random_bool(0.3) {
            features.push((Key::max_queued_requests, "1"));
        }

        Self {
            nodes: draw_nodes(),
            features,
            changes: draw_swarm(1..4),
            faults,
        }
    }
}

fn draw_nodes() -> Vec<NodeSpec> {
    let frontend = |roles| NodeSpec {
        roles,
        flags: Vec::new(),
    };
    let worker = |roles, worker_role| NodeSpec {
        roles,
        flags: vec![
            (Key::worker_role, worker_role),
            (Key::workers, pick(&["1", "1", "2"])),
        ],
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

    let is_disaggregated = random_bool(0.3);
    if is_disaggregated {
        nodes.push(worker("worker", "prefill"));
    }
    let decode_role = if is_disaggregated { "decode" } else { "both" };
    nodes.push(worker("worker", decode_role));
    nodes.push(worker(
        pick(&["worker", "worker", "gateway,router,worker"]),
        decode_role,
    ));

    nodes.push(pick(&[
        frontend("gateway,router"),
        worker("worker", "both"),
    ]));
    nodes
}

fn draw_swarm<T: VariantArray + Clone>(count: Range<usize>) -> Vec<T> {
    let kinds: Vec<_> = (0..random_range(1..5)).map(|_| pick(T::VARIANTS)).collect();
    (0..random_range(count)).map(|_| pick(&kinds)).collect()
}
