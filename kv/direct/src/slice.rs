//! A slice as its sender announces it, and the blocks into which the receiver fetches it.

use std::collections::HashMap;
use std::sync::OnceLock;

use serde::{Deserialize, Serialize};
use starling_kv_transport::{BlockPosition, DeviceError, EngineBlock, EngineCache, Extent, Pool};

use crate::error::DirectError;
use crate::plan::{Plan, Slice};
use crate::sample::{select_bytes, select_page};

/// 128 random bits that grant access, so `Debug` omits them.
#[derive(derive_more::Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[debug("Token")]
pub(crate) struct Token(pub(crate) [u8; 16]);

/// The bytes of a slice that both sides hash.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Sample {
    /// Up to 4 KiB of one page of one replica, selected by this random number.
    Part(u64),
    /// All of a probe's pattern.
    Pattern,
}

impl Sample {
    pub(crate) fn locate(self, extents: &[Extent], pattern: Extent) -> Extent {
        match self {
            Self::Part(random) => select_bytes(select_page(extents, random), random),
            Self::Pattern => pattern,
        }
    }
}

/// Where the receiver finds a slice.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Location {
    /// In the sender's cache.
    Pages,
    /// Packed into this slot of the sender's buffer.
    Slot(usize),
    /// At the sender's TCP server.
    Server(Token),
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Checksums {
    Sampled {
        sample: Sample,
        checksum: u64,
    },
    /// One per block; see [`Pool::checksum`].
    Full(Vec<u64>),
}

/// A slice that the receiver can fetch.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadySlice {
    /// What to fetch.
    pub slice: Slice,
    pub(crate) location: Location,
    pub(crate) checksums: Checksums,
}

impl ReadySlice {
    /// Describes pinned blocks of `pool`. Blocks while it hashes those that have no checksum yet.
    pub fn from_pool(pool: &Pool, plan: &Plan, slice: Slice) -> Result<Self, DirectError> {
        let blocks = plan.source_extents(&slice)?.into_iter();
        let checksums: Option<_> = blocks.map(|block| pool.checksum(block)).collect();
        Ok(Self {
            slice,
            location: Location::Pages,
            checksums: Checksums::Full(checksums.ok_or(DeviceError::OutOfBounds)?),
        })
    }
}

/// The receiver's blocks.
#[derive(Debug)]
pub struct Destination {
    ids: HashMap<BlockPosition, Vec<u32>>,
    step: u64,
    /// The engine reuses its events, so waiting again could mean waiting for a later step.
    step_end: OnceLock<Result<(), DeviceError>>,
}

impl Destination {
    /// `blocks` are written only once all ranks have finished the engine's `step`.
    pub fn new(blocks: Vec<EngineBlock>, step: u64) -> Self {
        let blocks = blocks.into_iter();
        Self {
            ids: blocks.map(|block| (block.position, block.ids)).collect(),
            step,
            step_end: OnceLock::new(),
        }
    }

    /// Lists the pages to which `slice` is written.
    pub(crate) fn extents(&self, plan: &Plan, slice: &Slice) -> Result<Vec<Extent>, DirectError> {
        plan.target_extents(slice, |position| self.ids.get(&position).map(Vec::as_slice))
    }

    pub(crate) fn wait_until_writable(&self, cache: &EngineCache) -> Result<(), DeviceError> {
        let mut ranks = cache.ranks.iter();
        let wait = || ranks.try_for_each(|rank| rank.wait_for_step(self.step));
        self.step_end.get_or_init(wait).clone()
    }
}
