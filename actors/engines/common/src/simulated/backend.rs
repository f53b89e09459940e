//! Simulated backend. In place of keys and values, it stores the 32-byte state of the text
//! generator after each token.
//!
//! As with a real model, an uninitialized or misplaced block changes the output or fails the step.
//! KV transfers can access the memory directly.

use std::collections::BTreeMap;
use std::sync::Arc;

use starling_kv_transport::Region;

use super::text_generator::{GeneratorState, TextGenerator};
use super::timing::{StepWork, TimingModel};
use crate::backend::{Backend, Batch, BatchItem, ForwardOutput, KvMemory, LogitsRow};
use crate::error::EngineError;

/// A [`Backend`] that generates synthetic tokens and models step latency.
#[derive(Debug)]
pub struct SimBackend {
    generator: Arc<TextGenerator>,
    weights: u32,
    adapters: BTreeMap<String, u32>,
    timing: TimingModel,
    block_size: usize,
    capacity_tokens: usize,
    memory: Option<Region>,
    scratch: Vec<u8>,
}

impl SimBackend {
    pub(super) fn new(
        generator: Arc<TextGenerator>,
        timing: TimingModel,
        blocks: u32,
        block_size: usize,
    ) -> Self {
        let capacity_tokens = blocks as usize * block_size;
        let memory = Region::shared("starling-kv", capacity_tokens * GeneratorState::BYTES);
        let memory = memory
            .inspect_err(|error| tracing::error!(%error, "failed to allocate simulated KV memory"))
            .ok();
        Self {
            generator,
            weights: 0,
            adapters: BTreeMap::new(),
            timing,
            block_size,
            capacity_tokens,
            memory,
            scratch: Vec::new(),
        }
    }

    /// Maps a sequence position to its token index in KV memory.
    fn token_index(&self, item: &BatchItem<'_>, position: usize) -> Result<usize, EngineError> {
        let block_id = item.blocks.get(position / self.block_size);
        let index = block_id
            .map(|block_id| block_id.0 as usize * self.block_size + position % self.block_size);
        index
            .filter(|index| *index < self.capacity_tokens)
            .ok_or_else(|| {
                EngineError::Step(format!(
                    "position {position} is outside the allocated KV blocks"
                ))
            })
    }

    fn read_state(&self, index: usize) -> Option<GeneratorState> {
        let mut bytes = [0; GeneratorState::BYTES];
        self.memory
            .as_ref()?
            .read((index * GeneratorState::BYTES) as u64, &mut bytes)?;
        Some(GeneratorState::from_bytes(&bytes))
    }

    fn forward_item(&mut self, item: &BatchItem<'_>) -> Result<GeneratorState, EngineError> {
        let adapter = item.adapter.and_then(|name| self.adapters.get(name));
        let weights = self.weights ^ adapter.copied().unwrap_or(0);
        // KV data that is read with other weights than it was written with derails the output.
        let mask = |state: GeneratorState| GeneratorState {
            seed: state.seed ^ u64::from(weights),
            ..state
        };

        let mut state = GeneratorState::default();
        if let Some(previous) = item.start.checked_sub(1) {
            let index = self.token_index(item, previous)?;
            state = self
                .read_state(index)
                .map(mask)
                .filter(|state| state.digest != 0)
                .ok_or_else(|| {
                    EngineError::Step(format!("position {previous} was never computed"))
                })?;
        }

        // One write per block, because each write takes the region's lock.
        let mut position = item.start;
        let mut remaining = item.tokens;
        while !remaining.is_empty() {
            let block_remainder = self.block_size - position % self.block_size;
            let (tokens, rest) = remaining.split_at(remaining.len().min(block_remainder));
            self.scratch.clear();
            for token in tokens {
                state = self.generator.advance(state, *token, weights);
                self.scratch.extend_from_slice(&mask(state).to_bytes());
            }

            let index = self.token_index(item, position)?;
            let written = self.memory.as_ref().and_then(|memory| {
                memory.write((index * GeneratorState::BYTES) as u64, &self.scratch)
            });
            written.ok_or_else(|| {
                EngineError::Step(format!("failed to write KV memory at token index {index}"))
            })?;

            position += tokens.len();
            remaining = rest;
        }

        Ok(state)
    }
}

impl Backend for SimBackend {
    fn forward(&mut self, batch: &Batch<'_>) -> Result<ForwardOutput<'_>, EngineError> {
        let mut work = StepWork {
            cache_tokens: self.capacity_tokens,
            ..StepWork::default()
        };
        let mut rows = Vec::with_capacity(batch.items.len());
        for item in &batch.items {
            let state = self.forward_item(item)?;
            work.add(item.start, item.tokens.len());
            if item.needs_logits {
                rows.push(LogitsRow::Token(self.generator.next_token(state)));
            }
        }
        Ok(ForwardOutput {
            rows,
            simulated_time: self.timing.step_time(work),
        })
    }

    fn set_simulated_weights(&mut self, weights: u32, adapters: &BTreeMap<String, u32>) {
        self.weights = weights;
        self.adapters.clone_from(adapters);
    }

    fn memory(&self) -> Option<KvMemory> {
        let block_bytes = (self.block_size * GeneratorState::BYTES) as u64;
        self.memory.as_ref().map(|region| KvMemory {
            region: region.clone(),
            block_bytes,
        })
    }
}
