//! Model cards, engine limits and capabilities, and the content hash that identifies a model version.

use serde::Deserialize;
use serde::Serialize;
use starling_ids::ModelId;
use starling_ids::TokenId;
use starling_kv::hash::HashSeed;
use std::fmt;
use twox_hash::XxHash3_128;

/// What a model is, as far as anyone who does not hold its weights must know. Travels in the directory.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct ModelCard {
    /// The name it is served under.
    pub id: ModelId,
    /// `llama`, or `simulated`.
    pub architecture: String,
    /// Identifies the weights and model configuration: a content digest or a hub commit. Empty if there are no weights.
    pub checkpoint: String,
    /// Longest prompt plus answer, in tokens.
    pub context_length: u32,
    /// Number of token ids; every id is below it.
    pub vocab_size: u32,
    /// Tokens per KV block.
    pub block_tokens: u32,
    /// sha256 of the tokenizer bundle, hex. Names the bundle when it is fetched over the mesh.
    pub bundle_digest: String,
    /// Tokens that end an answer.
    pub eos_ids: Vec<TokenId>,
    /// Seeds the block hashes of this model; see [`crate::KvIdentity`]. A request adds adapter and salt.
    pub hash_seed: HashSeed,
}

/// Bounds of one engine.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EngineLimits {
    /// Sequences decoded in one step.
    pub sequences_max: u32,
    /// Sequences queued behind them; one more is refused with [`SubmitError::Full`].
    pub waiting_max: u32,
    /// Tokens computed in one step, prefill chunks and decodes together.
    pub batch_tokens_max: u32,
    /// KV blocks in the pool.
    pub kv_blocks: u32,
}

/// What an engine offers. An external engine may report different values after it reconnects.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Capabilities {
    /// The model.
    pub card: ModelCard,
    /// Digest of the KV layout; blocks move only between equal layouts.
    pub layout_digest: u64,
    /// Bounds.
    pub limits: EngineLimits,
}

/// A 48-bit digest of a [`ModelCard`], displayed as 12 hex digits. Workers of the same version are interchangeable.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct ModelVersion(pub u64);

impl ModelVersion {
    /// Computes the version of `card`.
    #[must_use]
    pub fn of(card: &ModelCard) -> Self {
        // Exhaustive, so that a new field cannot be left out by accident.
        let ModelCard {
            id,
            architecture,
            checkpoint,
            context_length,
            vocab_size,
            block_tokens,
            bundle_digest,
            eos_ids,
            hash_seed,
        } = card;
        let numbers = [context_length, vocab_size, block_tokens].into_iter().chain(eos_ids);
        let numbers: Vec<u8> = numbers.flat_map(|number| number.to_le_bytes()).collect();
        let digest = hash_fields([
            id.as_str().as_bytes(),
            architecture.as_bytes(),
            checkpoint.as_bytes(),
            bundle_digest.as_bytes(),
            &hash_seed.0.to_le_bytes(),
            &numbers,
        ]);
        Self((digest >> 80) as u64)
    }
}

impl fmt::Display for ModelVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:012x}", self.0)
    }
}

/// XXH3-128 over length-prefixed fields.
pub fn hash_fields(fields: impl IntoIterator<Item = impl AsRef<[u8]>>) -> u128 {
    let mut bytes = Vec::with_capacity(256);
    for field in fields {
        bytes.extend_from_slice(&(field.as_ref().len() as u64).to_le_bytes());
        bytes.extend_from_slice(field.as_ref());
    }
    XxHash3_128::oneshot(&bytes)
}

/// One version of a served model. Routing, queueing, KV transfer and failover stay within a version.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct VersionedModel {
    /// Served model name.
    pub name: ModelId,
    /// Digest of the model card.
    pub version: ModelVersion,
}

impl VersionedModel {
    /// Returns the name and version of `card`.
    #[must_use]
    pub fn of(card: &ModelCard) -> Self {
        Self { name: card.id.clone(), version: ModelVersion::of(card) }
    }
}

impl std::fmt::Display for VersionedModel {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{}@{}", self.name, self.version)
    }
}

/// A model version with at least one routable worker.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ServedModel {
    /// Card, as its workers publish it.
    pub card: ModelCard,
    /// Workers serving it, alive and reachable.
    pub workers: usize,
    /// Digest of `card`.
    pub version: ModelVersion,
    /// Concurrent sequences that its workers can decode. Suspect and prefill-only workers do not count.
    pub capacity: u32,
}
