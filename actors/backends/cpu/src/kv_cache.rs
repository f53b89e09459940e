//! Keys and values of all blocks of one engine.
//!
//! One block holds 16 tokens of all layers: for each layer and key-value head the keys as `[dim][16]` (16 tokens
//! are one register when scores are computed), then the values as `[16][dim]`; f16, little endian.
//! Transports access the same region, so a step locks the blocks it uses ([`KvStore::lock`]).
//! Never: hands out or frees a block; that is the pool's.
//! Bounds: one allocation of `slots` blocks, backed by the system as it is first written.

use starling_kv::layout::KvDtype;
use starling_kv::layout::KvLayout;
use starling_kv::layout::KvOrder;
use starling_kv_transport::Region;
use starling_kv_transport::RegionGuard;
use starling_kv_transport::TransferError;

use crate::llama_config::LlamaConfig;
use crate::kernels::generic::KEYS;
use starling_engine::backend::BatchItem;
use starling_engine::backend::BlockSlot;

/// Tokens of a block.
pub(crate) const BLOCK_TOKENS: usize = KEYS;

/// Where things are in a block.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct KvShape {
    layers: usize,
    heads: usize,
    dim: usize,
}

impl KvShape {
    /// The shape of a model's blocks.
    pub(crate) fn of(config: &LlamaConfig) -> Self {
        Self { layers: config.layers, heads: config.kv_heads, dim: config.head_dim }
    }

    /// The same in the words of the data plane.
    pub(crate) fn layout(self) -> KvLayout {
        let [layers, kv_heads, head_dim] = [self.layers, self.heads, self.dim].map(|size| size as u32);
        let (dtype, order, block_tokens) = (KvDtype::F16, KvOrder::LayerHeadKeysTransposed, KEYS as u32);
        KvLayout { layers, kv_heads, head_dim, dtype, block_tokens, order, tp_rank: 0, tp_size: 1 }
    }

    /// Elements of the keys, or the values, of one head in one layer of one block.
    fn part(self) -> usize {
        KEYS * self.dim
    }

    /// Elements of one block.
    fn elements(self) -> usize {
        self.layers * self.heads * 2 * self.part()
    }

    /// Bytes of one block.
    pub(crate) fn block_bytes(self) -> usize {
        self.elements() * 2
    }

    /// First element of the keys of a head in block `slot`; the values follow them.
    fn at(self, slot: BlockSlot, layer: usize, head: usize) -> usize {
        slot.0 as usize * self.elements() + (layer * self.heads + head) * 2 * self.part()
    }
}

/// The memory of one engine.
#[derive(Debug)]
pub(crate) struct KvStore {
    region: Option<Region>,
    shape: KvShape,
    slots: usize,
}

/// Writes tokens from several threads, each its own tokens.
#[derive(Debug, Clone, Copy)]
pub(crate) struct KvWriter {
    base: *mut u16,
    shape: KvShape,
    slots: usize,
}

// SAFETY: it is an address; `put` states what its callers keep apart.
unsafe impl Send for KvWriter {}
// SAFETY: as above.
unsafe impl Sync for KvWriter {}

impl KvStore {
    /// Reserves `slots` blocks.
    pub(crate) fn new(shape: KvShape, slots: usize) -> Result<Self, std::io::Error> {
        let bytes = shape.block_bytes().saturating_mul(slots);
        let region = Region::shared("starling-kv", bytes).map_err(std::io::Error::other)?;
        Ok(Self { region: Some(region), shape, slots })
    }

    /// No blocks at all, and no memory.
    pub(crate) fn empty(shape: KvShape) -> Self {
        Self { region: None, shape, slots: 0 }
    }

    /// Blocks.
    pub(crate) fn slots(&self) -> usize {
        self.slots
    }

    /// The memory, for transports.
    pub(crate) fn region(&self) -> Option<&Region> {
        self.region.as_ref()
    }

    /// Write-locks the blocks that receive the tokens of `items` and read-locks their prefixes. Fails if two items
    /// write the same block. An empty store has nothing to lock.
    pub(crate) fn lock(&self, items: &[BatchItem<'_>]) -> Result<Option<RegionGuard>, TransferError> {
        let bytes = self.shape.block_bytes() as u64;
        let range = |slot: &BlockSlot| u64::from(slot.0) * bytes..(u64::from(slot.0) + 1) * bytes;
        let mut reads = Vec::new();
        let mut writes = Vec::new();
        for item in items {
            let used = &item.blocks[..(item.start + item.tokens.len()).div_ceil(BLOCK_TOKENS)];
            let (prefix, written) = used.split_at(item.start / BLOCK_TOKENS);
            reads.extend(prefix.iter().map(range));
            writes.extend(written.iter().map(range));
        }
        self.region.as_ref().map(|region| region.lock(reads, writes)).transpose()
    }

    /// Keys `[dim][16]` and values `[16][dim]` of one head in one layer of block `slot`.
    ///
    /// # Safety
    /// While the slices live, the block is [locked](KvStore::lock) and no [`KvWriter`] writes to it.
    pub(crate) unsafe fn head(&self, slot: BlockSlot, layer: usize, head: usize) -> (&[u16], &[u16]) {
        let (at, part) = (self.shape.at(slot, layer, head), self.shape.part());
        let bytes = (4 * part) as u64;
        let Some(first) = self.region.as_ref().and_then(|region| region.at(2 * at as u64, bytes)) else {
            return (&[], &[]);
        };
        // SAFETY: the region is page-aligned and `at` counts u16; `bytes` bytes from there on lie inside, and any bits are
        // a valid u16. The caller excludes writers.
        unsafe { std::slice::from_raw_parts(first.cast::<u16>().cast_const(), 2 * part) }.split_at(part)
    }

    /// A way to write tokens from several threads while the borrow of the store is idle.
    pub(crate) fn writer(&mut self) -> KvWriter {
        let base = self.region.as_ref().map_or(std::ptr::null_mut(), |region| region.base().cast());
        KvWriter { base, shape: self.shape, slots: self.slots }
    }

    /// The bytes of block `slot`.
    pub(crate) fn read(&self, slot: BlockSlot) -> Option<Vec<u8>> {
        let mut bytes = vec![0; self.shape.block_bytes()];
        let at = slot.0 as u64 * bytes.len() as u64;
        self.region.as_ref().filter(|_| (slot.0 as usize) < self.slots)?.read(at, &mut bytes)?;
        Some(bytes)
    }

    /// Overwrites block `slot`; `Err` has the length that would be right.
    pub(crate) fn write(&mut self, slot: BlockSlot, bytes: &[u8]) -> Result<(), usize> {
        let len = self.shape.block_bytes();
        let region = self.region.as_ref().filter(|_| bytes.len() == len && (slot.0 as usize) < self.slots);
        region.and_then(|region| region.write(slot.0 as u64 * len as u64, bytes)).ok_or(len)
    }
}

impl KvWriter {
    /// Stores key and value rows (`heads * dim` each) of token `offset` (0 to 15) of block `slot` in one layer.
    ///
    /// # Safety
    /// The block is [write-locked](KvStore::lock), and no other thread reads or writes this token.
    pub(crate) unsafe fn put(&self, slot: BlockSlot, layer: usize, offset: usize, key_row: &[f32], value_row: &[f32]) {
        let (dim, part) = (self.shape.dim, self.shape.part());
        let width = self.shape.heads * dim;
        assert!(
            (slot.0 as usize) < self.slots && layer < self.shape.layers && offset < KEYS,
            "a token outside the cache"
        );
        assert!(key_row.len() == width && value_row.len() == width, "a key or value row of another width");
        for head in 0..self.shape.heads {
            let at = self.shape.at(slot, layer, head);
            for d in 0..dim {
                let key = half::f16::from_f32(key_row[head * dim + d]).to_bits();
                let value = half::f16::from_f32(value_row[head * dim + d]).to_bits();
                // SAFETY: in bounds by the assertions; the caller keeps threads apart.
                unsafe {
                    *self.base.add(at + d * KEYS + offset) = key;
                    *self.base.add(at + part + offset * dim + d) = value;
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
        let store = KvStore::new(KvShape { layers: 1, heads: 1, dim: 16 }, 3).unwrap();
        let item = |blocks| BatchItem { tokens: &[1], start: BLOCK_TOKENS, blocks, wants_logits: false };
        let first = [BlockSlot(0), BlockSlot(1)];
        let second = [BlockSlot(0), BlockSlot(2)];
        drop(store.lock(&[item(&first), item(&second)]).unwrap());
        assert!(matches!(store.lock(&[item(&first), item(&first)]), Err(TransferError::Unsupported(_))));
    }
}
