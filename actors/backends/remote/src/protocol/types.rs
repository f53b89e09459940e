//! Protocol-independent request and response types.

use std::sync::Arc;
use serde_json::Value;
use starling_kv::hash::HashSeed;
use crate::tokenizer::Words;
use starling_engine::SequenceFault;
use starling_protocol::sampling::SampledToken;

/// One HTTP call.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Call {
    /// Below the server's address.
    pub(crate) path: &'static str,
    /// What is posted.
    pub(crate) body: Value,
}

/// How an answer ended.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum End {
    /// By an end token. `told` says that it is the last token of the chunk.
    Stop {
        /// See the variant.
        told: bool,
    },
    /// Its budget or the context is used up.
    Length,
    /// Not as it should.
    Fault(SequenceFault),
}

/// News of an answer.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Chunk {
    /// New tokens.
    pub(crate) tokens: Vec<SampledToken>,
    /// Prompt tokens that the server had cached.
    pub(crate) cached: Option<u32>,
    /// Set on the last one.
    pub(crate) end: Option<End>,
}

/// Reads one answer.
pub(crate) trait Reader: Send {
    /// The data of one event. An error says what is wrong with it.
    fn read(&mut self, data: &Value) -> Result<Chunk, String>;
    /// The server said that nothing more comes, or closed the stream.
    fn close(&mut self) -> Chunk;
}

/// What a call needs to know beside its sequence.
pub(crate) struct Setting<'a> {
    /// What the server calls its model, where it must be said.
    pub(crate) model: Option<&'a str>,
    /// The tokenizer.
    pub(crate) words: &'a Arc<Words>,
    /// The model's own seed; a sequence with another one has a cache of its own.
    pub(crate) seed: HashSeed,
    /// Whether this sequence or an earlier one has a cache salt.
    pub(crate) has_salted_prompts: bool,
}
