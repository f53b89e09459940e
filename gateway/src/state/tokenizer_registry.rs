//! Cache of loaded tokenizers and chat templates, keyed by bundle digest.
//!
//! A bundle is fetched and parsed once, however many requests wait for it; a failure is not kept. Models
//! that nobody serves any more are forgotten by [`PromptModels::retain`].

use std::collections::HashMap;
use std::collections::HashSet;
use std::sync::Arc;
use std::sync::Mutex;
use std::sync::PoisonError;

use starling_protocol::model::ModelCard;
use tokio::sync::OnceCell;

use crate::backend::Backend;
use crate::error::Fault;
use super::tokenizer_pool::TokenizerPool;
use crate::preprocess::PromptError;
use crate::preprocess::PromptModel;
use crate::preprocess::chat_template::TemplateLimits;

type Slot = Arc<OnceCell<Arc<PromptModel>>>;

/// The models a gateway has loaded.
#[derive(Debug)]
pub(crate) struct PromptModels {
    slots: Mutex<HashMap<String, Slot>>,
    pool: Arc<TokenizerPool>,
    limits: TemplateLimits,
}

impl PromptModels {
    /// An empty cache that loads models in `pool`.
    pub(crate) fn new(pool: Arc<TokenizerPool>, limits: TemplateLimits) -> Self {
        Self { slots: Mutex::default(), pool, limits }
    }

    /// The model of a card, loaded when it is asked for first.
    pub(crate) async fn get(&self, backend: &dyn Backend, card: &ModelCard) -> Result<Arc<PromptModel>, Fault> {
        let slot = self.slot(&card.bundle_digest);
        let load = || async {
            let bundle = backend.bundle(card).await?;
            let limits = self.limits;
            let model = self.pool.run(None, usize::MAX, move || PromptModel::new(&bundle, limits)).await??;
            Ok::<_, Fault>(Arc::new(model))
        };
        slot.get_or_try_init(load).await.cloned()
    }

    /// Forgets every model whose digest is not among `digests`. Requests that use one keep it.
    pub(crate) fn retain(&self, digests: &HashSet<String>) {
        self.slots.lock().unwrap_or_else(PoisonError::into_inner).retain(|digest, _| digests.contains(digest));
    }

    fn slot(&self, digest: &str) -> Slot {
        let mut slots = self.slots.lock().unwrap_or_else(PoisonError::into_inner);
        slots.entry(digest.to_owned()).or_default().clone()
    }
}

impl From<PromptError> for Fault {
    fn from(error: PromptError) -> Self {
        Self::Prompt(error)
    }
}
