//! Translates the KV events of a remote engine (vLLM, SGLang) to Starling's block hashes.
//!
//! An *engine block* has the engine's own block size and hash; a *router block* has those that
//! Starling's router uses for prompts. [`EventTranslator`] computes the router hashes from the
//! parent and tokens in each store event. If the block sizes differ, a block of one kind spans
//! several of the other, and a router block counts as cached only while all its engine blocks are.
//! [`EventSequencer`] orders the incoming messages.
//!
//! Blocks with unknown hash inputs (multimodal data, an unnamed LoRA adapter) are skipped along
//! with their descendants, so a published hash never aliases other content. At most `max_blocks`
//! engine blocks are tracked.

mod decode;
mod dynamic_value;
mod hash_chain;
mod medium_and_extra_keys;
mod sequencer;

use std::collections::HashMap;

pub use decode::{
    EngineBatch, EngineEvent, EngineHash, EventDecodeError, MAX_BLOCK_SIZE, MAX_PAYLOAD_BYTES,
    RemovedBlocks, StoredBlocks, UnnamedAdapter, decode,
};
use hash_chain::{ChainCursor, ChainParent, StoredEventBuilder, advance_cursor};
use medium_and_extra_keys::{cache_salt, is_hashable, tier_for_medium};
pub use sequencer::{EventSequencer, MAX_BUFFERED_MESSAGES, MessageSource, SequencerOutput};
use starling_ids::{BlockHash, TokenId};

use crate::events::KvEvent;
use crate::hash::{BuildFoldHasher, HashSeed};
use crate::tier::Tier;

const NUM_TIERS: usize = Tier::ALL.len();

/// Cumulative counts of skipped blocks and events, by reason.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct SkipCounts {
    /// Blocks with unknown hash inputs: multimodal data, prompt embeddings or an unnamed adapter.
    pub unhashable: u64,
    /// Blocks whose parent was skipped or never received.
    pub orphans: u64,
    /// Blocks outside the first full-attention KV cache group.
    pub ignored_group: u64,
    /// Blocks on a medium that maps to no tier, such as `EXTERNAL`.
    pub unknown_medium: u64,
    /// Blocks received while `max_blocks` were already tracked.
    pub over_limit: u64,
    /// Events of an unknown type.
    pub unknown_events: u64,
}

/// Neither the engine's nor the router's block size is a multiple of the other.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "engine block size {engine_block_size} is incompatible with model block size {router_block_size}: one must be a multiple of the other (vLLM: --block-size, SGLang: --page-size)"
)]
pub struct BlockSizeMismatch {
    /// Tokens per engine block.
    pub engine_block_size: usize,
    /// Tokens per router block.
    pub router_block_size: usize,
}

#[derive(Debug)]
struct EngineBlock {
    parent: Option<EngineHash>,
    /// Hashing state after this block's last token.
    end: ChainCursor,
    /// Router blocks that end in this block.
    completed_hashes: Box<[BlockHash]>,
    /// Router blocks that overlap this block but end in a later one.
    partial_hashes: Vec<BlockHash>,
    /// Copies per tier. An engine may store the same block more than once.
    ref_counts: [u32; NUM_TIERS],
    /// Per tier, whether this block is included in the `router_blocks` reference counts of its
    /// `completed_hashes`.
    published: [bool; NUM_TIERS],
}

/// Converts [`EngineEvent`]s to [`KvEvent`]s.
#[derive(Debug)]
pub struct EventTranslator {
    seed: HashSeed,
    /// Maps a cache salt to the seed it encodes.
    salt_resolver: Option<fn(&str) -> Option<HashSeed>>,
    block_size: usize,
    max_blocks: usize,
    /// The tracked KV cache group, set by the first eligible event.
    group: Option<u32>,
    engine_blocks: HashMap<EngineHash, EngineBlock>,
    /// Per-tier reference counts of the router blocks reported as stored. If engine blocks are
    /// larger than router blocks, two that start with the same tokens share a router block.
    router_blocks: HashMap<BlockHash, [u32; NUM_TIERS], BuildFoldHasher>,
    skipped: SkipCounts,
}

impl EventTranslator {
    /// Creates a translator for a model's `seed` and `block_size` that tracks at most `max_blocks`
    /// engine blocks.
    pub fn new(seed: HashSeed, block_size: usize, max_blocks: usize) -> Self {
        Self {
            seed,
            salt_resolver: None,
            block_size: block_size.max(1),
            max_blocks,
            group: None,
            engine_blocks: HashMap::new(),
            router_blocks: HashMap::default(),
            skipped: SkipCounts::default(),
        }
    }

    /// Uses `resolve_salt` to decode each event's `cache_salt` into the seed of its block hashes.
    /// That seed must already cover the LoRA adapter. Blocks whose salt cannot be decoded are
    /// skipped, so other tenants' prompts cannot match them.
    #[must_use]
    pub fn with_salt_resolver(mut self, resolve_salt: fn(&str) -> Option<HashSeed>) -> Self {
        self.salt_resolver = Some(resolve_salt);
        self
    }

    /// Returns the cumulative skip counts.
    pub fn skipped(&self) -> SkipCounts {
        self.skipped
    }

    /// Iterates over the router blocks cached on `tier`, in arbitrary order.
    pub fn blocks(&self, tier: Tier) -> impl Iterator<Item = BlockHash> + '_ {
        self.router_blocks
            .iter()
            .filter(move |(_, counts)| counts[tier as usize] > 0)
            .map(|(hash, _)| *hash)
    }

    /// Translates `event` and appends the result to `out`.
    ///
    /// # Errors
    /// Fails if the tracked group's block size is incompatible with the router's.
    pub fn apply(
        &mut self,
        event: &EngineEvent,
        out: &mut Vec<KvEvent>,
    ) -> Result<(), BlockSizeMismatch> {
        match event {
            EngineEvent::Stored(stored) => self.apply_stored(stored, out)?,
            EngineEvent::Removed(removed) => self.apply_removed(removed, out),
            EngineEvent::Cleared => self.clear(out),
            EngineEvent::Other => self.skipped.unknown_events += 1,
        }
        Ok(())
    }

    /// Drops all tracked blocks and emits a clear event for each non-empty tier.
    pub fn clear(&mut self, out: &mut Vec<KvEvent>) {
        for tier in Tier::ALL {
            if self.blocks(tier).next().is_some() {
                out.push(if tier == Tier::Device {
                    KvEvent::Cleared
                } else {
                    KvEvent::OffloadCleared { tier }
                });
            }
        }
        self.engine_blocks.clear();
        self.router_blocks.clear();
    }

    fn apply_stored(
        &mut self,
        stored: &StoredBlocks,
        out: &mut Vec<KvEvent>,
    ) -> Result<(), BlockSizeMismatch> {
        let count = stored.hashes.len() as u64;
        if !self.tracks_group(stored) {
            self.skipped.ignored_group += count;
            return Ok(());
        }

        let engine_block_size = stored.block_size;
        let router_block_size = self.block_size;
        if engine_block_size == 0
            || (!engine_block_size.is_multiple_of(router_block_size)
                && !router_block_size.is_multiple_of(engine_block_size))
        {
            return Err(BlockSizeMismatch {
                engine_block_size,
                router_block_size,
            });
        }

        let Some(tier) = tier_for_medium(stored.medium.as_deref()) else {
            self.skipped.unknown_medium += count;
            return Ok(());
        };
        let Some(mut cursor) = self.start_cursor(stored) else {
            return Ok(());
        };

        let mut parent = stored.parent;
        let mut chain = StoredEventBuilder::new(tier);
        let blocks = stored.tokens.chunks_exact(engine_block_size);
        for (index, (hash, tokens)) in stored.hashes.iter().zip(blocks).enumerate() {
            let remaining = count - index as u64;
            if !is_hashable(stored, index) {
                self.skipped.unhashable += remaining;
                break;
            }
            if !self.engine_blocks.contains_key(hash) && self.engine_blocks.len() >= self.max_blocks
            {
                self.skipped.over_limit += remaining;
                break;
            }

            let chain_parent = cursor.parent;
            cursor = self.store(*hash, parent, tokens, tier, cursor);
            self.publish(hash, chain_parent, tokens.len(), &mut chain, out);
            parent = Some(*hash);
        }

        chain.flush(out);
        Ok(())
    }

    /// Returns whether to translate events of this KV cache group. Only the first full-attention
    /// group seen is tracked.
    fn tracks_group(&mut self, stored: &StoredBlocks) -> bool {
        let is_first = |group: u32| *self.group.get_or_insert(group) == group;
        stored.is_full_attention() && stored.group.is_none_or(is_first)
    }

    /// Returns the hashing state before the event's first block, or counts the blocks as skipped.
    fn start_cursor(&mut self, stored: &StoredBlocks) -> Option<ChainCursor> {
        let count = stored.hashes.len() as u64;
        if let Some(parent) = stored.parent {
            let block = self.engine_blocks.get(&parent);
            self.skipped.orphans += if block.is_none() { count } else { 0 };
            return block.map(|block| block.end.clone());
        }
        let Ok(adapter) = &stored.adapter else {
            self.skipped.unhashable += count;
            return None;
        };
        let seed = match (self.salt_resolver, cache_salt(stored)) {
            (Some(resolve_salt), Some(salt)) => resolve_salt(salt),
            (_, salt) => Some(self.seed.scoped(adapter.as_deref(), salt)),
        };
        let Some(seed) = seed else {
            self.skipped.unhashable += count;
            return None;
        };
        Some(ChainCursor {
            parent: ChainParent::Seed(seed),
            pending_tokens: Box::default(),
        })
    }

    /// Records an engine block on `tier` and returns the hashing state after it.
    fn store(
        &mut self,
        hash: EngineHash,
        parent: Option<EngineHash>,
        tokens: &[TokenId],
        tier: Tier,
        cursor: ChainCursor,
    ) -> ChainCursor {
        if let Some(block) = self.engine_blocks.get_mut(&hash) {
            block.ref_counts[tier as usize] = block.ref_counts[tier as usize].saturating_add(1);
            return block.end.clone();
        }

        let (completed_hashes, end) = advance_cursor(cursor, tokens, self.block_size);
        for router_hash in &completed_hashes {
            self.link_partial_blocks(parent, *router_hash, tokens.len());
        }

        let mut ref_counts = [0; NUM_TIERS];
        ref_counts[tier as usize] = 1;
        let block = EngineBlock {
            parent,
            end: end.clone(),
            completed_hashes,
            partial_hashes: Vec::new(),
            ref_counts,
            published: [false; NUM_TIERS],
        };
        self.engine_blocks.insert(hash, block);
        end
    }

    /// Records `router_hash` in the earlier engine blocks that it overlaps.
    fn link_partial_blocks(
        &mut self,
        mut parent: Option<EngineHash>,
        router_hash: BlockHash,
        engine_block_size: usize,
    ) {
        for _ in 1..self.block_size / engine_block_size {
            let Some(block) = parent.and_then(|hash| self.engine_blocks.get_mut(&hash)) else {
                return;
            };
            block.partial_hashes.push(router_hash);
            parent = block.parent;
        }
    }

    /// Adds the router blocks that become fully cached with engine block `hash` to `chain`, the
    /// store event being built.
    fn publish(
        &mut self,
        hash: &EngineHash,
        chain_parent: ChainParent,
        engine_block_size: usize,
        chain: &mut StoredEventBuilder,
        out: &mut Vec<KvEvent>,
    ) {
        if !self.is_complete(hash, chain.tier, engine_block_size) {
            return;
        }
        let Some(block) = self.engine_blocks.get_mut(hash) else {
            return;
        };

        let was_published = std::mem::replace(&mut block.published[chain.tier as usize], true);
        let mut parent = chain_parent.block();
        for router_hash in &block.completed_hashes {
            let ref_count =
                &mut self.router_blocks.entry(*router_hash).or_default()[chain.tier as usize];
            if *ref_count == 0 {
                chain.push(parent, *router_hash, out);
            }

            // If an earlier engine block of this router block was removed and stored again, the
            // count is zero even though `was_published` is set.
            if !was_published || *ref_count == 0 {
                *ref_count += 1;
            }
            parent = Some(*router_hash);
        }
    }

    /// Returns whether `tier` holds all engine blocks of the router block that ends in engine block
    /// `hash`.
    fn is_complete(&self, hash: &EngineHash, tier: Tier, engine_block_size: usize) -> bool {
        let mut next = Some(*hash);
        for _ in 0..(self.block_size / engine_block_size).max(1) {
            let Some(block) = next.and_then(|hash| self.engine_blocks.get(&hash)) else {
                return false;
            };
            if block.ref_counts[tier as usize] == 0 {
                return false;
            }
            next = block.parent;
        }
        true
    }

    fn apply_removed(&mut self, removed: &RemovedBlocks, out: &mut Vec<KvEvent>) {
        let count = removed.hashes.len() as u64;
        if removed
            .group
            .is_some_and(|group| self.group.is_some_and(|tracked| tracked != group))
        {
            self.skipped.ignored_group += count;
            return;
        }
        let Some(tier) = tier_for_medium(removed.medium.as_deref()) else {
            self.skipped.unknown_medium += count;
            return;
        };

        let mut blocks = Vec::new();
        let mut release = |hash, count| release_refs(&mut self.router_blocks, hash, tier, count);
        for hash in &removed.hashes {
            let Some(block) = self.engine_blocks.get_mut(hash) else {
                continue;
            };
            let ref_count = &mut block.ref_counts[tier as usize];
            *ref_count = ref_count.saturating_sub(1);
            if *ref_count > 0 {
                continue;
            }

            // Removing any engine block that a router block spans invalidates it, regardless of its
            // reference count.
            for router_hash in &block.partial_hashes {
                blocks.extend(release(*router_hash, u32::MAX));
            }
            if std::mem::take(&mut block.published[tier as usize]) {
                for router_hash in &block.completed_hashes {
                    blocks.extend(release(*router_hash, 1));
                }
            }

            if block.ref_counts == [0; NUM_TIERS] {
                self.engine_blocks.remove(hash);
            }
        }

        if !blocks.is_empty() {
            out.push(match tier {
                Tier::Device => KvEvent::Removed { blocks },
                tier => KvEvent::OffloadRemoved { tier, blocks },
            });
        }
    }
}

/// Releases `ref_count` references on `tier`. Returns the hash if the count dropped to zero.
fn release_refs(
    router_blocks: &mut HashMap<BlockHash, [u32; NUM_TIERS], BuildFoldHasher>,
    router_hash: BlockHash,
    tier: Tier,
    ref_count: u32,
) -> Option<BlockHash> {
    let counts = router_blocks.get_mut(&router_hash)?;
    let previous = counts[tier as usize];
    counts[tier as usize] = previous.saturating_sub(ref_count);
    let was_last = previous > 0 && counts[tier as usize] == 0;
    if *counts == [0; NUM_TIERS] {
        router_blocks.remove(&router_hash);
    }
    was_last.then_some(router_hash)
}

#[cfg(test)]
mod tests;
