//! From a path to engines: one loaded model feeds every worker of its process.

use std::path::PathBuf;

use starling_ids::ModelId;
use starling_kv::layout::KvLayout;

use crate::interface::Engine;
use crate::error::SubmitError;
use crate::identity::IdentityOptions;
use starling_protocol::model::ModelCard;
use starling_protocol::structured_output::Guide;
use starling_protocol::tokenizer::TokenizerBundle;

/// What to load and how large its engines are.
#[derive(Debug, Clone)]
pub struct ModelOptions {
    /// A GGUF file or a Hugging Face folder. `None` is allowed for the simulated engine only.
    pub path: Option<PathBuf>,
    /// The name to serve it under; `None` derives it from the file.
    pub served_name: Option<ModelId>,
    /// KV memory of each engine, bytes.
    pub kv_bytes: usize,
    /// Sequences decoded in one step by each engine.
    pub sequences_max: u32,
    /// Sequences queued at each engine.
    pub waiting_max: u32,
    /// Tokens computed in one step by each engine.
    pub batch_tokens_max: u32,
    /// Revision name and digest cache.
    pub identity: IdentityOptions,
}

/// What loading is doing, for a person who waits.
#[derive(Debug, Clone, PartialEq)]
pub struct Progress {
    /// `reading`, `hashing`, `repacking`, `checking`.
    pub stage: &'static str,
    /// Work done, 0 to 1.
    pub share: f32,
}


/// Weights and tokenizer in memory, shared; cheap to clone.
pub trait LoadedModel: Send + Sync {
    /// The model.
    fn card(&self) -> &ModelCard;
    /// Its tokenizer and template.
    fn bundle(&self) -> &TokenizerBundle;
    /// A new engine with its own KV pool.
    fn engine(&self) -> Box<dyn Engine>;
    /// Returns how the engines handle a cache salt.
    fn cache_isolation(&self) -> CacheIsolation {
        CacheIsolation::Salted
    }
    /// Replaces shared resources that a hung engine may hold forever, so that other engines can run.
    fn recover_from_stall(&self) {}
    /// Does what takes long about a guide, before a sequence with it is submitted. Blocks meanwhile: a second at worst, half a
    /// second more for a model's first.
    ///
    /// # Errors
    /// [`SubmitError::Guide`] with the reason why it cannot be followed.
    fn prepare(&self, _guide: &Guide) -> Result<(), SubmitError> {
        Ok(())
    }
    /// How its engines lay out a KV block, as far as that can be said; a worker that is refused blocks learns what differs.
    fn layout(&self) -> Option<KvLayout> {
        None
    }
    /// Names all that the numbers in its blocks depend on besides the weights and the order in which they lie: engines of equal
    /// ones compute the same numbers. 0 when that cannot be said; then its blocks are for engines of its own kind.
    fn numbers(&self) -> u64 {
        0
    }
}

/// How an engine isolates the prefix caches of requests with different cache salts.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum CacheIsolation {
    /// The salt is part of every block hash.
    Salted,
    /// The first salted request disables prefix caching for all requests.
    DisablesCache,
    /// The engine cannot isolate requests.
    Unsupported,
}
