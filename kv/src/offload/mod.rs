//! KV cache offloading to host memory and disk.
//!
//! [`HostCache`] is the host tier and [`DiskStore`] the disk tier. Engines call them between steps,
//! and background threads do the disk I/O. Any read error or corruption is counted and treated as
//! a cache miss. A block on disk is onboarded (copied back to the device) only if that is predicted
//! to be faster than recomputing it.
//!
//! Tiers are inclusive: a block that enters host memory is also written to disk, and an onboarded
//! block keeps its offloaded copies. Usage is bounded by each tier's capacity plus
//! [`MAX_WRITE_QUEUE_BYTES`] queued for disk.

mod aligned_buffer;
mod cost_model;
mod disk;
mod disk_format;
mod host_cache;
mod manager;
mod reader;
mod simulated;
mod store;
#[cfg(test)]
mod tests;
mod tier_slots;

use std::path::PathBuf;
use std::sync::Arc;

pub use aligned_buffer::{AlignedBuffer, DIRECT_IO_ALIGN};
pub use cost_model::FetchPlan;
pub use disk::{BlockFile, DiskError, create_private_dir};
pub use host_cache::{BlockLabel, HostCache, PendingWrite};
pub use manager::MAX_WRITE_QUEUE_BYTES;
pub use reader::{BlockReadStream, TierReader};
use serde::{Deserialize, Serialize};
pub use simulated::SimulatedTiers;
use starling_ids::{BlockHash, TokenId};
pub use store::{DiskStore, TierWriter};

use crate::hash::HashSeed;
use crate::tier::Tier;

/// Block format of a store. Stores with different specs cannot share blocks.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct OffloadBlockSpec {
    /// KV bytes per block.
    pub block_bytes: usize,
    /// Tokens per block.
    pub block_size: usize,
    /// Digest of the KV layout.
    pub layout_digest: u64,
    /// Seed of the model's hashes.
    pub seed: HashSeed,
}

/// Configuration of an engine's offload tiers.
#[derive(Debug, Clone, Default)]
pub struct OffloadOptions {
    /// Capacity of the host memory tier; 0 disables it.
    pub host_bytes: u64,
    /// The disk tier, if enabled.
    pub disk: Option<DiskOptions>,
}

/// Configuration of the disk tier.
#[derive(Debug, Clone)]
pub struct DiskOptions {
    /// Directory for this tier's exclusive use, created if missing.
    pub dir: PathBuf,
    /// Maximum size of the block file.
    pub bytes: u64,
    /// Replaces the block file in tests.
    pub file: Option<Arc<dyn BlockFile>>,
}

/// A KV block on the disk tier.
#[derive(Debug, PartialEq, Eq)]
pub struct OffloadedBlock {
    /// Chained block hash.
    pub hash: BlockHash,
    /// Parent hash; `None` for a root block.
    pub parent: Option<BlockHash>,
    /// Token IDs, verified before the block is reused.
    pub tokens: Box<[TokenId]>,
    /// Keys and values.
    pub bytes: AlignedBuffer,
}

/// A tier and its blocks as unordered `(parent, hash)` pairs.
pub type TierInventory = (Tier, Vec<(Option<BlockHash>, BlockHash)>);

/// Identifies one fetch. Callers must not reuse IDs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct FetchId(pub u64);

/// The outcome of fetching one block.
#[derive(Debug)]
pub struct FetchResult {
    /// The fetch that requested the block.
    pub fetch_id: FetchId,
    /// Index of the block in the list of hashes that the fetch requested.
    pub index: usize,
    /// `None` if the block was evicted, unreadable or corrupt.
    pub block: Option<Arc<OffloadedBlock>>,
}

/// Statistics of one tier. Counters are cumulative since the engine started.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub struct TierUsage {
    /// Blocks currently stored.
    pub blocks: u64,
    /// Capacity in blocks.
    pub max_blocks: u64,
    /// Blocks written.
    pub stored: u64,
    /// Blocks onboarded or sent to another worker.
    pub fetched: u64,
    /// Blocks evicted.
    pub evicted: u64,
    /// Blocks rejected because every eviction candidate was being read.
    pub rejected: u64,
    /// Blocks dropped because the write queue was full or a write recently failed.
    pub dropped: u64,
    /// Blocks that could not be read.
    pub read_errors: u64,
    /// Blocks that failed checksum verification.
    pub corrupt: u64,
    /// Failed block or index writes.
    pub write_errors: u64,
    /// Recent read throughput; `None` until measured.
    pub bytes_per_second: Option<f64>,
    /// Expected time to onboard one block. Uses a default until measured.
    pub block_ms: f64,
}

/// Offloading statistics of one engine.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub struct OffloadStats {
    /// KV bytes per block.
    pub block_bytes: u64,
    /// Prompt blocks looked up after a device cache miss.
    pub lookups: u64,
    /// Hits skipped because recomputing was predicted to be faster.
    pub skipped_slow: u64,
    /// Hits skipped because the disk was unresponsive.
    pub skipped_stalled: u64,
    /// Requests that timed out and fell back to recomputing.
    pub timeouts: u64,
    /// Disk reads queued or in flight.
    pub pending_reads: u64,
    /// Disk writes queued or in flight.
    pub pending_writes: u64,
    /// Expected queueing delay of a new disk read.
    pub disk_wait_ms: f64,
    /// Host memory tier.
    pub host: TierUsage,
    /// Disk tier.
    pub disk: TierUsage,
}
