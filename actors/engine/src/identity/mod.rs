//! Model identity: which workers may share KV blocks and continue each other's requests.
//!
//! A served name does not identify a model, because weights and templates change under the same
//! name. [`KvIdentity`] seeds the block hashes, so blocks computed by different models never match.
//! A model version adds the remaining fields of the model card and partitions a model's workers
//! for routing.

mod checkpoint;
#[cfg(test)]
mod tests;

use std::path::PathBuf;

use starling_ids::ModelId;
use starling_kv::hash::HashSeed;
use starling_protocol::model::hash_fields;

pub use self::checkpoint::Checkpoint;

/// Operator-provided inputs for identifying a model.
#[derive(Debug, Clone, Default)]
pub struct IdentityOptions {
    /// Free-form revision name. Different revisions are different versions, even if their files are
    /// identical.
    pub revision: Option<String>,
    /// Directory that caches weight file digests across restarts. With `None`, every start reads
    /// the files.
    pub digest_cache: Option<PathBuf>,
}

/// Everything that determines a model's KV bytes. Requests add their adapter and salt with
/// [`HashSeed::scoped`].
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
    /// Returns the seed of the model's block hash chains.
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
