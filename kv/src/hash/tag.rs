//! The tag of a block hash: 32 bits that hold the block's position in its prompt, or its kind.
//!
//! Events name a block by its hash alone, so the tag lets a reader decide without any state whether
//! the [index](crate::index) samples the block. The other 96 bits identify the content.

use starling_ids::BlockHash;

/// Tables use the two ends of a hash, so the tag is in the middle.
const TAG_SHIFT: u32 = 64;
const TAG_MASK: u128 = 0xffff_ffff << TAG_SHIFT;
/// Marks the copy of a block in a store that several workers read.
const SHARED_BIT: u128 = 1 << (TAG_SHIFT + 31);
/// Later blocks all have this depth.
const MAX_DEPTH: u32 = 1 << 24;

/// The kind of a block that is not part of a chain.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u32)]
pub enum HashTag {
    /// The first part of a [sparse block](crate::groups).
    FirstPart = 0x5ba2_5e00,
    /// Any other part of a sparse block.
    LaterPart = 0x5ba2_5e01,
}

impl HashTag {
    /// Returns the kind of `hash`, unless it is part of a chain or in a shared store.
    pub fn of(hash: BlockHash) -> Option<Self> {
        let tags = [Self::FirstPart, Self::LaterPart];
        tags.into_iter().find(|tag| *tag as u32 == depth(hash))
    }

    /// Returns `hash` with this tag.
    pub fn apply(self, hash: BlockHash) -> BlockHash {
        with_tag(hash.0, self as u32)
    }
}

/// Returns the number of blocks up to and including `hash`, which must be part of a chain.
pub fn depth(hash: BlockHash) -> u32 {
    (hash.0 >> TAG_SHIFT) as u32
}

/// Returns the hash of the block at `depth` whose content hashes to `bits`.
pub fn with_depth(bits: u128, depth: u32) -> BlockHash {
    with_tag(bits, depth.min(MAX_DEPTH))
}

fn with_tag(bits: u128, tag: u32) -> BlockHash {
    BlockHash(bits & !TAG_MASK | u128::from(tag) << TAG_SHIFT)
}

/// Returns the hash that names the copy of block `hash` in a shared store.
pub fn shared_hash(hash: BlockHash) -> BlockHash {
    BlockHash(hash.0 | SHARED_BIT)
}

/// Returns the block of which `hash` names a copy in a shared store, if it does.
pub fn strip_shared(hash: BlockHash) -> Option<BlockHash> {
    (hash.0 & SHARED_BIT != 0).then_some(BlockHash(hash.0 & !SHARED_BIT))
}
