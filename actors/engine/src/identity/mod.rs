//! Model identity: which workers may share KV blocks and continue each other's requests.
//!
//! A served name does not identify a model, because weights and templates change under the same name.
//! [`KvIdentity`] seeds the block hashes, so blocks computed by different models never match. [`ModelVersion`] adds
//! the remaining fields of the model card and partitions a model's workers for routing.

mod checkpoint;
#[cfg(test)]
mod tests;

use std::fmt;
use std::path::PathBuf;

use serde::Deserialize;
use serde::Serialize;
use starling_ids::ModelId;
use starling_kv::hash::HashSeed;
use twox_hash::XxHash3_128;

pub(crate) use self::checkpoint::Checkpoint;
use crate::contract::ModelCard;

/// Operator-provided inputs for identifying a model.
#[derive(Debug, Clone, Default)]
pub struct IdentityOptions {
    /// Free-form revision name. Different revisions are different versions, even if their files are identical.
    pub revision: Option<String>,
    /// Directory that caches weight file digests across restarts. With `None`, every start reads the files.
    pub digest_cache: Option<PathBuf>,
}

/// Everything that determines a model's KV bytes. Requests add their adapter and salt with [`HashSeed::scoped`].
#[derive(Debug, Clone, Copy)]
pub struct KvIdentity<'a> {
    /// Served model name.
    pub model: &'a ModelId,
    /// See [`ModelCard::checkpoint`].
    pub checkpoint: &'a str,
    /// The engine and its numerical settings, such as load-time quantization and activation precision.
    pub numerics: &'a str,
    /// See [`ModelCard::bundle_digest`].
    pub bundle_digest: &'a str,
    /// See [`IdentityOptions::revision`].
    pub revision: Option<&'a str>,
}

impl KvIdentity<'_> {
    /// Returns the seed of the model's block hash chains.
    #[must_use]
    pub fn hash_seed(&self) -> HashSeed {
        let Self { model, checkpoint, numerics, bundle_digest, revision } = *self;
        HashSeed(hash_fields([model.as_str(), checkpoint, numerics, bundle_digest, revision.unwrap_or_default()]))
    }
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
fn hash_fields(fields: impl IntoIterator<Item = impl AsRef<[u8]>>) -> u128 {
    let mut bytes = Vec::with_capacity(256);
    for field in fields {
        bytes.extend_from_slice(&(field.as_ref().len() as u64).to_le_bytes());
        bytes.extend_from_slice(field.as_ref());
    }
    XxHash3_128::oneshot(&bytes)
}
