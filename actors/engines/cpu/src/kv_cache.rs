//! Paged KV cache storage for one engine.
//!
//! A block holds 16 tokens as little-endian f16. For each layer and KV head it stores the keys as
//! `[dim][16]`, so that scores vectorize across tokens, then the values as `[16][dim]`.
//!
//! The cache is one lazily committed memory region. KV transfers access it concurrently, so each
//! forward pass locks the blocks it uses ([`KvCache::lock`]).

use starling_engine::backend::{BatchItem, BlockId};
use starling_kv_transport::{Region, RegionError, RegionGuard};

use crate::kernels::float_ops::KEYS_PER_BLOCK;
use crate::llama_config::LlamaConfig;

/// Tokens per KV block.
pub(crate) const KV_BLOCK_SIZE: usize = KEYS_PER_BLOCK;

/// Dimensions of a KV block.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct KvShape {
    layers: usize,
    heads: usize,
    dim: usize,
}

impl KvShape {
    pub(crate) fn from_config(config: &LlamaConfig) -> Self {
        Self {
            layers: config.num_layers,
            heads: config.num_kv_heads,
            dim: config.head_dim,
        }
    }

    /// Number of key (or value) elements per head, layer and block.
    fn head_elements(self) -> usize {
        KEYS_PER_BLOCK * self.dim
    }

    fn block_elements(self) -> usize {
        self.layers * self.heads * 2 * self.head_elements()
    }

    pub(crate) fn block_bytes(self) -> usize {
        self.block_elements() * 2
    }

    /// Returns the element offset of one head's keys. Its values follow the keys.
    fn head_offset(self, block_id: BlockId, layer: usize, head: usize) -> usize {
        block_id.0 as usize * self.block_elements()
            + (layer * self.heads + head) * 2 * self.head_elements()
    }
}

#[derive(Debug)]
pub(crate) struct KvCache {
    region: Option<Region>,
    shape: KvShape,
    num_blocks: usize,
}

/// Lets several threads write disjoint tokens of a [`KvCache`].
#[derive(Debug, Clone, Copy)]
pub(crate) struct KvWriter {
    base: *mut u16,
    shape: KvShape,
    num_blocks: usize,
}

// SAFETY: the pointer is dereferenced only by `write_token`, which requires disjoint access.
unsafe impl Send for KvWriter {}
// SAFETY: as above.
unsafe impl Sync for KvWriter {}

impl KvCache {
    pub(crate) fn new(shape: KvShape, num_blocks: usize) -> Result<Self, std::io::Error> {
        let bytes = shape.block_bytes().saturating_mul(num_blocks);
        let region = Region::shared("starling-kv", bytes).map_err(std::io::Error::other)?;
        Ok(Self {
            region: Some(region),
            shape,
            num_blocks,
        })
    }

    pub(crate) fn empty(shape: KvShape) -> Self {
        Self {
            region: None,
            shape,
            num_blocks: 0,
        }
    }

    pub(crate) fn num_blocks(&self) -> usize {
        self.num_blocks
    }

    /// The backing memory, which KV transfers read and write directly.
    pub(crate) fn region(&self) -> Option<&Region> {
        self.region.as_ref()
    }

    /// Write-locks the blocks that receive the tokens of `items` and read-locks their prefixes.
    /// Fails if two items write the same block. An empty cache has nothing to lock.
    pub(crate) fn lock(&self, items: &[BatchItem<'_>]) -> Result<Option<RegionGuard>, RegionError> {
        let bytes = self.shape.block_bytes() as u64;
        let range =
            |block_id: &BlockId| u64::from(block_id.0) * bytes..(u64::from(block_id.0) + 1) * bytes;
        let mut reads = Vec::new();
        let mut writes = Vec::new();
        for item in items {
            let used = &item.blocks[..(item.start + item.tokens.len()).div_ceil(KV_BLOCK_SIZE)];
            let (prefix, written) = used.split_at(item.start / KV_BLOCK_SIZE);
            reads.extend(prefix.iter().map(range));
            writes.extend(written.iter().map(range));
        }
        self.region()
            .map(|region| region.lock(reads, writes))
            .transpose()
    }

    /// Returns the keys `[dim][16]` and values `[16][dim]` of one head in one layer of a block.
    ///
    /// # Safety
    /// While the slices live, the block is [locked](Self::lock) and no [`KvWriter`] writes to it.
    pub(crate) unsafe fn head(
        &self,
        block_id: BlockId,
        layer: usize,
        head: usize,
    ) -> (&[u16], &[u16]) {
        let start = self.shape.head_offset(block_id, layer, head);
        let head_elements = self.shape.head_elements();
        let bytes = (4 * head_elements) as u64;
        let region = self.region();
        let Some(first) = region.and_then(|region| region.ptr_at(2 * start as u64, bytes)) else {
            return (&[], &[]);
        };
        // SAFETY: the region is page-aligned, `start` counts u16 elements, and the range is in
        // bounds. Any bit pattern is a valid u16, and the caller excludes writers.
        unsafe { std::slice::from_raw_parts(first.cast::<u16>().cast_const(), 2 * head_elements) }
            .split_at(head_elements)
    }

    /// The cache must not be accessed while the writer is in use.
    pub(crate) fn writer(&mut self) -> KvWriter {
        let base = self
            .region()
            .map_or(std::ptr::null_mut(), |region| region.base().cast());
        KvWriter {
            base,
            shape: self.shape,
            num_blocks: self.num_blocks,
        }
    }
}

impl KvWriter {
    /// Stores one layer's key and value rows (`heads * dim` each) for the token at `offset` (0
    /// to 15) in a block.
    ///
    /// # Safety
    /// The block is [write-locked](KvCache::lock), and no other thread accesses this token.
    pub(crate) unsafe fn write_token(
        &self,
        block_id: BlockId,
        layer: usize,
        offset: usize,
        key_row: &[f32],
        value_row: &[f32],
    ) {
        let dim = self.shape.dim;
        let head_elements = self.shape.head_elements();
        let width = self.shape.heads * dim;

        assert!(
            (block_id.0 as usize) < self.num_blocks
                && layer < self.shape.layers
                && offset < KEYS_PER_BLOCK,
            "KV cache position out of bounds"
        );
        assert!(
            key_row.len() == width && value_row.len() == width,
            "key or value row has the wrong length"
        );

        for head in 0..self.shape.heads {
            let start = self.shape.head_offset(block_id, layer, head);
            for d in 0..dim {
                let key = half::f16::from_f32(key_row[head * dim + d]).to_bits();
                let value = half::f16::from_f32(value_row[head * dim + d]).to_bits();
                // SAFETY: the assertions check the bounds, and the caller guarantees exclusive
                // access.
                unsafe {
                    *self.base.add(start + d * KEYS_PER_BLOCK + offset) = key;
                    *self.base.add(start + head_elements + offset * dim + d) = value;
                }
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn items_may_share_a_prefix_but_not_a_written_block() {
        let cache = KvCache::new(
            KvShape {
                layers: 1,
                heads: 1,
                dim: 16,
            },
            3,
        )
        .unwrap();
        let item = |blocks| BatchItem {
            tokens: &[1],
            start: KV_BLOCK_SIZE,
            blocks,
            needs_logits: false,
            adapter: None,
        };
        let first = [BlockId(0), BlockId(1)];
        let second = [BlockId(0), BlockId(2)];
        drop(cache.lock(&[item(&first), item(&second)]).unwrap());
        assert!(matches!(
            cache.lock(&[item(&first), item(&first)]),
            Err(RegionError::Overlap)
        ));
    }
}
