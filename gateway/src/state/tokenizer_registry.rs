//! Cache of loaded tokenizers and chat templates, keyed by a digest of their contents.
//!
//! Concurrent requests share one load, and failures are not cached.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use parking_lot::Mutex;
use starling_protocol::model::ModelCard;
use tokio::sync::OnceCell;

use super::tokenizer_pool::TokenizerPool;
use crate::backend::Backend;
use crate::error::RequestError;
use crate::preprocess::chat_template::TemplateLimits;
use crate::preprocess::{ModelTokenizer, PromptError};

type TokenizerCell = Arc<OnceCell<Arc<ModelTokenizer>>>;

#[derive(Debug)]
pub(crate) struct TokenizerRegistry {
    cells: Mutex<HashMap<String, TokenizerCell>>,
    pool: Arc<TokenizerPool>,
    limits: TemplateLimits,
}

impl TokenizerRegistry {
    /// Creates an empty cache that loads tokenizers on the threads of `pool`.
    pub(crate) fn new(pool: Arc<TokenizerPool>, limits: TemplateLimits) -> Self {
        Self {
            cells: Mutex::default(),
            pool,
            limits,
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
        let cell = self.cell(&card.bundle_digest);
        let load = || async {
            let bundle = backend.bundle(card).await?;
            let limits = self.limits;
            let job = move || ModelTokenizer::new(&bundle, limits);
            let tokenizer = self.pool.run(None, usize::MAX, job).await??;
            Ok::<_, RequestError>(Arc::new(tokenizer))
        };
        cell.get_or_try_init(load).await.cloned()
    }

    /// Returns the model's tokenizer without loading it.
    pub(crate) fn get_loaded(&self, card: &ModelCard) -> Option<Arc<ModelTokenizer>> {
        self.cells.lock().get(&card.bundle_digest)?.get().cloned()
    }

    /// Evicts tokenizers that are not in `digests`. In-flight requests keep their references.
    pub(crate) fn retain(&self, digests: &HashSet<String>) {
        self.cells
            .lock()
            .retain(|digest, _| digests.contains(digest));
    }

    fn cell(&self, digest: &str) -> TokenizerCell {
        let mut cells = self.cells.lock();
        cells.entry(digest.to_owned()).or_default().clone()
    }
}
