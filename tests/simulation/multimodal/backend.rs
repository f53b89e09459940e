//! Computes KV data from an image's content, while the scheduler hashes only the marked prompt. A
//! block that is reused for another image therefore changes the answer.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use parking_lot::Mutex;
use starling_engine::backend::{Backend, Batch, BatchItem, ForwardOutput, KvMemory};
use starling_engine::simulated::SimBackend;
use starling_engine::{EngineError, SequenceRequest};
use starling_ids::TokenId;
use starling_protocol::media::toggle_marks;

use super::processor::embed_image;

/// The model's input for each marked token that an engine has received.
#[derive(Clone, Default)]
pub(super) struct EncoderCache(Arc<Mutex<HashMap<TokenId, TokenId>>>);

impl EncoderCache {
    pub(super) fn add_images(&self, request: &SequenceRequest) {
        let mut input = toggle_marks(&request.prompt, &request.media).into_owned();
        for item in &request.media {
            embed_image(&mut input, item.span.start, &item.media.url);
        }

        let pairs = request.prompt.iter().copied().zip(input);
        let replacements = pairs.filter(|(marked, input)| marked != input);
        self.0.lock().extend(replacements);
    }

    fn replace_marks(&self, tokens: &[TokenId]) -> Vec<TokenId> {
        let replacements = self.0.lock();
        tokens
            .iter()
            .map(|token| *replacements.get(token).unwrap_or(token))
            .collect()
    }
}

pub(super) struct MultimodalBackend {
    pub(super) inner: SimBackend,
    pub(super) encoder_cache: EncoderCache,
}

impl Backend for MultimodalBackend {
    fn forward(&mut self, batch: &Batch<'_>) -> Result<ForwardOutput<'_>, EngineError> {
        let inputs: Vec<_> = batch
            .items
            .iter()
            .map(|item| self.encoder_cache.replace_marks(item.tokens))
            .collect();

        let items = std::iter::zip(&batch.items, &inputs)
            .map(|(item, tokens)| BatchItem { tokens, ..*item })
            .collect();
        self.inner.forward(&Batch { items })
    }

    fn memory(&self) -> Option<KvMemory> {
        self.inner.memory()
    }

    fn set_simulated_weights(&mut self, weights: u32, adapters: &BTreeMap<String, u32>) {
        self.inner.set_simulated_weights(weights, adapters);
    }
}
