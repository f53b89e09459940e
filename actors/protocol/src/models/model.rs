//! Model cards, engine limits and capabilities, and the content hash that identifies a model
//! version.

use std::collections::BTreeMap;

use derive_more::Display;
use serde::{Deserialize, Serialize};
use starling_ids::{ModelId, TokenId};
use starling_kv::hash::HashSeed;
pub use starling_kv::hash::hash_fields;

use crate::codec::CodecReport;
use crate::pass_through::ProcessingMode;
use crate::weights::WeightsTag;

/// The LoRA adapters of an engine: each name with a digest that identifies its weights.
pub type LoraAdapters = BTreeMap<String, String>;

/// Model metadata that workers publish for gateways and routers.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ModelCard {
    /// Served model name.
    pub id: ModelId,
    /// Model architecture name, such as `llama` or `simulated`.
    pub architecture: String,
    /// Identifies the weights and model configuration: a content digest or a hub commit. Empty if
    /// there are no weights.
    pub checkpoint: String,
    /// Maximum number of prompt and output tokens combined.
    pub context_length: u32,
    /// Number of token ids; every id is below it. 0 if only the engine has the model's files.
    pub vocab_size: u32,
    /// Tokens per KV block.
    pub block_size: u32,
    /// Hex-encoded SHA-256 digest of the tokenizer bundle, used to fetch it from other nodes.
    pub bundle_digest: String,
    /// End-of-sequence tokens.
    pub eos_ids: Vec<TokenId>,
    /// Base seed for block hashes. Each request mixes in its adapter and cache salt.
    pub hash_seed: HashSeed,
    /// Which component renders prompts and parses output.
    pub processing: ProcessingMode,
    /// The weight update that the engine has applied.
    pub weights: WeightsTag,
    /// Whether the engine decodes a prompt with media and tokenizes it again.
    pub retokenizes_media_prompts: bool,
}

impl ModelCard {
    /// Returns whether workers have read the model's files, and so publish its tokenizer.
    pub fn has_vocabulary(&self) -> bool {
        self.vocab_size > 0
    }

    /// Returns whether `id` is in the vocabulary, or comes from the engine's own tokenizer.
    pub fn may_have_token(&self, id: TokenId) -> bool {
        id < self.vocab_size || !self.processing.has_tokenizer()
    }
}

/// The [`ModelCard::architecture`] of a model that a Python generator serves.
pub const PYTHON_ARCHITECTURE: &str = "python";
/// The architectures of the embedded and simulated engines, which restore grammars and penalties.
pub const IN_PROCESS_ARCHITECTURES: [&str; 2] = ["llama", "simulated"];

/// Capacity limits of one engine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EngineLimits {
    /// Maximum sequences per step.
    pub max_num_seqs: u32,
    /// Maximum queued sequences; further submissions are rejected.
    pub max_waiting: u32,
    /// Maximum prefill and decode tokens per step.
    pub max_num_batched_tokens: u32,
    /// KV blocks in the pool.
    pub kv_blocks: u32,
}

/// An engine's model, KV layout and limits. A remote engine may report different values after it
/// reconnects.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Capabilities {
    /// The loaded model.
    pub card: ModelCard,
    /// Digest of the KV layout. Transfers require matching layouts. `None` without access to blocks.
    pub layout_digest: Option<u64>,
    /// Batch, queue and KV cache limits.
    pub limits: EngineLimits,
}

/// A 48-bit digest of a [`ModelCard`], displayed as 12 hex digits. Workers of the same version are
/// interchangeable.
#[derive(
    Debug, Display, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[display("{_0:012x}")]
#[serde(transparent)]
pub struct ModelVersion(pub u64);

impl ModelVersion {
    /// Computes the version of `card`.
    pub fn from_card(card: &ModelCard) -> Self {
        // Destructure without `..`, so that a new field cannot be left out of the hash by accident.
        // Hash a new field only where it differs from its default, so that upgraded workers keep
        // their version.
        let ModelCard {
            id,
            architecture,
            checkpoint,
            context_length,
            vocab_size,
            block_size,
            bundle_digest,
            eos_ids,
            hash_seed,
            processing,
            weights,
            // Follows from the architecture.
            retokenizes_media_prompts: _,
        } = card;

        let numbers = [context_length, vocab_size, block_size]
            .into_iter()
            .chain(eos_ids);
        let numbers: Vec<u8> = numbers.flat_map(|number| number.to_le_bytes()).collect();
        let tag = (*weights != WeightsTag::default()).then(|| weights.to_string());
        let fields = [
            id.as_str().as_bytes(),
            architecture.as_bytes(),
            checkpoint.as_bytes(),
            bundle_digest.as_bytes(),
            &hash_seed.0.to_le_bytes(),
            &numbers,
            &[*processing as u8],
        ];
        let digest = hash_fields(fields.into_iter().chain(tag.as_deref().map(str::as_bytes)));

        Self((digest >> 80) as u64)
    }
}

/// One version of a served model. Routing, queueing, KV transfer and failover stay within a
/// version.
#[derive(Debug, Display, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[display("{name}@{version}")]
pub struct VersionedModel {
    /// Served model name.
    pub name: ModelId,
    /// Digest of the model card.
    pub version: ModelVersion,
}

impl VersionedModel {
    /// Returns the name and version of `card`.
    pub fn from_card(card: &ModelCard) -> Self {
        Self {
            name: card.id.clone(),
            version: ModelVersion::from_card(card),
        }
    }
}

/// A model version with at least one routable worker.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServedModel {
    /// The model card published by the workers.
    pub card: ModelCard,
    /// Number of routable workers.
    pub workers: usize,
    /// Digest of `card`.
    pub version: ModelVersion,
    /// Concurrent sequences that its workers can decode. Excludes prefill-only workers and those
    /// whose node is suspected to have failed.
    pub capacity: u32,
    /// Holds for all of its workers that decode.
    pub codec: CodecReport,
}
