//! Tracks an engine's full-attention blocks, and the router blocks that they make up.

use starling_ids::{BlockHash, TokenId};

use super::decode::EngineHash;
use super::hash_chain::{ChainCursor, ChainParent, StoredEventBuilder, advance_cursor};
use super::medium::{Medium, NUM_MEDIA};
use crate::bucket_map::BucketMap;
use crate::events::KvEvent;

#[derive(Debug)]
struct EngineBlock {
    /// Meaningless at depth 1.
    parent: EngineHash,
    router_blocks: RouterBlocks,
    /// Logical time at which the block was last stored or removed on any medium.
    last_used: u64,
    num_tokens: u32,
    /// The number of engine blocks up to and including this one.
    depth: u32,
    /// Copies per medium. An engine may store the same block more than once.
    ref_counts: [u16; NUM_MEDIA],
    /// Per medium, whether this block is included in the reference counts of the router blocks that
    /// end in it.
    published: [bool; NUM_MEDIA],
    /// Per medium, the length in blocks of the chunk that is named by this block's hash, or 0.
    chunk_lens: [u32; NUM_MEDIA],
}

impl EngineBlock {
    fn parent(&self) -> Option<EngineHash> {
        (self.depth > 1).then_some(self.parent)
    }
}

/// The router blocks that an engine block overlaps.
#[derive(Debug)]
enum RouterBlocks {
    /// The usual case, in which both have the same tokens.
    Same(BlockHash),
    Other(Box<Misaligned>),
}

#[derive(Debug)]
struct Misaligned {
    /// Hashing state after the engine block's last token.
    end: ChainCursor,
    /// Router blocks that end in the engine block.
    completed: Box<[BlockHash]>,
    /// Router blocks that overlap the engine block but end in a later one.
    partial: Vec<BlockHash>,
}

impl RouterBlocks {
    fn end(&self) -> ChainCursor {
        match self {
            Self::Same(hash) => ChainCursor::new(ChainParent::Block(*hash)),
            Self::Other(blocks) => blocks.end.clone(),
        }
    }

    fn completed(&self) -> &[BlockHash] {
        match self {
            Self::Same(hash) => std::slice::from_ref(hash),
            Self::Other(blocks) => &blocks.completed,
        }
    }

    fn partial(&self) -> &[BlockHash] {
        match self {
            Self::Same(_) => &[],
            Self::Other(blocks) => &blocks.partial,
        }
    }
}

#[derive(Debug)]
pub(super) struct FullBlocks {
    /// Tokens per router block.
    block_size: usize,
    engine_blocks: BucketMap<EngineHash, EngineBlock>,
    /// The length of `engine_blocks`, which is needed for every new block.
    num_engine_blocks: usize,
    /// Per-medium reference counts of the router blocks reported as stored. If engine blocks are
    /// larger than router blocks, two that start with the same tokens share a router block.
    router_blocks: BucketMap<BlockHash, [u32; NUM_MEDIA]>,
    /// The greatest common divisor of the depths at which chunks have ended.
    chunk_len: u32,
    tick: u64,
}

impl FullBlocks {
    pub(super) fn new(block_size: usize) -> Self {
        Self {
            block_size,
            engine_blocks: BucketMap::default(),
            num_engine_blocks: 0,
            router_blocks: BucketMap::default(),
            chunk_len: 0,
            tick: 0,
        }
    }

    pub(super) fn num_engine_blocks(&self) -> usize {
        self.num_engine_blocks
    }

    pub(super) fn num_router_blocks(&self) -> usize {
        self.router_blocks.len()
    }

    pub(super) fn published(&self) -> impl Iterator<Item = (BlockHash, Medium)> + '_ {
        self.router_blocks.iter().flat_map(|(hash, counts)| {
            let media = Medium::ALL.into_iter();
            let media = media.filter(|medium| counts[*medium as usize] > 0);
            media.map(|medium| (*hash, medium))
        })
    }

    /// Returns the hashing state after an engine block.
    pub(super) fn end(&self, hash: &EngineHash) -> Option<ChainCursor> {
        Some(self.engine_blocks.get(hash)?.router_blocks.end())
    }

    /// Tracks an engine block that follows `cursor`, unless it is known. Call [`Self::acquire`] next.
    pub(super) fn insert(
        &mut self,
        hash: EngineHash,
        parent: Option<EngineHash>,
        tokens: &[TokenId],
        cursor: ChainCursor,
    ) -> ChainCursor {
        if let Some(end) = self.end(&hash) {
            return end;
        }

        let (completed, end) = advance_cursor(cursor, tokens, self.block_size);
        for router_hash in &completed {
            self.link_partial_blocks(parent, *router_hash, tokens.len());
        }
        let is_same = tokens.len() == self.block_size && end.remaining_media_tokens == 0;
        let router_blocks = match end.last_block().filter(|_| is_same) {
            Some(hash) => RouterBlocks::Same(hash),
            None => RouterBlocks::Other(Box::new(Misaligned {
                end: end.clone(),
                completed,
                partial: Vec::new(),
            })),
        };

        let parent_block = parent.and_then(|parent| self.engine_blocks.get(&parent));
        let block = EngineBlock {
            parent: parent.unwrap_or(hash),
            router_blocks,
            last_used: 0,
            num_tokens: tokens.len() as u32,
            depth: parent_block.map_or(1, |parent| parent.depth.saturating_add(1)),
            ref_counts: [0; NUM_MEDIA],
            published: [false; NUM_MEDIA],
            chunk_lens: [0; NUM_MEDIA],
        };
        self.engine_blocks.insert(hash, block);
        self.num_engine_blocks += 1;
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
            if let RouterBlocks::Other(blocks) = &mut block.router_blocks {
                blocks.partial.push(router_hash);
            }
            parent = block.parent();
        }
    }

    /// Records a copy of an engine block, and adds the router blocks that become fully cached to
    /// `chain`, the store event being built.
    pub(super) fn acquire(
        &mut self,
        hash: &EngineHash,
        chain: &mut StoredEventBuilder,
        out: &mut Vec<KvEvent>,
    ) {
        let medium = chain.medium as usize;
        let Some(block) = self.engine_blocks.get_mut(hash) else {
            return;
        };
        block.ref_counts[medium] = block.ref_counts[medium].saturating_add(1);
        self.tick += 1;
        block.last_used = self.tick;

        let span = (self.block_size / block.num_tokens as usize).max(1);
        let parent = block.parent().and_then(|parent| self.end(&parent));
        let mut parent = parent.and_then(|end| end.parent.block());
        let ancestors = self.ancestors(*hash).take(span);
        let cached = ancestors.filter(|(_, block)| block.ref_counts[medium] > 0);
        let is_complete = cached.count() == span;
        let Some(block) = self.engine_blocks.get_mut(hash).filter(|_| is_complete) else {
            return;
        };

        let was_published = std::mem::replace(&mut block.published[medium], true);
        for router_hash in block.router_blocks.completed() {
            let ref_count = &mut self.router_blocks.entry(*router_hash).or_default()[medium];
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

    /// Records a copy of the chunk of blocks that ends with `hash`. Returns `false` if that block
    /// is unknown.
    ///
    /// vLLM's `OffloadingConnector` names a chunk by its last block and does not report its length.
    /// Chunks end at multiples of that length, so their depths reveal it.
    pub(super) fn acquire_chunk(
        &mut self,
        hash: &EngineHash,
        chain: &mut StoredEventBuilder,
        out: &mut Vec<KvEvent>,
    ) -> bool {
        let Some(block) = self.engine_blocks.get_mut(hash) else {
            return false;
        };
        let chunk_len = &mut block.chunk_lens[chain.medium as usize];
        if *chunk_len > 0 {
            return true;
        }

        self.chunk_len = gcd(self.chunk_len, block.depth);
        *chunk_len = self.chunk_len;
        for hash in self.chunk(*hash, self.chunk_len).iter().rev() {
            self.acquire(hash, chain, out);
        }
        true
    }

    /// Removes a copy of an engine block, or of the chunk that it names. Appends the router blocks
    /// that are no longer cached to `removed`.
    pub(super) fn remove(
        &mut self,
        hash: EngineHash,
        medium: Medium,
        removed: &mut Vec<BlockHash>,
    ) {
        let block = self.engine_blocks.get_mut(&hash);
        match block.map(|block| std::mem::take(&mut block.chunk_lens[medium as usize])) {
            None => {}
            Some(0) => self.release(hash, medium, removed),
            Some(len) => {
                for hash in self.chunk(hash, len) {
                    self.release(hash, medium, removed);
                }
            }
        }
    }

    fn release(&mut self, hash: EngineHash, medium: Medium, removed: &mut Vec<BlockHash>) {
        let Some(block) = self.engine_blocks.get_mut(&hash) else {
            return;
        };
        self.tick += 1;
        block.last_used = self.tick;
        let ref_count = &mut block.ref_counts[medium as usize];
        *ref_count = ref_count.saturating_sub(1);
        if *ref_count > 0 {
            return;
        }

        let mut release = |hash, count| release_refs(&mut self.router_blocks, hash, medium, count);
        // Removing any engine block that a router block spans invalidates it, regardless of its
        // reference count.
        for router_hash in block.router_blocks.partial() {
            removed.extend(release(*router_hash, u32::MAX));
        }
        if std::mem::take(&mut block.published[medium as usize]) {
            for router_hash in block.router_blocks.completed() {
                removed.extend(release(*router_hash, 1));
            }
        }

        if block.ref_counts == [0; NUM_MEDIA] {
            self.engine_blocks.remove(&hash);
            self.num_engine_blocks -= 1;
        }
    }

    /// Forgets the least recently used blocks of one bucket that are not on the device.
    pub(super) fn forget_oldest(&mut self, bucket: usize, out: &mut Vec<KvEvent>) {
        let oldest = self.engine_blocks.oldest(bucket, |_, block| {
            (block.ref_counts[Medium::Device as usize] == 0).then_some(block.last_used)
        });

        for medium in Medium::ALL {
            let mut removed = Vec::new();
            for hash in &oldest {
                let block = self.engine_blocks.get(hash);
                for _ in 0..block.map_or(0, |block| block.ref_counts[medium as usize]) {
                    self.release(*hash, medium, &mut removed);
                }
            }
            medium.emit_removed(removed, out);
        }
    }

    /// Forgets all blocks.
    pub(super) fn clear(&mut self) {
        *self = Self {
            chunk_len: self.chunk_len,
            ..Self::new(self.block_size)
        };
    }

    /// Lists the `len` blocks that end with `hash`, last first.
    fn chunk(&self, hash: EngineHash, len: u32) -> Vec<EngineHash> {
        let blocks = self.ancestors(hash).take(len as usize);
        blocks.map(|(hash, _)| hash).collect()
    }

    /// Iterates from block `hash` toward the root, as far as the blocks are known.
    fn ancestors(&self, hash: EngineHash) -> impl Iterator<Item = (EngineHash, &EngineBlock)> {
        let find = |hash| Some((hash, self.engine_blocks.get(&hash)?));
        std::iter::successors(find(hash), move |(_, block)| find(block.parent()?))
    }
}

/// Releases `ref_count` references on `medium`. Returns the hash if the count dropped to zero.
fn release_refs(
    router_blocks: &mut BucketMap<BlockHash, [u32; NUM_MEDIA]>,
    router_hash: BlockHash,
    medium: Medium,
    ref_count: u32,
) -> Option<BlockHash> {
    let counts = router_blocks.get_mut(&router_hash)?;
    let previous = counts[medium as usize];
    counts[medium as usize] = previous.saturating_sub(ref_count);
    let was_last = previous > 0 && counts[medium as usize] == 0;
    if *counts == [0; NUM_MEDIA] {
        router_blocks.remove(&router_hash);
    }
    was_last.then_some(router_hash)
}

fn gcd(a: u32, b: u32) -> u32 {
    if a == 0 { b } else { gcd(b % a, a) }
}
