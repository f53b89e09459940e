//! Connects a worker's KV pool to its transfers.

use std::sync::Arc;

use parking_lot::Mutex;
use starling_protocol::disagg::KvTransferRate;
use tokio::sync::Semaphore;

use super::inflight_pulls::InflightPulls;
use super::recent_prompts::RecentPrompts;
use crate::transfer::agent::TransferAgentHandle;
use crate::transfer::endpoint::CacheEndpoint;
use crate::transfer::wire::TransferPeer;
use crate::worker::engine_handle::block_guards::KvPoolInfo;
use crate::worker::engine_handle::handle::EngineHandle;

/// Concurrent reads of offloaded prefixes per KV pool.
const MAX_CONCURRENT_ONBOARDS: usize = 8;
/// Each prefetch holds blocks that running requests could use.
const MAX_CONCURRENT_PREFETCHES: usize = 2;

/// One engine's KV pool. A restarted worker creates a new handle.
pub(crate) struct KvPoolHandle {
    pub(crate) peer_id: TransferPeer,
    pub(crate) pool: KvPoolInfo,
    /// Limits concurrent reads of offloaded prefixes.
    pub(crate) onboard_permits: Semaphore,
    pub(crate) prefetch_permits: Semaphore,
    pub(crate) inflight_pulls: InflightPulls,
    /// The prompts whose blocks this pool is likely to hold.
    pub(crate) recent_prompts: Mutex<RecentPrompts>,
    pub(crate) engine: Arc<EngineHandle>,
    pub(crate) endpoint: Arc<CacheEndpoint>,
    pub(crate) agent: Arc<TransferAgentHandle>,
}

impl KvPoolHandle {
    pub(crate) fn new(
        pool: KvPoolInfo,
        engine: Arc<EngineHandle>,
        endpoint: Arc<CacheEndpoint>,
        agent: Arc<TransferAgentHandle>,
    ) -> Self {
        Self {
            peer_id: endpoint.paths.local.clone(),
            pool,
            inflight_pulls: InflightPulls::default(),
            onboard_permits: Semaphore::new(MAX_CONCURRENT_ONBOARDS),
            prefetch_permits: Semaphore::new(MAX_CONCURRENT_PREFETCHES),
            recent_prompts: Mutex::default(),
            engine,
            endpoint,
            agent,
        }
    }

    /// Returns the expected speed of transfers through this pool into the engine.
    pub(crate) fn link_estimate(&self) -> KvTransferRate {
        let mut bandwidth = self.agent.bandwidth();

        // A block in a host cache is loaded only after the last has arrived.
        let tiers = self
            .engine
            .tier_stats
            .borrow()
            .filter(|_| self.pool.is_host_cache);
        if let Some(load_bandwidth) = tiers.and_then(|tiers| tiers.host.bytes_per_second) {
            bandwidth = (bandwidth.recip() + load_bandwidth.recip()).recip();
        }

        KvTransferRate {
            block_bytes: self.pool.memory.block_bytes,
            bytes_per_ms: bandwidth / 1e3,
        }
    }
}
