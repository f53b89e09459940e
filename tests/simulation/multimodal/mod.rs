//! Extends the simulated model with images and pass-through, which otherwise need a remote engine.

mod backend;
pub(crate) mod engine;
pub(crate) mod processor;

use std::sync::Arc;

use starling_engine::core::CoreEngine;
use starling_engine::simulated::SimulatedModel;
use starling_engine::structured_output::GrammarCache;
use starling_engine::{Engine, LoadedModel, SubmitError, TransferSupport};
use starling_protocol::generate::GenerateSpec;
use starling_protocol::model::{Capabilities, ModelCard};
use starling_protocol::pass_through::ProcessingMode;
use starling_protocol::structured_output::StructuredOutput;
use starling_protocol::tokenizer::TokenizerBundle;

use self::backend::{EncoderCache, MultimodalBackend};
use self::engine::MultimodalEngine;
use self::processor::Processor;

/// Answers a prompt without images as the simulated model does.
pub(crate) struct MultimodalModel {
    text_model: SimulatedModel,
    capabilities: Capabilities,
    grammars: Arc<GrammarCache>,
    pub(crate) processor: Arc<Processor>,
}

impl MultimodalModel {
    pub(crate) fn new(text_model: SimulatedModel) -> Self {
        let mut capabilities = text_model.core_engine().capabilities().clone();
        let card = &mut capabilities.card;
        let processor = Processor::new(text_model.bundle(), card.vocab_size);
        card.vocab_size += 1;
        card.bundle_digest = processor.bundle.digest();
        card.processing = ProcessingMode::Auto;

        Self {
            grammars: Arc::new(GrammarCache::new(text_model.bundle(), text_model.card())),
            processor: Arc::new(processor),
            text_model,
            capabilities,
        }
    }

    pub(crate) fn wrap(text_model: SimulatedModel) -> Arc<dyn LoadedModel> {
        Arc::new(Self::new(text_model))
    }
}

impl LoadedModel for MultimodalModel {
    fn card(&self) -> &ModelCard {
        &self.capabilities.card
    }

    fn bundle(&self) -> &TokenizerBundle {
        &self.processor.bundle
    }

    fn create_engine(&self) -> Box<dyn Engine> {
        let encoder_cache = EncoderCache::default();
        let backend = MultimodalBackend {
            inner: self.text_model.create_backend(),
            encoder_cache: encoder_cache.clone(),
        };

        // Marks and embeddings are outside the vocabulary.
        let mut capabilities = self.capabilities.clone();
        capabilities.card.vocab_size = u32::MAX;
        let core = CoreEngine::new(backend, capabilities).with_grammar_cache(self.grammars.clone());

        Box::new(MultimodalEngine::new(
            core,
            self.capabilities.clone(),
            self.processor.clone(),
            encoder_cache,
        ))
    }

    fn can_crash_node(&self) -> bool {
        self.text_model.can_crash_node()
    }

    fn compile_grammar(&self, constraint: &StructuredOutput) -> Result<(), SubmitError> {
        Ok(self.grammars.precompile(constraint)?)
    }

    fn transfer_support(&self, spec: &GenerateSpec) -> TransferSupport {
        TransferSupport {
            blocks: !spec.codec.is_pass_through(),
            first_token: true,
        }
    }
}
