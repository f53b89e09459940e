//! A KV cache in a memfd, which the node maps and writes as it does a real engine's.

use std::collections::BTreeMap;
use std::fs::File;
use std::os::unix::fs::FileExt;
use std::sync::Arc;

use rustix::fs::{MemfdFlags, SealFlags, fcntl_add_seals, memfd_create};
use starling_engine::EngineError;
use starling_engine::backend::{
    Backend, Batch, BatchItem, BlockId, ForwardOutput, KvMemory, LogitsRow,
};
use starling_engine::simulated::{SimBackend, SimulatedModel};
use starling_ids::TokenId;

use crate::options::BLOCK_SIZE;

const TOKEN_BYTES: usize = 32;
pub(crate) const BLOCK_BYTES: usize = BLOCK_SIZE * TOKEN_BYTES;

#[derive(Clone)]
pub(crate) struct DeviceMemory(pub(crate) Arc<File>);

impl DeviceMemory {
    pub(crate) fn new(num_blocks: u32) -> Self {
        let flags = MemfdFlags::CLOEXEC | MemfdFlags::ALLOW_SEALING;
        let file = File::from(memfd_create("engine-kv-cache", flags).unwrap());
        file.set_len(u64::from(num_blocks) * BLOCK_BYTES as u64)
            .unwrap();
        fcntl_add_seals(&file, SealFlags::SHRINK | SealFlags::GROW).unwrap();
        Self(Arc::new(file))
    }

    fn read(&self, block: BlockId) -> [u8; BLOCK_BYTES] {
        let mut bytes = [0; BLOCK_BYTES];
        self.0.read_exact_at(&mut bytes, offset(block)).unwrap();
        bytes
    }

    fn write(&self, block: BlockId, bytes: &[u8]) {
        self.0.write_all_at(bytes, offset(block)).unwrap();
    }
}

fn offset(block: BlockId) -> u64 {
    u64::from(block.0) * BLOCK_BYTES as u64
}

/// Runs the simulated model on a [`DeviceMemory`], because no other mapping may write to its own.
pub(crate) struct DeviceBackend {
    pub(crate) inner: SimBackend,
    pub(crate) device: DeviceMemory,
}

impl Backend for DeviceBackend {
    fn forward(&mut self, batch: &Batch<'_>) -> Result<ForwardOutput<'_>, EngineError> {
        let memory = self.inner.memory().unwrap();
        for item in batch.items.iter().filter(|item| item.start > 0) {
            let block = item.blocks[(item.start - 1) / BLOCK_SIZE];
            memory.write_block(block, &self.device.read(block));
        }

        let output = self.inner.forward(batch)?;
        for item in &batch.items {
            let end = (item.start + item.tokens.len()).div_ceil(BLOCK_SIZE);
            for &block in &item.blocks[item.start / BLOCK_SIZE..end] {
                self.device.write(block, &memory.read_block(block).unwrap());
            }
        }
        assert!(
            output
                .rows
                .iter()
                .all(|row| matches!(row, LogitsRow::Token(_)))
        );
        Ok(output)
    }

    fn memory(&self) -> Option<KvMemory> {
        self.inner.memory()
    }

    fn set_simulated_weights(&mut self, weights: u32, adapters: &BTreeMap<String, u32>) {
        self.inner.set_simulated_weights(weights, adapters);
    }
}

/// Stands in for attention. The simulated model reads only the last position of a prefix, whereas
/// any wrong position changes the output of a real one.
pub(crate) struct Attention {
    pub(crate) reference: SimBackend,
    device: DeviceMemory,
}

impl Attention {
    pub(crate) fn new(model: &SimulatedModel, device: DeviceMemory) -> Self {
        let reference = model.create_backend();
        Self { reference, device }
    }

    /// Alters the last position of `tokens` unless `blocks` hold the KV data of all of them.
    pub(crate) fn attend(&mut self, tokens: &[TokenId], adapter: Option<&str>, blocks: &[BlockId]) {
        let own_blocks = Vec::from_iter((0..).map(BlockId).take(blocks.len()));
        let item = BatchItem {
            tokens,
            start: 0,
            blocks: &own_blocks,
            needs_logits: false,
            adapter,
        };
        self.reference
            .forward(&Batch { items: vec![item] })
            .unwrap();

        let len = tokens.len() * TOKEN_BYTES;
        let mut expected = vec![0; len];
        self.reference
            .memory()
            .unwrap()
            .region
            .read(0, &mut expected)
            .unwrap();
        let mut pairs = expected.chunks(BLOCK_BYTES).zip(blocks);
        if pairs.all(|(bytes, block)| self.device.read(*block).starts_with(bytes)) {
            return;
        }

        let last = blocks[blocks.len() - 1];
        let mut bytes = self.device.read(last);
        let position = &mut bytes[(len - TOKEN_BYTES) % BLOCK_BYTES..];
        // The digest, which must not be zero, and the seed.
        position[..16].copy_from_slice(&(rand::random::<u128>() | 1).to_le_bytes());
        self.device.write(last, &bytes);
    }
}
