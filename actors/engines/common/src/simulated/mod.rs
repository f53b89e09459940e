//! Simulated engine: the real scheduler and block pool with synthetic output and modeled latency.
//!
//! A deterministic text generator and a timing model replace the forward pass, so no model file is
//! needed. Steps do not sleep; they return a duration for the caller to wait.

mod backend;
pub mod faults;
pub mod server;
#[cfg(test)]
pub(crate) mod tests;
mod text_generator;
mod timing;
mod tokenizer;

use std::sync::Arc;

pub use backend::SimBackend;
use starling_ids::ModelId;
use starling_protocol::model::{Capabilities, EngineLimits, ModelCard};
use starling_protocol::structured_output::StructuredOutput;
use starling_protocol::tokenizer::TokenizerBundle;
use text_generator::TextGenerator;
pub use timing::{
    LatencyCurve, LinearCoefficients, PolynomialCoefficients, TimingError, TimingModel,
};
pub use tokenizer::{byte_to_token, token_to_byte};

use crate::core::CoreEngine;
use crate::error::{LoadError, SubmitError};
use crate::identity::KvIdentity;
use crate::interface::Engine;
use crate::model::{LoadedModel, ModelOptions};
use crate::model_files::{ModelMetadata, read_metadata};
use crate::structured_output::GrammarCache;

/// Tokens per block.
const BLOCK_SIZE: u32 = 16;
/// Identifies the KV block layout, which all simulated models share.
pub const LAYOUT_DIGEST: u64 = u64::from_be_bytes(*b"sim-kv-1");
/// Context length with the built-in byte-level tokenizer.
const CONTEXT_LENGTH: u32 = 32_768;
/// Assumed KV size per token when converting `kv_bytes` to a block count, so that the count is
/// realistic. The simulation stores only 32 bytes per token.
const NOMINAL_BYTES_PER_TOKEN: usize = 4_096;
/// Smallest pool that fits a conversation.
const MIN_BLOCKS: usize = 64;

/// Returns the built-in byte-level tokenizer, which needs no files.
pub fn byte_level_metadata() -> ModelMetadata {
    ModelMetadata {
        bundle: tokenizer::byte_level(),
        eos_ids: vec![tokenizer::END],
        vocab_size: tokenizer::VOCAB_SIZE,
        context_length: CONTEXT_LENGTH,
    }
}

/// Tokenizer, text generator and timing model shared by the simulated engines of a process.
#[derive(Debug, Clone)]
pub struct SimulatedModel {
    card: ModelCard,
    bundle: TokenizerBundle,
    generator: Arc<TextGenerator>,
    grammars: Arc<GrammarCache>,
    timing: TimingModel,
    limits: EngineLimits,
}

impl SimulatedModel {
    /// Loads the model with the default timing.
    ///
    /// # Errors
    /// Same as [`SimulatedModel::with_timing`].
    pub fn load(options: &ModelOptions) -> Result<Self, LoadError> {
        Self::with_timing(options, TimingModel::default())
    }

    /// Loads the model with a custom timing. If `options.path` is set, uses that model's tokenizer
    /// and context length.
    ///
    /// # Errors
    /// Fails if the timing is invalid, the model files are unreadable, or the tokenizer cannot
    /// encode the generated text.
    pub fn with_timing(options: &ModelOptions, timing: TimingModel) -> Result<Self, LoadError> {
        let timing = timing.validated().map_err(LoadError::options)?;

        let overrides = &options.overrides;
        let metadata = match options.path.as_ref().or(overrides.tokenizer.as_ref()) {
            Some(path) => read_metadata(path, overrides)?,
            None => byte_level_metadata().with_overrides(overrides),
        };
        let malformed =
            |reason| LoadError::malformed(&options.path.clone().unwrap_or_default(), reason);
        let generator = TextGenerator::new(&metadata.bundle.tokenizer_json, &metadata.eos_ids)
            .map_err(malformed)?;

        let id = options
            .served_name
            .clone()
            .map_or_else(|| ModelId::new("simulated").map_err(LoadError::options), Ok)?;

        let bundle_digest = metadata.bundle.digest();
        let identity = KvIdentity {
            model: &id,
            checkpoint: "",
            numerics: "simulated",
            bundle_digest: &bundle_digest,
            revision: options.identity.revision.as_deref(),
        };

        let blocks =
            (options.kv_bytes / (NOMINAL_BYTES_PER_TOKEN * BLOCK_SIZE as usize)).max(MIN_BLOCKS);
        let card = ModelCard {
            hash_seed: identity.hash_seed(),
            id,
            architecture: "simulated".to_owned(),
            checkpoint: String::new(),
            context_length: metadata.context_length,
            vocab_size: metadata.vocab_size,
            block_size: BLOCK_SIZE,
            bundle_digest,
            eos_ids: metadata.eos_ids,
            processing: Default::default(),
            weights: Default::default(),
            retokenizes_media_prompts: false,
        };

        Ok(Self {
            grammars: Arc::new(GrammarCache::new(&metadata.bundle, &card)),
            card,
            bundle: metadata.bundle,
            generator: Arc::new(generator),
            timing,
            limits: options.limits(u32::try_from(blocks).unwrap_or(u32::MAX)),
        })
    }

    /// Overrides the context length.
    #[must_use]
    pub fn with_context_length(mut self, tokens: u32) -> Self {
        self.card.context_length = tokens;
        self
    }

    /// Creates a backend with its own KV memory.
    pub fn create_backend(&self) -> SimBackend {
        SimBackend::new(
            Arc::clone(&self.generator),
            self.timing,
            self.limits.kv_blocks,
            BLOCK_SIZE as usize,
        )
    }

    /// Creates an engine with its concrete type, for tests and simulations.
    pub fn core_engine(&self) -> CoreEngine<SimBackend> {
        let backend = self.create_backend();
        let capabilities = Capabilities {
            card: self.card.clone(),
            layout_digest: Some(LAYOUT_DIGEST),
            limits: self.limits.clone(),
        };
        CoreEngine::new(backend, capabilities).with_grammar_cache(self.grammars.clone())
    }
}

impl LoadedModel for SimulatedModel {
    fn card(&self) -> &ModelCard {
        &self.card
    }

    fn can_crash_node(&self) -> bool {
        false
    }

    fn bundle(&self) -> &TokenizerBundle {
        &self.bundle
    }

    fn create_engine(&self) -> Box<dyn Engine> {
        Box::new(self.core_engine())
    }

    fn compile_grammar(&self, constraint: &StructuredOutput) -> Result<(), SubmitError> {
        Ok(self.grammars.precompile(constraint)?)
    }
}
