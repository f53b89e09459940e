//! Translates the KV events of a remote engine (vLLM, SGLang) to Starling's block hashes.
//!
//! An *engine block* has the engine's own block size and hash; a *router block* has those that
//! Starling's router uses for prompts. [`EventTranslator`] computes the router hashes from the
//! parent and tokens in each store event. If the block sizes differ, a block of one kind spans
//! several of the other, and a router block counts as cached only while all its engine blocks are.
//! [`EventSequencer`] orders the incoming messages.
//!
//! The blocks of sliding-window and Mamba groups become [sparse blocks](crate::groups). An engine's
//! own offload tiers become the host and disk tiers, and a store that it shares with other engines
//! is published on the disk tier under [tagged](crate::hash::tag) hashes.
//!
//! Blocks with unknown hash inputs (other clients' media, an unnamed LoRA adapter) are skipped along
//! with their descendants, so a published hash never aliases other content. At most `max_blocks`
//! full-attention engine blocks are tracked, and about as many sparse ones. Near that limit, the
//! offloaded blocks that were used least recently are forgotten.

mod decode;
mod extra_keys;
mod full_blocks;
mod hash_chain;
mod medium;
mod sequencer;
mod sparse_blocks;

use std::collections::BTreeMap;

pub use decode::{
    EngineBatch, EngineEvent, EngineHash, EventDecodeError, MAX_BLOCK_SIZE, MAX_PAYLOAD_BYTES,
    RemovedBlocks, StoredBlocks, UnnamedAdapter, decode,
};
use extra_keys::{cache_salt, is_hashable};
use full_blocks::FullBlocks;
use hash_chain::{ChainCursor, ChainParent, StoredEventBuilder};
use medium::Medium;
pub use sequencer::{EventSequencer, MAX_BUFFERED_MESSAGES, MessageSource, SequencerOutput};
use sparse_blocks::SparseBlocks;
use starling_ids::BlockHash;

use crate::bucket_map::NUM_BUCKETS;
use crate::events::KvEvent;
use crate::groups::CacheGroups;
use crate::hash::HashSeed;
use crate::tier::Tier;

/// Cumulative counts of skipped blocks and events, by reason.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct SkipCounts {
    /// Blocks with unknown hash inputs: other clients' media, prompt embeddings or an unnamed adapter.
    pub unhashable: u64,
    /// Blocks whose parent was skipped or never received, or that are named by an unknown hash.
    pub orphans: u64,
    /// Blocks of a further full-attention group, or of a kind of group that is not understood.
    pub ignored_group: u64,
    /// Blocks on a medium that maps to no tier.
    pub unknown_medium: u64,
    /// Blocks received while `max_blocks` were already tracked.
    pub over_limit: u64,
    /// Offloaded blocks evicted from the translator's full table, which the engine may still hold.
    pub forgotten: u64,
    /// Events of an unknown type.
    pub unknown_events: u64,
}

impl SkipCounts {
    /// Returns the name and count of each reason.
    pub fn by_reason(self) -> [(&'static str, u64); 7] {
        [
            ("unhashable", self.unhashable),
            ("unknown_parent", self.orphans),
            ("ignored_group", self.ignored_group),
            ("unknown_medium", self.unknown_medium),
            ("over_limit", self.over_limit),
            ("forgotten", self.forgotten),
            ("unknown_event", self.unknown_events),
        ]
    }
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

/// Converts [`EngineEvent`]s to [`KvEvent`]s.
#[derive(Debug)]
pub struct EventTranslator {
    seed: HashSeed,
    /// Maps a cache salt to the seed it encodes.
    salt_resolver: Option<fn(&str) -> Option<HashSeed>>,
    /// The digest of each LoRA adapter, by name.
    adapter_digests: BTreeMap<String, String>,
    block_size: usize,
    max_blocks: usize,
    /// The tracked full-attention group, set by the first eligible event.
    group: Option<u32>,
    full: FullBlocks,
    sparse: SparseBlocks,
    /// Whether the engine has served a tenant or an adapter with its own seed.
    has_scoped_blocks: bool,
    /// The bucket whose oldest blocks are forgotten next.
    next_bucket: usize,
    skipped: SkipCounts,
}

impl EventTranslator {
    /// Creates a translator for a model's `seed` and `block_size` that tracks at most `max_blocks`
    /// engine blocks.
    pub fn new(seed: HashSeed, block_size: usize, max_blocks: usize) -> Self {
        let block_size = block_size.max(1);
        Self {
            seed,
            salt_resolver: None,
            adapter_digests: BTreeMap::new(),
            block_size,
            max_blocks,
            group: None,
            full: FullBlocks::new(block_size),
            sparse: SparseBlocks::new(block_size),
            has_scoped_blocks: false,
            next_bucket: 0,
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

    /// Sets the digest of each loaded LoRA adapter, by name. A digest normally reaches the block
    /// hashes through the salt, which some engines leave out of their events.
    pub fn set_adapter_digests(&mut self, digests: BTreeMap<String, String>) {
        self.adapter_digests = digests;
    }

    /// Returns the cumulative skip counts.
    pub fn skipped(&self) -> SkipCounts {
        self.skipped
    }

    /// Returns the cache groups that the events have shown so far.
    pub fn groups(&self) -> &CacheGroups {
        self.sparse.groups()
    }

    /// Iterates over the hashes published for `tier`, in arbitrary order.
    pub fn blocks(&self, tier: Tier) -> impl Iterator<Item = BlockHash> + '_ {
        let published = self.full.published().chain(self.sparse.published());
        published
            .filter(move |(_, medium)| medium.tier() == tier)
            .map(|(hash, medium)| medium.published_hash(hash))
    }

    /// Translates `event` and appends the result to `out`.
    ///
    /// # Errors
    /// Fails if the device's full-attention block size is incompatible with the router's.
    pub fn apply(
        &mut self,
        event: &EngineEvent,
        out: &mut Vec<KvEvent>,
    ) -> Result<(), BlockSizeMismatch> {
        self.apply_batch(std::slice::from_ref(event), out)
    }

    /// Like [`Self::apply`], for the events of one message.
    pub fn apply_batch(
        &mut self,
        events: &[EngineEvent],
        out: &mut Vec<KvEvent>,
    ) -> Result<(), BlockSizeMismatch> {
        // Sparse blocks can precede the full-attention blocks that locate them.
        for events in events.split_inclusive(|event| matches!(event, EngineEvent::Cleared)) {
            for event in events {
                match event {
                    EngineEvent::Stored(stored) => self.store_full(stored, out)?,
                    EngineEvent::Removed(removed) => self.remove_full(removed, out),
                    EngineEvent::Cleared => self.clear(out),
                    EngineEvent::Other => self.skipped.unknown_events += 1,
                }
            }
            for event in events {
                match event {
                    EngineEvent::Stored(stored) => self.store_sparse(stored, out),
                    EngineEvent::Removed(removed) => self.remove_sparse(removed, out),
                    EngineEvent::Cleared | EngineEvent::Other => {}
                }
            }
        }

        let num_tracked = self.num_tracked();
        self.make_room(out);
        self.skipped.forgotten += (num_tracked - self.num_tracked()) as u64;
        Ok(())
    }

    fn num_tracked(&self) -> usize {
        self.full.num_engine_blocks() + self.sparse.len()
    }

    /// Some offload tiers never report evictions, and must not crowd out the device's blocks.
    fn make_room(&mut self, out: &mut Vec<KvEvent>) {
        let limit = self.max_blocks - self.max_blocks / 8;
        for _ in 0..NUM_BUCKETS {
            let num_full = self
                .full
                .num_engine_blocks()
                .max(self.full.num_router_blocks());
            if num_full.max(self.sparse.len()) < limit {
                return;
            }

            if num_full >= limit {
                self.full.forget_oldest(self.next_bucket, out);
            }
            if self.sparse.len() >= limit {
                self.sparse.forget_oldest(self.next_bucket, out);
            }
            self.next_bucket = (self.next_bucket + 1) % NUM_BUCKETS;
        }
    }

    /// Drops all tracked blocks and emits a clear event for each non-empty tier.
    pub fn clear(&mut self, out: &mut Vec<KvEvent>) {
        for tier in Tier::ALL {
            if self.blocks(tier).next().is_some() {
                out.push(match tier {
                    Tier::Device => KvEvent::Cleared,
                    tier => KvEvent::OffloadCleared { tier },
                });
            }
        }

        self.full.clear();
        self.sparse.clear();
    }

    fn store_full(
        &mut self,
        stored: &StoredBlocks,
        out: &mut Vec<KvEvent>,
    ) -> Result<(), BlockSizeMismatch> {
        let count = stored.hashes.len() as u64;
        let Some(medium) = stored.medium() else {
            self.skipped.unknown_medium += count;
            return Ok(());
        };
        if medium == Medium::Device {
            self.sparse.learn_group(stored);
        }

        if self.sparse.find_group(stored.group).is_some() {
            return Ok(());
        }
        if !self.tracks_group(stored, medium) {
            self.skipped.ignored_group += count;
            return Ok(());
        }

        let size = stored.block_size;
        let is_aligned = size > 0
            && (size.is_multiple_of(self.block_size) || self.block_size.is_multiple_of(size));
        let has_tokens = is_aligned && stored.tokens.len() / size >= stored.hashes.len();

        let mut chain = StoredEventBuilder::new(medium);
        if has_tokens {
            self.store_chain(stored, &mut chain, out);
        } else if medium == Medium::Device {
            return Err(BlockSizeMismatch {
                engine_block_size: size,
                router_block_size: self.block_size,
            });
        } else {
            for hash in &stored.hashes {
                self.skipped.orphans += u64::from(!self.full.acquire_chunk(hash, &mut chain, out));
            }
        }
        chain.flush(out);
        Ok(())
    }

    /// Returns whether an event is of the first full-attention group seen on the device. Offload
    /// tiers may omit a group's kind.
    fn tracks_group(&mut self, stored: &StoredBlocks, medium: Medium) -> bool {
        if !stored.is_full_attention() {
            return false;
        }
        if medium == Medium::Device {
            self.group = self.group.or(stored.group);
        }
        stored.group.is_none() || stored.group == self.group
    }

    /// Stores the blocks of an event that lists their tokens.
    fn store_chain(
        &mut self,
        stored: &StoredBlocks,
        chain: &mut StoredEventBuilder,
        out: &mut Vec<KvEvent>,
    ) {
        let Some(mut cursor) = self.start_cursor(stored) else {
            return;
        };
        // LMCache reports neither salts nor adapters, so a new block could be any tenant's.
        let is_scope_unknown = chain.medium != Medium::Device
            && self.has_scoped_blocks
            && cache_salt(stored).is_none();

        let mut parent = stored.parent;
        let blocks = stored.tokens.chunks_exact(stored.block_size);
        for (index, (hash, tokens)) in stored.hashes.iter().zip(blocks).enumerate() {
            let remaining = (stored.hashes.len() - index) as u64;
            let is_new = self.full.end(hash).is_none();
            let is_content_unknown = is_scope_unknown || tokens.contains(&decode::PAD_TOKEN);
            if !is_hashable(stored, index) || is_new && is_content_unknown {
                self.skipped.unhashable += remaining;
                return;
            }
            if is_new && self.full.num_engine_blocks() >= self.max_blocks {
                self.skipped.over_limit += remaining;
                return;
            }

            for (span, label) in stored.media_spans.get(index).into_iter().flatten() {
                cursor.add_media_span(span, label);
            }
            cursor = self.full.insert(*hash, parent, tokens, cursor);
            self.full.acquire(hash, chain, out);
            parent = Some(*hash);
        }
    }

    /// Returns the hashing state before the event's first block, or counts the blocks as skipped.
    fn start_cursor(&mut self, stored: &StoredBlocks) -> Option<ChainCursor> {
        let count = stored.hashes.len() as u64;
        if let Some(parent) = stored.parent {
            let end = self.full.end(&parent);
            self.skipped.orphans += if end.is_none() { count } else { 0 };
            return end;
        }

        let seed = match (&stored.adapter, self.salt_resolver, cache_salt(stored)) {
            (Err(UnnamedAdapter), ..) => None,
            (Ok(_), Some(resolve_salt), Some(salt)) => resolve_salt(salt),
            (Ok(Some(name)), _, None) if stored.extra_keys.is_empty() => {
                let digest = self.adapter_digests.get(name).map(String::as_str);
                Some(self.seed.scoped(digest, None).scoped(Some(name), None))
            }
            (Ok(adapter), _, salt) => Some(self.seed.scoped(adapter.as_deref(), salt)),
        };
        self.has_scoped_blocks |= seed != Some(self.seed);
        self.skipped.unhashable += if seed.is_none() { count } else { 0 };

        Some(ChainCursor::new(ChainParent::Seed(seed?)))
    }

    fn remove_full(&mut self, removed: &RemovedBlocks, out: &mut Vec<KvEvent>) {
        let count = removed.hashes.len() as u64;
        let Some(medium) = removed.medium() else {
            self.skipped.unknown_medium += count;
            return;
        };
        if self.sparse.find_group(removed.group).is_some() {
            return;
        }
        if removed.group.zip(self.group).is_some_and(|(a, b)| a != b) {
            self.skipped.ignored_group += count;
            return;
        }

        let mut blocks = Vec::new();
        for hash in &removed.hashes {
            self.full.remove(*hash, medium, &mut blocks);
        }
        medium.emit_removed(blocks, out);
    }

    fn store_sparse(&mut self, stored: &StoredBlocks, out: &mut Vec<KvEvent>) {
        let Some((group, medium)) = self.sparse.find_group(stored.group).zip(stored.medium())
        else {
            return;
        };
        if self.sparse.len() >= self.max_blocks {
            self.skipped.over_limit += stored.hashes.len() as u64;
            return;
        }

        let locate = |hash: &EngineHash| self.full.end(hash)?.last_block();
        let blocks = self.sparse.store(group, &stored.hashes, medium, locate);
        medium.emit_stored(None, blocks, out);
    }

    fn remove_sparse(&mut self, removed: &RemovedBlocks, out: &mut Vec<KvEvent>) {
        if let Some((group, medium)) = self.sparse.find_group(removed.group).zip(removed.medium()) {
            let mut blocks = Vec::new();
            for hash in &removed.hashes {
                self.sparse.remove(group, *hash, medium, &mut blocks);
            }
            medium.emit_removed(blocks, out);
        }
    }
}

#[cfg(test)]
mod tests;
