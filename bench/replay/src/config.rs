//! Replay parameters: cluster size, engine limits and network delays.

use std::ops::Range;
use std::time::Duration;

use starling_actors::router::policy::{DynamoWeights, PolicyConfig, PolicyName};
use starling_actors::router::scheduling::queue::QueueConfig;
use starling_engine::simulated::TimingModel;

use crate::sticky::StickyScorer;

/// Synthetic prompt and output tokens are less than this.
pub(crate) const VOCAB_SIZE: u32 = 256;

/// Configuration of a simulated cluster.
#[derive(Debug, Clone)]
pub struct ReplayConfig {
    /// Number of workers, at least 1.
    pub workers: usize,
    /// How many of the workers only prefill. Unless this is 0, the others only decode.
    pub prefill_workers: usize,
    /// Number of load-balanced gateways, at least 1. Each has a colocated router.
    pub gateways: usize,
    /// Routing policy.
    pub policy: PolicyConfig,
    /// Weights of the `dynamo` policy, applied by [`Self::with_policy`].
    pub dynamo_weights: DynamoWeights,
    /// Whether [`Self::with_policy`] keeps a request on the worker that caches most of its prompt.
    pub is_sticky: bool,
    /// Whether each gateway routes independently instead of through one shared router.
    pub per_gateway_routing: bool,
    /// The shared router's queue. With `None`, requests queue at the workers.
    pub queue: Option<QueueConfig>,
    /// KV blocks per worker.
    pub kv_blocks: u32,
    /// Offload tiers and KV transfers.
    pub kv: KvConfig,
    /// Maximum sequences per batch.
    pub max_num_seqs: u32,
    /// Maximum tokens per step.
    pub max_num_batched_tokens: u32,
    /// Step latency model.
    pub timing: TimingModel,
    /// One-way latency between nodes.
    pub network_latency: Duration,
    /// Random seed.
    pub seed: u64,
    /// Closed-loop concurrency. With `None`, arrivals follow the trace timestamps.
    pub concurrency: Option<usize>,
    /// If set, only the requests that complete in this interval are measured, and the run ends with it.
    pub window: Option<Range<Duration>>,
}

/// Each worker's offload tiers and links. Bandwidths are positive, in bytes per second.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct KvConfig {
    /// Tokens per block, at least 1.
    pub block_size: u32,
    /// Size of one token's keys and values.
    pub bytes_per_token: u64,
    /// Capacity of the host memory tier; 0 disables it.
    pub host_bytes: u64,
    /// Whether host memory is exclusive of the device and a session's cache moves with it. Otherwise
    /// host memory repeats the device, as vLLM's own tier does.
    pub is_exclusive: bool,
    /// Capacity of the disk tier; 0 disables it.
    pub disk_bytes: u64,
    /// Bandwidth from host memory to the device.
    pub host_bandwidth: f64,
    /// Bandwidth of the disk, shared by reads and writes.
    pub disk_bandwidth: f64,
    /// Bandwidth to other workers, in each direction. `None` disables peer pulls and remote prefill.
    pub network_bandwidth: Option<f64>,
}

impl KvConfig {
    /// Returns the size of one KV block.
    pub fn block_bytes(&self) -> u64 {
        self.bytes_per_token * u64::from(self.block_size)
    }
}

impl Default for KvConfig {
    /// No tiers and no transfers. The sizes are those of Llama 3 8B with an FP8 KV cache, PCIe 4.0
    /// x16 and one NVMe drive.
    fn default() -> Self {
        Self {
            block_size: 16,
            bytes_per_token: 64 << 10,
            host_bytes: 0,
            is_exclusive: true,
            disk_bytes: 0,
            host_bandwidth: 25e9,
            disk_bandwidth: 5e9,
            network_bandwidth: None,
        }
    }
}

impl Default for ReplayConfig {
    fn default() -> Self {
        Self {
            workers: 8,
            prefill_workers: 0,
            gateways: 1,
            policy: PolicyConfig::default(),
            dynamo_weights: DynamoWeights::default(),
            is_sticky: false,
            per_gateway_routing: false,
            queue: Some(unbounded_queue()),
            kv_blocks: 65_536,
            kv: KvConfig::default(),
            max_num_seqs: 256,
            max_num_batched_tokens: 8_192,
            timing: TimingModel::dynamo_mocker(),
            network_latency: Duration::from_micros(200),
            seed: 1,
            concurrency: None,
            window: None,
        }
    }
}

impl ReplayConfig {
    /// Returns a copy that uses policy `name`. All policies except Starling's route per gateway.
    #[must_use]
    pub fn with_policy(&self, name: PolicyName) -> Self {
        let per_gateway_routing = name != PolicyName::Starling;
        let queue = self.queue.clone().filter(|_| !per_gateway_routing);
        let mut policy = PolicyConfig::named(name).with_dynamo_weights(self.dynamo_weights);
        if self.is_sticky {
            policy = policy.with_scorer(StickyScorer);
        }

        Self {
            policy,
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
        capacity: Some(usize::MAX),
        max_wait_ms: 1_000_000_000,
        ..QueueConfig::default()
    }
}
