//! The messages in which a worker tells routers where it keeps its sampled blocks.

use std::hash::{BuildHasher, Hash, Hasher};

use serde::{Deserialize, Serialize};
use starling_ids::BlockHash;

use super::Precision;
use crate::bucket_map::bucket_of;
use crate::hash::BuildFoldHasher;
use crate::hash::tag::{HashTag, depth};

/// A set of places that hold a block: a bit for each [`Tier`](super::Tier), and one for a shared
/// store.
pub(super) type Media = u8;

pub(super) const NUM_MEDIA: usize = 4;
pub(super) const DEVICE: Media = 1;
pub(super) const HOST: Media = 2;
pub(super) const DISK: Media = 4;
pub(super) const SHARED: Media = 8;

pub(super) const NUM_CLASSES: usize = 8;
/// The class of sparse blocks. That of any other block is the precision that samples it.
pub(super) const SPARSE_CLASS: usize = 0;

const CLASS_SHIFT: u32 = 8;
const HASH_MASK: u64 = u64::MAX << 11;

/// Identifies a block by 53 bits of its hash, and its class. Among 100 million keys, one lookup in
/// 90 million finds a block that is not cached.
///
/// The halves of the integer are stored apart, so that a table's entries need no padding.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct BlockKey([u32; 2]);

impl BlockKey {
    /// Returns `None` for a block that no precision samples.
    pub(super) fn new(hash: BlockHash) -> Option<Self> {
        let class = match HashTag::of(hash) {
            Some(HashTag::FirstPart) => SPARSE_CLASS as u8,
            // Parts are stored and evicted together.
            Some(HashTag::LaterPart) => return None,
            None => {
                Some(Precision::needed_for(depth(hash)))
                    .filter(|needed| *needed <= Precision::FULL)?
                    .0
            }
        };
        let bits = BuildFoldHasher::default().hash_one(hash) & HASH_MASK;
        Some(Self::from_bits(bits | u64::from(class) << CLASS_SHIFT))
    }

    /// Returns the bucket in which a [`BucketMap`](crate::bucket_map::BucketMap) has the block.
    pub(super) fn bucket(self) -> usize {
        bucket_of(self.bits())
    }

    pub(super) fn class(self) -> usize {
        (self.bits() >> CLASS_SHIFT) as usize % NUM_CLASSES
    }

    pub(super) fn bits(self) -> u64 {
        u64::from(self.0[0]) << 32 | u64::from(self.0[1])
    }

    fn from_bits(bits: u64) -> Self {
        Self([(bits >> 32) as u32, bits as u32])
    }
}

impl Hash for BlockKey {
    fn hash<H: Hasher>(&self, state: &mut H) {
        state.write_u64(self.bits());
    }
}

/// Returns the lowest precision at which the index keeps the blocks of `class`.
pub(super) fn class_precision(class: usize) -> Precision {
    match class {
        SPARSE_CLASS => Precision::CHECKPOINTS,
        bits => Precision(bits as u8),
    }
}

/// A change of the places in which a worker keeps one block.
///
/// From the lowest bit: the new places (4 bits), the old ones (4), the block's class (3) and its
/// hash (53). With the old places, a router can count the blocks that it does not store.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(transparent)]
pub struct IndexUpdate(u64);

impl IndexUpdate {
    pub(super) fn new(key: BlockKey, old: Media, new: Media) -> Self {
        Self(key.bits() | u64::from(old << NUM_MEDIA | new))
    }

    pub(super) fn key(self) -> BlockKey {
        BlockKey::from_bits(self.0 & u64::MAX << CLASS_SHIFT)
    }

    pub(super) fn old_media(self) -> Media {
        self.0 as u8 >> NUM_MEDIA
    }

    pub(super) fn new_media(self) -> Media {
        self.0 as u8 % (1 << NUM_MEDIA)
    }
}
