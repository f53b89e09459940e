//! The result of routing one request.

use starling_ids::{Incarnation, WorkerId};
use starling_protocol::cache_miss::CacheMiss;
use starling_protocol::disagg::KvSource;

use crate::router::policy::Selection;
use crate::router::request::ReservationId;

/// A selected worker and the reservation held on it.
#[derive(Debug, Clone, PartialEq)]
pub struct RoutingDecision {
    /// The reservation to release when the request ends.
    pub reservation: ReservationId,
    /// The worker that generates the output.
    pub worker: WorkerId,
    /// The worker's incarnation (restart identifier) at selection time.
    pub incarnation: Incarnation,
    /// Prefix blocks expected in the worker's cache.
    pub hit_blocks: u32,
    /// Further prefix blocks that the worker is expected to load from its offload tiers or a peer.
    pub loaded_blocks: LoadedBlocks,
    /// Prompt tokens to compute on this worker or the remote prefill worker; at least 1.
    pub prefill_tokens: u64,
    /// The policy's cost and tie count.
    pub selection: Selection,
    /// The peer that supplies the prompt's KV blocks, if any.
    pub source: Option<KvSource>,
    /// The parts of the prompt that are predicted to miss the cache, in prompt order. Empty for a
    /// migration or a pass-through request.
    pub cache_misses: Vec<CacheMiss>,
}

/// The blocks that a worker loads onto its device, by source.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct LoadedBlocks {
    /// From its host memory.
    pub host: u32,
    /// From its disk.
    pub disk: u32,
    /// From any tier of another worker.
    pub peer: u32,
}
