//! Cache groups of hybrid models: which blocks a sequence needs in order to resume.
//!
//! Full-attention layers need every block of a prefix. The other layers form *sparse* groups, which
//! need only the end of it. The sparse blocks needed at one position form its *checkpoint*. The rules
//! are those of vLLM's hybrid KV cache manager.
//!
//! One description of a block serves the host cache, the disk tier, transfers and routing. It does not
//! depend on how an engine is parallelized. To resume a sequence at token `N`:
//!
//! | Group | Needs | Stored as |
//! |---|---|---|
//! | Full attention, MLA | Every block before `N` | A chain of blocks, each named by the hash of its prefix |
//! | Sliding window of `W` tokens | The blocks that overlap the last `W - 1` tokens | Sparse blocks |
//! | Recurrent state (Mamba, gated DeltaNet) | The state at exactly `N` | Sparse blocks |
//!
//! # Sparse blocks
//!
//! A sparse block belongs to the full-attention block in which it ends, on any tier, and its hash
//! derives from that block's. Sparse blocks are therefore shared and evicted one by one. Host memory
//! and disk evict them independently of their prefix.
//!
//! A cache hit is the longest cached prefix that ends at a complete checkpoint, and a transfer moves a
//! prefix followed by one checkpoint. A dense model is the case in which every checkpoint is empty.
//!
//! A sparse group has its own block size, which divides the full-attention block size or is a multiple
//! of it. Pools, transports and the disk tier know only one size in bytes, that of a full-attention
//! block, so a larger sparse block is stored in several *parts*.
//!
//! # Routing
//!
//! A sparse block's hash carries a [`HashTag`], as does that of a block in a store that engines share.
//! Tagged hashes travel in the same events and snapshots as others. A lookup in the
//! [index](crate::index) first matches the full-attention blocks, and then ends each match at a
//! checkpoint. Workers publish their cache groups in load reports.
//!
//! # Partial blocks
//!
//! A prefill worker computes all but the last token of a prompt, because a recurrent state cannot be
//! rewound and the decode worker needs logits. The last block is padded to give it a hash, and has a
//! checkpoint like any other.

use std::num::NonZeroU32;
use std::ops::Range;

use serde::{Deserialize, Serialize};
use starling_ids::BlockHash;

use crate::hash::tag::HashTag;
use crate::hash::{HashSeed, block_hash};

/// What the layers of a sparse group keep.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum SparseKind {
    /// Attention over this many tokens, including the one being computed.
    SlidingWindow(NonZeroU32),
    /// A state that summarizes the prefix, as in Mamba. A block holds the state at its end.
    Recurrent,
}

/// All layers of a model that have the same [`SparseKind`] and block size.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct SparseGroup {
    /// What the layers keep.
    pub kind: SparseKind,
    /// Tokens per block: a divisor or a multiple of the full-attention block size.
    pub block_size: NonZeroU32,
    /// Number of pool blocks that hold one block of this group. 1 if only lookups are made.
    pub num_parts: u32,
}

impl SparseGroup {
    /// Returns the indexes of the blocks that are needed to resume after `num_tokens` tokens.
    pub fn needed_blocks(&self, num_tokens: usize) -> Range<usize> {
        let block_size = self.block_size.get() as usize;
        num_tokens.saturating_sub(self.reach()) / block_size..num_tokens.div_ceil(block_size)
    }

    /// Number of earlier tokens whose blocks a token reads.
    fn reach(&self) -> usize {
        match self.kind {
            SparseKind::SlidingWindow(tokens) => tokens.get() as usize - 1,
            SparseKind::Recurrent => 1,
        }
    }

    /// Hashes one part of a block that ends in the full-attention block `parent`. `offset` counts
    /// the group's earlier blocks that end there too.
    pub fn part_hash(&self, parent: BlockHash, offset: u32, part: u32) -> BlockHash {
        let window = match self.kind {
            SparseKind::SlidingWindow(tokens) => tokens.get(),
            SparseKind::Recurrent => 0,
        };
        let fields = [window, self.block_size.get(), offset, part];
        let hash = block_hash(HashSeed(parent.0), None, &fields);

        match part {
            0 => HashTag::FirstPart.apply(hash),
            _ => HashTag::LaterPart.apply(hash),
        }
    }
}

/// Returns whether `hash` names a part of a sparse block.
pub fn is_sparse(hash: BlockHash) -> bool {
    matches!(
        HashTag::of(hash),
        Some(HashTag::FirstPart | HashTag::LaterPart)
    )
}

/// One part of a sparse block.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct SparsePart {
    /// See [`SparseGroup::part_hash`].
    pub hash: BlockHash,
    /// Index of the full-attention block in which the sparse block ends.
    pub parent_index: usize,
}

/// The cache groups of a model.
///
/// Methods describe a prefix by `num_tokens` and by `hashes`, which must have an entry for each
/// full-attention block that the prefix overlaps, including a partial one.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CacheGroups {
    /// Tokens per full-attention block, at least 1.
    pub block_size: usize,
    /// Empty for a dense model.
    pub sparse: Vec<SparseGroup>,
}

impl CacheGroups {
    /// Describes a model that has only full-attention layers.
    pub fn dense(block_size: usize) -> Self {
        Self {
            block_size,
            sparse: Vec::new(),
        }
    }

    /// Returns whether the model has sparse groups and a valid block size.
    pub fn is_hybrid(&self) -> bool {
        !self.sparse.is_empty() && self.block_size > 0
    }

    /// Returns these groups as routers see them, with only the first part of each block.
    #[must_use]
    pub fn first_parts(&self) -> Self {
        let mut groups = self.clone();
        for group in &mut groups.sparse {
            group.num_parts = 1;
        }
        groups
    }

    /// Lists the parts of block `index` of `group`, which must start before `num_tokens`.
    pub fn parts(
        &self,
        group: SparseGroup,
        index: usize,
        hashes: &[BlockHash],
        num_tokens: usize,
    ) -> impl DoubleEndedIterator<Item = SparsePart> + use<> {
        let group_block_size = group.block_size.get() as usize;
        let end = num_tokens.min((index + 1) * group_block_size);
        let parent_index = (end - 1) / self.block_size;
        let parent = hashes[parent_index];
        let offset = (index % self.block_size.div_ceil(group_block_size)) as u32;

        (0..group.num_parts).map(move |part| SparsePart {
            hash: group.part_hash(parent, offset, part),
            parent_index,
        })
    }

    /// Lists the parts that are needed to resume after `num_tokens` tokens.
    pub fn checkpoint(
        &self,
        hashes: &[BlockHash],
        num_tokens: usize,
    ) -> impl DoubleEndedIterator<Item = SparsePart> {
        self.sparse.iter().flat_map(move |&group| {
            let indexes = group.needed_blocks(num_tokens);
            indexes.flat_map(move |index| self.parts(group, index, hashes, num_tokens))
        })
    }

    /// Appends to `hashes`, the full blocks of a prefix, the parts of the checkpoint at its end.
    pub fn append_checkpoint(&self, hashes: &mut Vec<BlockHash>) {
        let checkpoint = self.checkpoint(hashes, hashes.len() * self.block_size);
        let parts: Vec<_> = checkpoint.map(|part| part.hash).collect();
        hashes.extend(parts);
    }

    /// Returns the largest number of parts in a checkpoint at `max_tokens` or before.
    pub fn max_checkpoint_parts(&self, max_tokens: usize) -> usize {
        let max_parts = |group: &SparseGroup| {
            let tokens = group.reach().min(max_tokens);
            // Unless it is a single token, the range can start within a block.
            let blocks = tokens
                .saturating_sub(1)
                .div_ceil(group.block_size.get() as usize)
                + 1;
            blocks * group.num_parts as usize
        };
        self.sparse.iter().map(max_parts).sum()
    }

    /// Given that the full-attention blocks of `num_tokens` tokens are cached, returns how many
    /// tokens a sequence can skip: `num_tokens` or the last block boundary before it at which the
    /// whole checkpoint `is_cached`.
    pub fn longest_hit(
        &self,
        hashes: &[BlockHash],
        num_tokens: usize,
        mut is_cached: impl FnMut(BlockHash) -> bool,
    ) -> usize {
        let mut hit = num_tokens;
        // The last part is the most likely to be missing. Every position between its end and `hit`
        // needs that part too.
        while let Some(missing) = self
            .checkpoint(hashes, hit)
            .rfind(|part| !is_cached(part.hash))
        {
            hit = missing.parent_index * self.block_size;
        }
        hit
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;
    use crate::hash::block_hashes;

    fn group(window: u32, block_size: u32, num_parts: u32) -> SparseGroup {
        SparseGroup {
            kind: NonZeroU32::new(window).map_or(SparseKind::Recurrent, SparseKind::SlidingWindow),
            block_size: NonZeroU32::new(block_size).unwrap(),
            num_parts,
        }
    }

    fn hybrid() -> (CacheGroups, Vec<BlockHash>) {
        let groups = CacheGroups {
            block_size: 8,
            sparse: vec![group(16, 4, 1), group(20, 16, 2), group(0, 8, 3)],
        };
        let tokens: Vec<_> = (0..128).collect();
        (groups, block_hashes(HashSeed(1), &tokens, 8))
    }

    #[test]
    fn window_needs_its_tail_and_state_needs_one_block() {
        let window = group(128, 32, 1);
        assert_eq!(window.needed_blocks(640), 16..20);
        assert_eq!(window.needed_blocks(650), 16..21);
        assert_eq!(window.needed_blocks(671), 17..21);
        assert_eq!(window.needed_blocks(40), 0..2);

        let state = group(0, 32, 1);
        assert_eq!(state.needed_blocks(640), 19..20);
        assert_eq!(state.needed_blocks(641), 20..21);
        assert!(state.needed_blocks(0).is_empty());
    }

    #[test]
    fn parts_are_distinct_tagged_and_within_the_bound() {
        let (groups, hashes) = hybrid();
        assert!(!hashes.iter().copied().any(is_sparse));

        for num_tokens in 1..=128 {
            let parts: Vec<_> = groups.checkpoint(&hashes, num_tokens).collect();
            let distinct: HashSet<_> = parts.iter().map(|part| part.hash).collect();
            assert_eq!(distinct.len(), parts.len());
            assert!(distinct.into_iter().all(is_sparse));
            assert!(parts.len() <= groups.max_checkpoint_parts(num_tokens));
        }
    }

    #[test]
    fn hit_walks_back_to_the_last_complete_checkpoint() {
        let (groups, hashes) = hybrid();
        let parts = |at| groups.checkpoint(&hashes, at).map(|part| part.hash);
        let mut cached: HashSet<_> = parts(32).chain(parts(96)).collect();
        let hit = |cached: &HashSet<_>, num_tokens| {
            groups.longest_hit(&hashes, num_tokens, |hash| cached.contains(&hash))
        };
        assert_eq!([128, 96, 88, 24].map(|n| hit(&cached, n)), [96, 96, 32, 0]);

        cached.remove(&parts(96).next().unwrap());
        assert_eq!(hit(&cached, 128), 32);
    }

    #[test]
    fn overlapping_windows_share_blocks() {
        let (mut groups, hashes) = hybrid();
        groups.sparse.truncate(1);
        let parts = |at| groups.checkpoint(&hashes, at).collect::<Vec<_>>();
        assert_eq!(parts(32)[2..], parts(40)[..2]);
    }

    #[test]
    fn dense_model_resumes_anywhere() {
        let (_, hashes) = hybrid();
        assert_eq!(
            CacheGroups::dense(8).longest_hit(&hashes, 77, |_| false),
            77
        );
    }
}
