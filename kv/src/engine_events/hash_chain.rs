//! Computes the router's block hashes from the tokens in an engine's KV events and batches them
//! into store events. A *router block* has the router's block size, which may differ from the
//! engine's.

use std::ops::Range;

use starling_ids::{BlockHash, TokenId};

use super::medium::Medium;
use crate::events::KvEvent;
use crate::hash::media::{MediaDigest, MediaLabel};
use crate::hash::{HashSeed, block_hash};

/// The value that the next block hash chains from.
#[derive(Debug, Clone, Copy)]
pub(super) enum ChainParent {
    /// The sequence has no full block yet.
    Seed(HashSeed),
    /// The last full router block.
    Block(BlockHash),
}

impl ChainParent {
    pub(super) fn block(self) -> Option<BlockHash> {
        if let Self::Block(hash) = self {
            Some(hash)
        } else {
            None
        }
    }

    fn hash_child(self, tokens: &[TokenId]) -> BlockHash {
        match self {
            Self::Seed(seed) => block_hash(seed, None, tokens),
            // The seed is ignored when there is a parent.
            Self::Block(parent) => block_hash(HashSeed(0), Some(parent), tokens),
        }
    }
}

/// Hashing state of a sequence: the last full router block and the tokens after it.
#[derive(Debug, Clone)]
pub(super) struct ChainCursor {
    pub(super) parent: ChainParent,
    pub(super) pending_tokens: Box<[TokenId]>,
    /// The media items that start after `parent`, by offset. A mark can span several engine blocks,
    /// so it is applied once its router block is full.
    pub(super) pending_marks: Vec<(usize, MediaDigest)>,
    /// The labeled tokens of the last item that are still to come.
    pub(super) remaining_media_tokens: usize,
}

impl ChainCursor {
    /// Returns the state directly after `parent`.
    pub(super) fn new(parent: ChainParent) -> Self {
        Self {
            parent,
            pending_tokens: Box::default(),
            pending_marks: Vec::new(),
            remaining_media_tokens: 0,
        }
    }

    /// Records a run of media tokens in the next engine block.
    pub(super) fn add_media_span(&mut self, span: &Range<usize>, label: &MediaLabel) {
        if self.remaining_media_tokens == 0 {
            let offset = self.pending_tokens.len() + span.start;
            self.pending_marks.push((offset, label.digest));
            self.remaining_media_tokens = label.count;
        }
        self.remaining_media_tokens = self.remaining_media_tokens.saturating_sub(span.len());
    }

    /// Returns the router block that ends exactly here, if any.
    pub(super) fn last_block(&self) -> Option<BlockHash> {
        self.parent
            .block()
            .filter(|_| self.pending_tokens.is_empty())
    }
}

/// Coalesces consecutive router blocks into one store event.
pub(super) struct StoredEventBuilder {
    pub(super) medium: Medium,
    parent: Option<BlockHash>,
    blocks: Vec<BlockHash>,
}

impl StoredEventBuilder {
    pub(super) fn new(medium: Medium) -> Self {
        Self {
            medium,
            parent: None,
            blocks: Vec::new(),
        }
    }

    pub(super) fn push(
        &mut self,
        parent: Option<BlockHash>,
        hash: BlockHash,
        out: &mut Vec<KvEvent>,
    ) {
        if self.blocks.last().copied() != parent || self.blocks.is_empty() {
            self.flush(out);
            self.parent = parent;
        }
        self.blocks.push(hash);
    }

    pub(super) fn flush(&mut self, out: &mut Vec<KvEvent>) {
        let blocks = std::mem::take(&mut self.blocks);
        self.medium.emit_stored(self.parent, blocks, out);
    }
}

/// Appends `tokens` and returns the hashes of the completed blocks with the new cursor.
pub(super) fn advance_cursor(
    mut cursor: ChainCursor,
    tokens: &[TokenId],
    block_size: usize,
) -> (Box<[BlockHash]>, ChainCursor) {
    let mut pending = [&cursor.pending_tokens, tokens].concat();
    let num_hashed = pending.len() - pending.len() % block_size;
    for (offset, digest) in std::mem::take(&mut cursor.pending_marks) {
        match offset.checked_sub(num_hashed) {
            Some(offset) => cursor.pending_marks.push((offset, digest)),
            None => digest.toggle_mark(&mut pending, offset),
        }
    }

    let mut hashes = Vec::with_capacity(pending.len() / block_size);
    for block in pending.chunks_exact(block_size) {
        let hash = cursor.parent.hash_child(block);
        hashes.push(hash);
        cursor.parent = ChainParent::Block(hash);
    }
    cursor.pending_tokens = pending[num_hashed..].into();
    (hashes.into(), cursor)
}
