//! Simulation parameters: cluster size, network delays and injected faults.

use std::time::Duration;

use starling_engine::simulated::TimingModel;
use starling_router::policy::{PolicyConfig, PolicyName};
use starling_router::queue::QueueConfig;

/// Tokens per block.
pub const BLOCK_SIZE: u32 = 16;

/// Configuration of a simulated cluster.
#[derive(Debug, Clone)]
pub struct SimConfig {
    /// Number of workers, at least 1.
    pub workers: usize,
    /// Number of load-balanced gateways, at least 1. Each has a colocated router.
    pub gateways: usize,
    /// Routing policy.
    pub policy: PolicyConfig,
    /// Whether each gateway routes independently instead of through one shared router.
    pub per_gateway_routing: bool,
    /// The shared router's queue. With `None`, requests queue at the workers.
    pub queue: Option<QueueConfig>,
    /// KV blocks per worker, each of [`BLOCK_SIZE`] tokens.
    pub kv_blocks: u32,
    /// Maximum sequences per batch.
    pub max_num_seqs: u32,
    /// Maximum tokens per step.
    pub max_num_batched_tokens: u32,
    /// Step latency model.
    pub timing: TimingModel,
    /// One-way latency between nodes.
    pub network_latency: Duration,
    /// Maximum time for a detected router failure to reach a gateway.
    pub max_gossip_delay: Duration,
    /// Random seed.
    pub seed: u64,
    /// Closed-loop concurrency. With `None`, arrivals follow the trace timestamps.
    pub concurrency: Option<usize>,
    /// Faults to inject.
    pub faults: FaultSchedule,
}

/// Faults to inject, in virtual time.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct FaultSchedule {
    /// When to kill the active router, forcing a failover to the next one in rendezvous hash order.
    pub kill_owner: Option<Duration>,
    /// When and for how long to freeze a gateway on a node other than the active router's.
    pub freeze_gateway: Option<(Duration, Duration)>,
}

impl Default for SimConfig {
    fn default() -> Self {
        Self {
            workers: 8,
            gateways: 1,
            policy: PolicyConfig::default(),
            per_gateway_routing: false,
            queue: Some(unbounded_queue()),
            kv_blocks: 65_536,
            max_num_seqs: 256,
            max_num_batched_tokens: 8_192,
            timing: TimingModel::dynamo_mocker(),
            network_latency: Duration::from_micros(200),
            max_gossip_delay: Duration::from_millis(200),
            seed: 1,
            concurrency: None,
            faults: FaultSchedule::default(),
        }
    }
}

impl SimConfig {
    /// Returns a copy that uses policy `name`. All policies except Starling's route per gateway.
    #[must_use]
    pub fn with_policy(&self, name: PolicyName) -> Self {
        let per_gateway_routing = name != PolicyName::Starling;
        let queue = self.queue.clone().filter(|_| !per_gateway_routing);
        Self {
            policy: PolicyConfig::named(name),
            per_gateway_routing,
            queue,
            ..self.clone()
        }
    }

    /// Returns the TTFT of a prompt with `uncached` tokens on an idle worker.
    pub fn unloaded_ttft_ms(&self, uncached: u32) -> f64 {
        let tokens = u64::from(uncached.max(1));
        let step_tokens = self.max_num_batched_tokens;
        self.timing.prefill_time(tokens, step_tokens).as_secs_f64() * 1e3
    }
}

/// A queue that never sheds load, so policies are compared on the latency of all requests.
fn unbounded_queue() -> QueueConfig {
    QueueConfig {
        capacity: usize::MAX,
        tenant_capacity: usize::MAX,
        max_wait_ms: 1_000_000_000,
        ..QueueConfig::default()
    }
}
