//! Tags in a block hash, which mark the blocks that do not belong in the prefix index.
//!
//! Tagged hashes travel in the same events, snapshots and digests as others, and can be told apart
//! without state. One in 2³⁰ untagged hashes looks tagged, which costs a router one cache hit.

use starling_ids::BlockHash;

/// Tables and digests use the two ends of a hash, so the tag is in the middle.
const TAG_SHIFT: u32 = 64;
const TAG_MASK: u128 = 0xffff_ffff << TAG_SHIFT;

/// What a tagged hash names.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
#[repr(u32)]
pub enum HashTag {
    /// The first part of a [sparse block](crate::groups).
    FirstPart = 0x5ba2_5e00,
    /// Any other part of a sparse block.
    LaterPart = 0x5ba2_5e01,
    /// A block in a store that several workers read.
    Shared = 0x5ba2_5e02,
}

impl HashTag {
    /// Returns the tag of `hash`, if it has one.
    pub fn of(hash: BlockHash) -> Option<Self> {
        let bits = (hash.0 >> TAG_SHIFT) as u32;
        let tags = [Self::FirstPart, Self::LaterPart, Self::Shared];
        tags.into_iter().find(|tag| *tag as u32 == bits)
    }

    /// Returns `hash` with this tag.
    pub fn apply(self, hash: BlockHash) -> BlockHash {
        BlockHash(hash.0 & !TAG_MASK | (self as u128) << TAG_SHIFT)
    }
}

/// Returns whether `hash` has any tag.
pub fn is_tagged(hash: BlockHash) -> bool {
    HashTag::of(hash).is_some()
}

/// Returns the hash that names the copy of block `hash` in a shared store.
pub fn shared_hash(hash: BlockHash) -> BlockHash {
    HashTag::Shared.apply(hash)
}
