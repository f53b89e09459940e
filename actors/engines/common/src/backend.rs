//! The interface between scheduling and model execution, comparable to vLLM's model runner.
//!
//! A backend runs a [`Batch`] over its own KV memory. Block IDs index that memory and are managed
//! by the scheduler's block pool; the backend never allocates or frees them.

use std::collections::BTreeMap;
use std::time::Duration;

use starling_ids::TokenId;
pub use starling_kv::pool::BlockId;
pub use starling_kv_transport::KvMemory;

use crate::error::EngineError;

/// Consecutive tokens of one sequence: a prefill chunk or a single decode token.
#[derive(Debug, Clone, Copy)]
pub struct BatchItem<'a> {
    /// The tokens to compute, at least one.
    pub tokens: &'a [TokenId],
    /// Sequence position of the first token. All earlier positions are in the KV cache.
    pub start: usize,
    /// The sequence's block table, covering `start + tokens.len()` positions.
    pub blocks: &'a [BlockId],
    /// Whether to return the logits of the last token.
    pub needs_logits: bool,
    /// The name of the sequence's LoRA adapter.
    pub adapter: Option<&'a str>,
}

/// Input of one forward pass.
#[derive(Debug, Clone, Default)]
pub struct Batch<'a> {
    /// Items of different sequences; no two write the same block.
    pub items: Vec<BatchItem<'a>>,
}

/// Output for one item that needs logits.
#[derive(Debug, Clone, Copy)]
pub enum LogitsRow<'a> {
    /// One logit per vocabulary entry.
    Dense(&'a [f32]),
    /// The next token, chosen directly by a simulated backend.
    Token(TokenId),
}

/// Output of one forward pass.
#[derive(Debug)]
pub struct ForwardOutput<'a> {
    /// One row per item with `needs_logits`, in item order.
    pub rows: Vec<LogitsRow<'a>>,
    /// Simulated duration of the pass, which the caller waits out before delivering the output.
    /// Zero for a real backend.
    pub simulated_time: Duration,
}

/// Runs forward passes.
///
/// Results must be bit-exact: an item's logits depend only on its sequence's tokens and positions,
/// not on batch composition, chunking, thread count or block placement.
pub trait Backend: Send {
    /// Computes keys, values and logits for every item.
    fn forward(&mut self, batch: &Batch<'_>) -> Result<ForwardOutput<'_>, EngineError>;
    /// Returns the KV memory, which never changes. Without it, blocks are neither transferred nor
    /// offloaded.
    fn memory(&self) -> Option<KvMemory> {
        None
    }
    /// See [`crate::Engine::set_simulated_weights`].
    fn set_simulated_weights(&mut self, _weights: u32, _adapters: &BTreeMap<String, u32>) {}
}
