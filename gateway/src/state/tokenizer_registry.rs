//! Cache of loaded tokenizers and chat templates, keyed by a digest of their contents.
//!
//! Concurrent requests share one load, which continues if they are cancelled. Files that cannot be
//! used are remembered, so that requests cannot cause one load after another.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use futures::FutureExt;
use futures::future::{BoxFuture, Shared};
use parking_lot::Mutex;
use starling_protocol::codec::CodecDifference;
use starling_protocol::model::{ModelCard, ServedModel};
use starling_protocol::tokenizer::TokenizerBundle;
use tokio::sync::OnceCell;

use super::tokenizer_pool::TokenizerPool;
use crate::backend::Backend;
use crate::chat::render::chat_template::TemplateLimits;
use crate::chat::render::neutralizer::Neutralizer;
use crate::chat::render::tokenizer::tokenization_cache::TokenizationCache;
use crate::chat::render::{ModelTokenizer, PromptError, WorkBudget};
use crate::error::RequestError;

type LoadResult = Result<Arc<ModelTokenizer>, RequestError>;
type TokenizerCell = Arc<OnceCell<Shared<BoxFuture<'static, LoadResult>>>>;

/// The parts of a bundle that are loaded.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
enum BundleParts {
    All,
    TokenizerOnly,
}

#[derive(Debug)]
pub(crate) struct TokenizerRegistry {
    cells: Mutex<HashMap<(String, BundleParts), TokenizerCell>>,
    pool: Arc<TokenizerPool>,
    limits: TemplateLimits,
    tokens: Arc<TokenizationCache>,
}

impl TokenizerRegistry {
    /// Creates an empty cache that loads tokenizers on the threads of `pool`. They share
    /// `cache_bytes` for the tokens of recent prompts.
    pub(crate) fn new(
        pool: Arc<TokenizerPool>,
        limits: TemplateLimits,
        cache_bytes: usize,
    ) -> Self {
        Self {
            cells: Mutex::default(),
            pool,
            limits,
            tokens: Arc::new(TokenizationCache::new(cache_bytes)),
        }
    }

    /// Returns the model's tokenizer, loading it on first use.
    pub(crate) async fn get(
        &self,
        backend: &dyn Backend,
        card: &ModelCard,
    ) -> Result<Arc<ModelTokenizer>, RequestError> {
        if !card.processing.has_tokenizer() {
            return Err(PromptError::NoTokenizer.into());
        }
        self.get_parts(backend, card, BundleParts::All).await
    }

    /// Returns the neutralizer for a chat that an engine will tokenize. It needs no chat template.
    pub(crate) async fn get_neutralizer(
        &self,
        backend: &dyn Backend,
        card: &ModelCard,
    ) -> Result<Neutralizer, RequestError> {
        let is_unusable = |result: &LoadResult| {
            use PromptError::{Model, NoTokenizer};
            matches!(
                result,
                Err(RequestError::Prompt(Model { .. } | NoTokenizer))
            )
        };

        let mut result = self.get(backend, card).await;
        if is_unusable(&result) && card.has_vocabulary() {
            result = self
                .get_parts(backend, card, BundleParts::TokenizerOnly)
                .await;
        }
        if is_unusable(&result) {
            return Ok(Neutralizer::default());
        }
        Ok(Neutralizer::new(Some(result?)))
    }

    async fn get_parts(
        &self,
        backend: &dyn Backend,
        card: &ModelCard,
        parts: BundleParts,
    ) -> LoadResult {
        let cell = self.cell(&card.bundle_digest, parts);
        let start = || async {
            let mut bundle = backend.bundle(card).await?;
            if parts == BundleParts::TokenizerOnly {
                bundle = Arc::new(TokenizerBundle {
                    tokenizer_json: bundle.tokenizer_json.clone(),
                    ..TokenizerBundle::default()
                });
            }
            Ok::<_, RequestError>(self.load(card.clone(), bundle).shared())
        };
        let result = cell.get_or_try_init(start).await?.clone().await;

        // An overloaded machine can cause this error too, so the next request tries again.
        if matches!(result, Err(RequestError::Prompt(PromptError::TimeLimit(_)))) {
            self.cells
                .lock()
                .retain(|_, other| !Arc::ptr_eq(other, &cell));
        }
        result
    }

    fn load(
        &self,
        card: ModelCard,
        bundle: Arc<TokenizerBundle>,
    ) -> BoxFuture<'static, LoadResult> {
        let pool = self.pool.clone();
        let limits = self.limits;
        let tokens = self.tokens.clone();
        let job = move |budget: &WorkBudget| ModelTokenizer::load(&bundle, limits, budget);
        #[expect(
            clippy::disallowed_methods,
            reason = "the load must outlive a cancelled request, and the pool gives it a timeout"
        )]
        let task = tokio::spawn(async move {
            let tokenizer = pool.run_for_model(None, &card, job).await??;
            Ok(Arc::new(tokenizer.with_cache(tokens, card.bundle_digest)))
        });
        task.map(|joined| joined.unwrap_or(Err(PromptError::Interrupted.into())))
            .boxed()
    }

    /// Returns the model's tokenizer without loading it.
    pub(crate) fn get_loaded(&self, card: &ModelCard) -> Option<Arc<ModelTokenizer>> {
        let cells = self.cells.lock();
        let key = (card.bundle_digest.clone(), BundleParts::All);
        let result = cells.get(&key)?.get()?.peek()?;
        result.as_ref().ok().cloned()
    }

    /// Like [`Self::get_loaded`], unless the engine does not render the tokenizer's chat template.
    pub(crate) fn get_with_engine_template(
        &self,
        model: &ServedModel,
    ) -> Option<Arc<ModelTokenizer>> {
        let has_template = model.codec.chat_difference != Some(CodecDifference::Prompt);
        self.get_loaded(&model.card).filter(|_| has_template)
    }

    /// Evicts tokenizers that are not in `digests`. In-flight requests keep their references.
    pub(crate) fn retain(&self, digests: &HashSet<String>) {
        self.cells
            .lock()
            .retain(|(digest, _), _| digests.contains(digest));
    }

    fn cell(&self, digest: &str, parts: BundleParts) -> TokenizerCell {
        let mut cells = self.cells.lock();
        cells.entry((digest.to_owned(), parts)).or_default().clone()
    }
}
