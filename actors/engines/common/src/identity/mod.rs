//! Model identity: which workers may share KV blocks and continue each other's requests.
//!
//! A served name does not identify a model, because weights and templates change under the same
//! name. [`KvIdentity`] seeds the block hashes, so blocks computed by different models never match.
//! Routers group workers by model version, which covers this identity and the rest of the model
//! card.

mod checkpoint_digest;
#[cfg(test)]
mod tests;

use std::path::PathBuf;

pub use checkpoint_digest::Checkpoint;
use starling_ids::ModelId;
use starling_kv::hash::HashSeed;
use starling_protocol::model::hash_fields;

/// Operator-provided inputs for identifying a model.
#[derive(Debug, Clone, Default)]
pub struct IdentityOptions {
    /// Free-form revision name. Different revisions are different versions, even if their files are
    /// identical.
    pub revision: Option<String>,
    /// Identifies the weights with which a remote engine starts, in place of their path, commit or
    /// digest.
    pub weights_id: Option<String>,
    /// Directory that caches weight file digests across restarts. With `None`, every start reads
    /// the files.
    pub digest_cache: Option<PathBuf>,
}

/// Everything that determines the contents of a model's KV blocks. A request's LoRA adapter and
/// cache salt are mixed into the resulting seed with [`HashSeed::scoped`].
#[derive(Debug, Clone, Copy)]
pub struct KvIdentity<'a> {
    /// Served model name.
    pub model: &'a ModelId,
    /// See [`starling_protocol::model::ModelCard::checkpoint`].
    pub checkpoint: &'a str,
    /// The engine and its numerical settings, such as load-time quantization and activation
    /// precision.
    pub numerics: &'a str,
    /// See [`starling_protocol::model::ModelCard::bundle_digest`].
    pub bundle_digest: &'a str,
    /// See [`IdentityOptions::revision`].
    pub revision: Option<&'a str>,
}

impl KvIdentity<'_> {
    /// Returns the seed from which the model's KV block hashes are computed.
    pub fn hash_seed(&self) -> HashSeed {
        HashSeed(hash_fields([
            self.model.as_str(),
            self.checkpoint,
            self.numerics,
            self.bundle_digest,
            self.revision.unwrap_or_default(),
        ]))
    }
}
