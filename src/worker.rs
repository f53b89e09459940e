//! Extension API for serving a custom model through the cluster's gateways.
//!
//! A [`Backend`] implements the forward pass. The engine provides scheduling, the paged KV cache,
//! prefix caching, streaming and cancellation. [`TextModel`] adds a byte-level tokenizer that needs
//! no files; implement [`LoadedModel`] to supply another. [`Node::start`] registers the model as a
//! worker.

pub use starling_actors::supervision_tree::{Node, NodeError, NodeOptions};
pub use starling_actors::worker::config::WorkerConfig;
pub use starling_engine::backend::{
    Backend, Batch, BatchItem, BlockId, ForwardOutput, KvMemory, LogitsRow,
};
pub use starling_engine::core::CoreEngine;
pub use starling_engine::interface::stall::report_progress;
use starling_engine::simulated::{SimulatedModel, byte_to_token, token_to_byte};
pub use starling_engine::{
    Engine, EngineError, IdentityOptions, KvIdentity, LoadError, LoadedModel, ModelOptions,
};
use starling_ids::ModelId;
pub use starling_ids::TokenId;
pub use starling_kv_transport::Region;
pub use starling_protocol::disagg::WorkerRole;
pub use starling_protocol::model::{Capabilities, EngineLimits, ModelCard};
pub use starling_protocol::tokenizer::TokenizerBundle;

pub use crate::config::EngineKind;

/// KV cache size per engine.
const KV_CACHE_BYTES: usize = 64 << 20;
const MAX_NUM_SEQS: u32 = 64;
const MAX_NUM_WAITING_SEQS: u32 = 256;
const MAX_NUM_BATCHED_TOKENS: u32 = 2_048;

/// A byte-level model driven by a [`Backend`], with a chat template and a 32,768-token context.
#[derive(derive_more::Debug)]
#[debug("TextModel({})", capabilities.card.id)]
pub struct TextModel {
    capabilities: Capabilities,
    bundle: TokenizerBundle,
    make_engine: Box<dyn Fn(Capabilities) -> Box<dyn Engine> + Send + Sync>,
}

impl TextModel {
    /// The end-of-sequence token.
    pub const EOS: TokenId = 257;

    /// Creates a model served as `name`. Each engine calls `make_backend` once.
    ///
    /// # Errors
    /// Returns [`LoadError::Options`] if `name` is not a valid model ID.
    pub fn new<B>(
        name: &str,
        make_backend: impl Fn() -> B + Send + Sync + 'static,
    ) -> Result<Self, LoadError>
    where
        B: Backend + 'static,
    {
        let id = ModelId::new(name).map_err(|error| LoadError::Options(error.to_string()))?;
        let base = SimulatedModel::load(&ModelOptions {
            path: None,
            overrides: Default::default(),
            served_name: Some(id),
            kv_bytes: KV_CACHE_BYTES,
            max_num_seqs: MAX_NUM_SEQS,
            max_waiting: MAX_NUM_WAITING_SEQS,
            max_num_batched_tokens: MAX_NUM_BATCHED_TOKENS,
            identity: Default::default(),
        })?;

        let mut capabilities = base.create_engine().capabilities().clone();
        "custom".clone_into(&mut capabilities.card.architecture);
        let make_engine = Box::new(move |capabilities| {
            Box::new(CoreEngine::new(make_backend(), capabilities)) as Box<dyn Engine>
        });

        Ok(Self {
            capabilities,
            bundle: base.bundle().clone(),
            make_engine,
        }
        .with_revision(""))
    }

    /// Sets the model's revision. Change it whenever the backend's output changes: workers of
    /// different revisions share no KV blocks and never continue each other's requests.
    #[must_use]
    pub fn with_revision(mut self, revision: &str) -> Self {
        let card = &mut self.capabilities.card;
        let identity = KvIdentity {
            model: &card.id,
            checkpoint: &card.checkpoint,
            numerics: &card.architecture,
            bundle_digest: &card.bundle_digest,
            revision: Some(revision),
        };
        card.hash_seed = identity.hash_seed();
        self
    }

    /// Returns the token that encodes `byte`.
    pub fn token(byte: u8) -> TokenId {
        byte_to_token(byte)
    }

    /// Returns the byte that `token` encodes, or `None` for special tokens.
    pub fn byte(token: TokenId) -> Option<u8> {
        token_to_byte(token)
    }
}

impl LoadedModel for TextModel {
    fn card(&self) -> &ModelCard {
        &self.capabilities.card
    }

    fn bundle(&self) -> &TokenizerBundle {
        &self.bundle
    }

    fn create_engine(&self) -> Box<dyn Engine> {
        (self.make_engine)(self.capabilities.clone())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    struct FailingBackend;

    impl Backend for FailingBackend {
        fn forward(&mut self, _batch: &Batch<'_>) -> Result<ForwardOutput<'_>, EngineError> {
            Err(EngineError::Step("forward pass not implemented".to_owned()))
        }
    }

    #[test]
    fn byte_mapping_matches_tokenizer_bundle() {
        let model = TextModel::new("silent", || FailingBackend).unwrap();
        assert_eq!(model.card().eos_ids, [TextModel::EOS]);

        let bundle: serde_json::Value =
            serde_json::from_str(&model.bundle().tokenizer_json).unwrap();
        for byte in b'!'..=b'~' {
            assert_eq!(
                bundle["model"]["vocab"][char::from(byte).to_string()],
                TextModel::token(byte)
            );
        }
        assert_eq!(
            bundle["model"]["vocab"]["\u{120}"],
            TextModel::token(b' '),
            "a space is written as U+0120"
        );

        for byte in 0..=u8::MAX {
            assert_eq!(TextModel::byte(TextModel::token(byte)), Some(byte));
        }
        assert_eq!(TextModel::byte(TextModel::EOS), None);

        assert_eq!(
            model.create_engine().capabilities().card.id,
            ModelId::new("silent").unwrap()
        );
    }
}
