//! KV cache offloading to host memory and disk.
//!
//! [`HostCache`] is the host tier and [`DiskStore`] the disk tier. Engines call them between steps,
//! and background threads do the disk I/O. Any read error or corruption is counted and treated as
//! a cache miss. A block on disk is onboarded (copied back to the device) only if that is predicted
//! to be faster than recomputing it.
//!
//! Tiers are inclusive: a block that enters host memory is also written to disk, and an onboarded
//! block keeps its offloaded copies. The exception is a KV connector's small disk, in `write_back`.
//! Usage is bounded by each tier's capacity plus the copies that are [queued for disk](DiskStore::write_copy).

mod aligned_buffer;
mod cost_model;
mod disk;
mod disk_format;
mod host_cache;
mod manager;
mod reader;
mod store;
#[cfg(test)]
mod tests;
mod tier_slots;
mod write_back;

use std::path::PathBuf;
use std::sync::Arc;

pub use aligned_buffer::{AlignedBuffer, DIRECT_IO_ALIGN};
pub use cost_model::{FetchCostModel, FetchPlan};
pub use disk::{BlockFile, DiskError, create_private_dir};
pub use host_cache::HostCache;
pub use manager::DiskManager;
pub use reader::{BlockReadStream, TierReader};
use starling_ids::{BlockHash, TokenId};
pub use store::DiskStore;

use crate::hash::HashSeed;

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
#[derive(derive_more::Debug, Clone)]
pub struct DiskOptions {
    /// Directory for this tier's exclusive use, created if missing.
    pub dir: PathBuf,
    /// Maximum size of the block file.
    pub bytes: u64,
    /// Replaces the block file in tests.
    pub file: Option<Arc<dyn BlockFile>>,
    /// Gets the outcome of each attempt to open the tier or to write a block.
    #[debug(skip)]
    pub observer: Option<Arc<WriteObserver>>,
}

impl DiskOptions {
    fn report<T>(&self, result: &Result<T, DiskError>) {
        if let Some(observer) = &self.observer {
            observer(result.as_ref().map(drop));
        }
    }
}

/// See [`DiskOptions::observer`]. May be called on the tier's writer thread.
pub type WriteObserver = dyn Fn(Result<(), &DiskError>) + Send + Sync;

/// Identifies the block that a buffer of KV data belongs to.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct BlockLabel {
    /// Chained block hash.
    pub hash: BlockHash,
    /// Parent hash; `None` for a root block.
    pub parent: Option<BlockHash>,
}

/// Fills a buffer of one block with its KV bytes. Returns false if they are no longer available.
pub type BlockSource = Box<dyn FnOnce(&mut [u8]) -> bool + Send>;

/// A KV block to write to the disk tier.
#[derive(derive_more::Debug)]
pub struct BlockWrite {
    /// Its identity.
    pub label: BlockLabel,
    /// Its token IDs.
    pub tokens: Box<[TokenId]>,
    /// Called on the disk tier's writer thread, just before the block is written.
    #[debug(skip)]
    pub source: BlockSource,
}

/// A KV block that was read from the disk tier.
#[derive(Debug)]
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

/// Identifies one fetch. Callers must not reuse IDs.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct FetchId(pub u64);

/// Statistics of one tier. Counters are cumulative since the engine started.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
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
    /// Blocks dropped because the tier had no room, was too far behind or recently failed a write.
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
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct OffloadStats {
    /// KV bytes per block.
    pub block_bytes: u64,
    /// Prompt blocks looked up after a device cache miss.
    pub lookups: u64,
    /// Hits skipped because recomputing was predicted to be faster.
    pub skipped_slow: u64,
    /// Hits skipped because the disk was unresponsive.
    pub skipped_stalled: u64,
    /// Reads that timed out, so that their request recomputed the blocks.
    pub timeouts: u64,
    /// Disk reads queued or in flight.
    pub pending_reads: u64,
    /// Disk writes queued or in flight.
    pub pending_writes: u64,
    /// Expected queueing delay of a new disk read.
    pub disk_wait_ms: f64,
    /// Whether host memory evicts its copies of the device's blocks first when it is full.
    pub is_exclusive: bool,
    /// How many different blocks host memory and the disk hold together when both are full.
    pub combined_blocks: u64,
    /// Host memory tier.
    pub host: TierUsage,
    /// Disk tier.
    pub disk: TierUsage,
}
