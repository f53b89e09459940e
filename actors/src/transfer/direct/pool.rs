//! Direct transfers for engines that run in this process. Their KV pool is their cache.

use std::ops::Range;
use std::sync::Arc;

use starling_engine::BlockSink;
use starling_engine::backend::KvMemory;
use starling_kv_transport::{BlockPosition, EngineBlock, EngineCache, HeldBlocks, RegionGuard};
use starling_protocol::generate::GenerateSpec;
use starling_protocol::sampling::{SamplingParams, StopParams};
use tokio::sync::mpsc;

use crate::engine_handle::block_guards::BlockGuard;
use crate::engine_handle::command::EngineCommand;
use crate::engine_handle::handle::EngineHandle;
use crate::engine_handle::migration::{MigrationUpdate, OutboundMigration};
use crate::engine_handle::request::EngineRequestId;

/// The engine may take a few steps before it learns that a prefill is exported.
const MAX_OUTPUT_TOKENS: u32 = 4;

/// The blocks of the part of a prompt that is transferred: all but its last token.
#[derive(Debug, Clone)]
pub(crate) struct PromptBlocks {
    pub(crate) cache: Arc<EngineCache>,
    pub(crate) block_size: usize,
    pub(crate) num_tokens: usize,
}

impl PromptBlocks {
    pub(crate) fn new(cache: Arc<EngineCache>, block_size: u32, spec: &GenerateSpec) -> Self {
        Self {
            cache,
            block_size: block_size as usize,
            num_tokens: spec.prompt.len().saturating_sub(1),
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.num_tokens.div_ceil(self.block_size)
    }

    /// Prepares `reserved` to receive the blocks from `first_block` on. Returns `None` if they
    /// cannot be locked.
    pub(crate) fn destination(
        &self,
        memory: &KvMemory,
        first_block: usize,
        reserved: BlockGuard,
    ) -> Option<PoolBlocks> {
        let starts = reserved.block_ids().iter().map(|id| memory.offset(*id));
        let ranges: Vec<Range<u64>> = starts
            .map(|start| start..start + memory.block_bytes)
            .collect();

        Some(PoolBlocks {
            _lock: Some(memory.region.lock(Vec::new(), ranges).ok()?),
            prompt: self.clone(),
            first_block,
            guard: reserved,
        })
    }

    /// Passes the blocks of the prefill `key` to `sink` as they fill, and removes the sequence after
    /// its first token. Returns false if the worker is too busy.
    #[must_use]
    pub(crate) fn export(
        self,
        engine: &EngineHandle,
        key: EngineRequestId,
        mut sink: BlockSink,
    ) -> bool {
        // The output may begin a further block.
        let max_blocks = self.len() + 1;
        let (sender, mut updates) = mpsc::channel(max_blocks + 2);
        let migration = OutboundMigration {
            key,
            choice: 0,
            next_block: 0,
            max_blocks,
            cutover: None,
            updates: sender,
            started: false,
        };
        let command = EngineCommand::MigrateOut(Box::new(migration));
        if engine.commands.try_send(command).is_err() {
            return false;
        }

        engine.tasks.spawn(async move {
            let mut next_block = 0;
            while let Some(
                MigrationUpdate::FullBlocks { pins, .. } | MigrationUpdate::Cutover { pins, .. },
            ) = updates.recv().await
            {
                let first_block = next_block;
                next_block += pins.block_ids().len();
                sink.send(Arc::new(PoolBlocks {
                    _lock: None,
                    prompt: self.clone(),
                    first_block,
                    guard: pins,
                }));
            }
        })
    }
}

/// Returns the request that computes the [`PromptBlocks`] of `spec`. Its output is discarded, and
/// must not end it before its last block has been pinned.
pub(crate) fn prefill_spec(spec: &GenerateSpec) -> GenerateSpec {
    let mut spec = spec.clone();
    spec.prompt.pop();

    GenerateSpec {
        sampling: SamplingParams::greedy(),
        stop: StopParams {
            max_tokens: MAX_OUTPUT_TOKENS,
            min_tokens: 0,
            token_ids: Vec::new(),
            ignore_eos: true,
        },
        logprobs: None,
        structured_output: None,
        ..spec
    }
}

/// Consecutive blocks of a prompt, pinned or reserved in the pool.
#[derive(Debug)]
pub(crate) struct PoolBlocks {
    /// Declared before `guard`, so that the engine never gets back a locked block.
    _lock: Option<RegionGuard>,
    prompt: PromptBlocks,
    first_block: usize,
    guard: BlockGuard,
}

impl PoolBlocks {
    pub(crate) fn into_guard(self) -> BlockGuard {
        self.guard
    }
}

impl HeldBlocks for PoolBlocks {
    fn cache(&self) -> &Arc<EngineCache> {
        &self.prompt.cache
    }

    fn blocks(&self) -> Vec<EngineBlock> {
        let prompt = &self.prompt;
        let blocks = (self.first_block..prompt.len()).zip(self.guard.block_ids());
        blocks
            .map(|(index, id)| EngineBlock {
                position: BlockPosition {
                    group: 0,
                    end: prompt.num_tokens.min((index + 1) * prompt.block_size),
                },
                ids: vec![id.0],
            })
            .collect()
    }

    // The engine's steps are synchronous, and it never takes back a guard's blocks.

    fn step(&self) -> u64 {
        0
    }

    fn keep_alive(&self) {}

    fn is_held(&self) -> bool {
        true
    }

    fn mark_loaded(&self) {}
}
