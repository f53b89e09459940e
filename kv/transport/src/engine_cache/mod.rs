//! The paged KV cache of an engine on this machine.
//!
//! A block of a [cache group](starling_kv::groups) is a concatenation of *segments*, ordered by layer
//! and then by KV head. A [`Segment`] is a byte range in the page of one rank, or the same range in
//! several ranks that hold equal data: MLA, or more ranks than KV heads. A save reads one of those
//! ranks, and a load writes all.
//!
//! Engines with different tensor-parallel or pipeline-parallel sizes thus produce the same bytes, and
//! a byte of one engine's block can be located in another's from the two segment lists alone. The
//! connector derives the segments, in its `layout.py`. The node only checks and copies them.
//!
//! If a page cannot be split by head, the number of shards becomes part of the *layout digest*, and
//! only equal digests exchange blocks. A page of unknown format is one opaque segment. Groups that
//! vLLM leaves out of its prefix cache are not stored, and such a model resumes only at block
//! boundaries.

pub(crate) mod block_sink;
mod job_queue;
mod pool;

use std::fmt;
use std::sync::Arc;
use std::time::{Duration, Instant};

pub use job_queue::{JobPriority, JobQueue, SlicedJob, TurnOutcome};
pub use pool::{MAX_BLOCK_BYTES, Pool, TRAILER_BYTES, TRAILER_CHECKSUM, TRAILER_IS_PENDING};
use serde::{Deserialize, Serialize};

use crate::device::{Device, DeviceError, DeviceEvent, HostDevice, Memory};

/// The scheduler has seen the output of a step before a copy waits for it, so little of it is left.
const STEP_TIMEOUT: Duration = Duration::from_secs(5);
const MIN_STEP_POLL_INTERVAL: Duration = Duration::from_micros(50);
const MAX_STEP_POLL_INTERVAL: Duration = Duration::from_millis(2);

/// An engine's KV cache, mapped into this process.
///
/// The driver cannot free an engine's GPU memory while it is mapped, so drop this when the engine
/// exits.
#[derive(Debug)]
pub struct EngineCache {
    /// Where the bytes of each block are.
    pub layout: CacheLayout,
    /// Caches exchange blocks only if these are equal.
    pub layout_digest: u64,
    /// One per tensor-parallel and pipeline-parallel rank.
    pub ranks: Vec<Rank>,
    /// Each rank's saves and loads. A job keeps the cache alive, so their submitter must
    /// [close](JobQueue::close) the queues.
    pub host_jobs: Vec<JobQueue>,
    /// Set if the cache is the node's own memory.
    pub pool: Option<Pool>,
}

impl EngineCache {
    /// Describes the cache of an engine in another process.
    pub fn new(layout: CacheLayout, layout_digest: u64, ranks: Vec<Rank>) -> Self {
        Self {
            layout,
            layout_digest,
            host_jobs: ranks.iter().map(|_| JobQueue::default()).collect(),
            ranks,
            pool: None,
        }
    }

    /// Describes `pool` as a cache with one rank.
    ///
    /// # Errors
    /// Fails unless its blocks have 1 to [`MAX_BLOCK_BYTES`] bytes.
    pub fn from_pool(pool: Pool, layout_digest: u64) -> Result<Self, DeviceError> {
        if !(1..=MAX_BLOCK_BYTES.into()).contains(&pool.block_bytes) {
            return Err(DeviceError::OutOfBounds);
        }

        let region = &pool.region;
        let size = pool.block_bytes as u32;
        let segment = Segment {
            ranks: vec![0],
            table: 0,
            offset: 0,
            stride: size.into(),
            size,
        };
        let layout = CacheLayout {
            num_blocks: u32::try_from(region.len() / size as usize).unwrap_or(u32::MAX),
            groups: vec![vec![segment]],
        };

        let rank = Rank {
            device: Arc::new(HostDevice),
            memory: HostDevice::share(region)?,
            step_events: Vec::new(),
        };
        Ok(Self {
            layout,
            layout_digest,
            ranks: vec![rank],
            host_jobs: Vec::new(),
            pool: Some(pool),
        })
    }
}

/// The part of an [`EngineCache`] that is on one device.
#[derive(Debug)]
pub struct Rank {
    /// The GPU, or the CPU.
    pub device: Arc<dyn Device>,
    /// The rank's pages.
    pub memory: Memory,
    /// The engine records event `n % len` after step `n`. Empty if its steps are synchronous.
    pub step_events: Vec<Box<dyn DeviceEvent>>,
}

impl Rank {
    /// Returns whether the device has finished the engine's `step`. Fails if it has not, and
    /// `waiting_since` is too long ago.
    pub fn has_finished_step(
        &self,
        step: u64,
        waiting_since: Instant,
    ) -> Result<bool, DeviceError> {
        let Some(index) = step.checked_rem(self.step_events.len() as u64) else {
            return Ok(true);
        };

        match self.step_events[index as usize].is_complete()? {
            false if waiting_since.elapsed() >= STEP_TIMEOUT => Err(DeviceError::StepTimeout),
            is_complete => Ok(is_complete),
        }
    }

    /// Blocks until the device has finished the engine's `step`.
    ///
    /// Polls, because a stream that waits for the event of a dead process could wait forever.
    pub fn wait_for_step(&self, step: u64) -> Result<(), DeviceError> {
        let since = Instant::now();
        let mut interval = MIN_STEP_POLL_INTERVAL;
        while !self.has_finished_step(step, since)? {
            #[allow(clippy::disallowed_methods, reason = "this is not a runtime thread")]
            std::thread::sleep(interval);
            interval = MAX_STEP_POLL_INTERVAL.min(2 * interval);
        }
        Ok(())
    }
}

/// Locates the bytes of an engine's blocks.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CacheLayout {
    /// Size of the engine's block pool, which all groups share.
    pub num_blocks: u32,
    /// A block of a group is the concatenation of its segments. Group 0 is full attention.
    pub groups: Vec<Vec<Segment>>,
}

/// `size` bytes at `offset + id * stride`, where `id` is entry `table` of [`EngineBlock::ids`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Segment {
    /// The ranks that have these bytes, all at the same offset.
    pub ranks: Vec<usize>,
    /// Selects one of the group's block tables.
    pub table: usize,
    /// Position in block 0, in bytes.
    pub offset: u64,
    /// Distance between blocks in bytes.
    pub stride: u64,
    /// Length in bytes.
    pub size: u32,
}

/// Identifies a block of a given sequence, in any engine.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct BlockPosition {
    /// Index into [`CacheLayout::groups`].
    pub group: usize,
    /// The number of the sequence's tokens up to the end of the block's data. Between pools, the
    /// number of blocks up to and including this one.
    pub end: usize,
}

/// Where an engine keeps one block of a sequence.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EngineBlock {
    /// Which block it is.
    pub position: BlockPosition,
    /// One block number for each of the engine's block tables that the group combines.
    pub ids: Vec<u32>,
}

/// Blocks that an engine does not reuse until this is dropped.
pub trait HeldBlocks: fmt::Debug + Send + Sync {
    /// Returns the cache that has the blocks.
    fn cache(&self) -> &Arc<EngineCache>;

    /// Lists the blocks.
    fn blocks(&self) -> Vec<EngineBlock>;

    /// Returns the engine step that must finish before the blocks are accessed; see
    /// [`Rank::wait_for_step`].
    fn step(&self) -> u64;

    /// Tells the engine that the node is alive and still needs the blocks. The engine gives up on
    /// a node that is silent for a few seconds.
    fn keep_alive(&self);

    /// Returns false once the engine has given up. It then reuses blocks that were to be read, so a
    /// copy is valid only if this is true afterwards.
    fn is_held(&self) -> bool;

    /// Records that all blocks have been written and verified. Otherwise the engine discards them.
    fn mark_loaded(&self);
}
