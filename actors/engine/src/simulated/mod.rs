//! The simulated engine: real scheduling, real blocks, made-up answers, predicted times.
//!
//! Everything above the backend is the embedded engine's own code; only the computation is replaced: by a digest of the
//! prefix (`text`) and a timing model (`timing`). An answer with a guide follows it with the same words. It needs no model file: its tokenizer is made by code (`bundle`).
//! Never: waits; a step says how long it takes and its caller lets that pass.

mod backend;
mod tokenizer;
pub mod faults;
#[cfg(test)]
pub(crate) mod tests;
mod text_generator;
mod timing;

use crate::model_files::Borrowed;
use crate::model_files::voice_from;
use std::sync::Arc;

use starling_ids::ModelId;
use starling_kv::layout::KvDtype;
use starling_kv::layout::KvLayout;
use starling_kv::layout::KvOrder;

pub use backend::SimBackend;
pub use timing::Curve;
pub use timing::Polynomial;
pub use timing::Terms;
pub use timing::Timing;
pub use timing::TimingError;

use crate::interface::Engine;
use crate::error::SubmitError;
use crate::core::CoreEngine;
use crate::identity::KvIdentity;
use crate::error::LoadError;
use crate::model::LoadedModel;
use crate::model::ModelOptions;
use crate::structured_output::Guides;
use starling_protocol::model::Capabilities;
use starling_protocol::model::EngineLimits;
use starling_protocol::model::ModelCard;
use starling_protocol::structured_output::Guide;
use starling_protocol::tokenizer::TokenizerBundle;
use text_generator::Language;

/// Tokens per block.
const BLOCK_TOKENS: u32 = 16;
/// Longest prompt plus answer of the made-up model, in tokens; a token is a byte.
const CONTEXT_LENGTH: u32 = 32_768;
/// What one token of cache is said to cost, so that `kv_bytes` gives a pool of a realistic size. It takes 32 in truth.
const TOKEN_BYTES: usize = 4_096;
/// Fewer blocks hold no conversation.
const BLOCKS_MIN: usize = 64;

/// A tokenizer, a vocabulary of words and a timing model, shared by the engines of a process.
#[derive(Debug, Clone)]
pub struct SimulatedModel {
    card: ModelCard,
    bundle: TokenizerBundle,
    language: Arc<Language>,
    guides: Arc<Guides>,
    timing: Timing,
    limits: EngineLimits,
}

impl SimulatedModel {
    /// With the default timing.
    ///
    /// # Errors
    /// As [`SimulatedModel::with_timing`].
    pub fn load(options: &ModelOptions) -> Result<Self, LoadError> {
        Self::with_timing(options, Timing::default())
    }

    /// With a timing of the caller's. A path, when there is one, names a model file whose tokenizer and context it borrows.
    ///
    /// # Errors
    /// [`LoadError::Options`] when the timing makes no sense; those of reading the file; [`LoadError::Malformed`] when its
    /// tokenizer cannot write the words of an answer.
    pub fn with_timing(options: &ModelOptions, timing: Timing) -> Result<Self, LoadError> {
        let timing = timing.validated().map_err(|error| LoadError::Options(error.to_string()))?;
        let voice = match &options.path {
            Some(path) => voice_from(path)?,
            None => Borrowed {
                bundle: tokenizer::byte_level(),
                eos_ids: vec![tokenizer::END],
                vocab_size: tokenizer::VOCAB_SIZE,
                context_length: CONTEXT_LENGTH,
            },
        };
        let malformed = |reason| LoadError::Malformed { path: options.path.clone().unwrap_or_default(), reason };
        let language = Language::new(&voice.bundle.tokenizer_json, &voice.eos_ids).map_err(malformed)?;
        let named = |error: starling_ids::NameError| LoadError::Options(error.to_string());
        let id = options.served_name.clone().map_or_else(|| ModelId::new("simulated").map_err(named), Ok)?;
        let bundle_digest = voice.bundle.digest();
        let identity = KvIdentity {
            model: &id,
            checkpoint: "",
            numerics: "simulated",
            bundle_digest: &bundle_digest,
            revision: options.identity.revision.as_deref(),
        };
        let blocks = (options.kv_bytes / (TOKEN_BYTES * BLOCK_TOKENS as usize)).max(BLOCKS_MIN);
        let card = ModelCard {
            hash_seed: identity.hash_seed(),
            id,
            architecture: "simulated".to_owned(),
            checkpoint: String::new(),
            context_length: voice.context_length,
            vocab_size: voice.vocab_size,
            block_tokens: BLOCK_TOKENS,
            bundle_digest,
            eos_ids: voice.eos_ids,
        };
        Ok(Self {
            guides: Arc::new(Guides::new(&voice.bundle, &card)),
            card,
            bundle: voice.bundle,
            language: Arc::new(language),
            timing,
            limits: EngineLimits {
                sequences_max: options.sequences_max,
                waiting_max: options.waiting_max,
                batch_tokens_max: options.batch_tokens_max,
                kv_blocks: u32::try_from(blocks).unwrap_or(u32::MAX),
            },
        })
    }

    /// The same with another context length, in tokens.
    #[must_use]
    pub fn with_context(mut self, tokens: u32) -> Self {
        self.card.context_length = tokens;
        self
    }

    /// The same with another number of KV blocks, at least 64.
    #[must_use]
    pub fn with_blocks(mut self, blocks: u32) -> Self {
        self.limits.kv_blocks = blocks.max(BLOCKS_MIN as u32);
        self
    }

    /// The layout of its blocks: 32 bytes a token, as four f32 each for keys and values would be.
    #[must_use]
    pub fn layout(&self) -> KvLayout {
        let (dtype, order) = (KvDtype::F32, KvOrder::LayerKvTokenHeadDim);
        let block_tokens = BLOCK_TOKENS;
        KvLayout { layers: 1, kv_heads: 1, head_dim: 4, dtype, block_tokens, order, tp_rank: 0, tp_size: 1 }
    }

    /// A new engine that is not behind the trait; for tests and simulations.
    #[must_use]
    pub fn core_engine(&self) -> CoreEngine<SimBackend> {
        let backend =
            SimBackend::new(Arc::clone(&self.language), self.timing, self.limits.kv_blocks, BLOCK_TOKENS as usize);
        let (card, layout_digest) = (self.card.clone(), self.layout().digest());
        let capabilities = Capabilities { card, layout_digest, limits: self.limits.clone() };
        CoreEngine::new(backend, capabilities).with_guides(self.guides.clone())
    }
}

impl LoadedModel for SimulatedModel {
    fn card(&self) -> &ModelCard {
        &self.card
    }

    fn layout(&self) -> Option<KvLayout> {
        Some(Self::layout(self))
    }

    fn numbers(&self) -> u64 {
        // What it computes depends on the tokens alone.
        1
    }

    fn bundle(&self) -> &TokenizerBundle {
        &self.bundle
    }

    fn engine(&self) -> Box<dyn Engine> {
        Box::new(self.core_engine())
    }

    fn prepare(&self, guide: &Guide) -> Result<(), SubmitError> {
        Ok(self.guides.prepare(guide)?)
    }
}
