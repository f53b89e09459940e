//! How a gateway, or a program, asks the cluster for tokens: find a worker, open a stream, read frames.
//!
//! Called by the gateway's handlers, any number at a time. The same code serves workers of this process and of
//! others. Never: holds text, HTTP or a KV block. What a request holds (its reservation, its worker stream, its
//! count) lies in its [`GenerateStream`] and goes with it.

mod attempt;
mod request;
mod state;
mod tokenizer_cache;
mod failure_tracker;
mod generate;
mod dispatcher;
mod migration;
mod error_classification;
mod route_request;
mod routing;
mod response_stream;

use crate::catalog::cache::REACH_WAIT;
pub use request::Call;
use state::Inner;
use crate::rate_limit::limiter::Budgets;
use std::sync::Arc;

use starling_ids::ModelId;
use starling_protocol::model::ModelCard;
use starling_protocol::tokenizer::TokenizerBundle;
use tokio::time::Instant;

use crate::indexer::handle::Knowledge;
use crate::catalog::cache::View;
use tokenizer_cache::Bundles;
use failure_tracker::Failures;
use starling_balance::InFlightCounts;
use starling_protocol::generate::GenerateError;
use starling_protocol::model::ServedModel;
use starling_protocol::rate_limit::Standing;
use starling_router::catalog::Catalog;
pub use response_stream::GenerateStream;

/// The cluster as a client sees it. Cheap to clone.
#[derive(Debug, Clone)]
pub struct ClusterClient {
    inner: Arc<Inner>,
}

impl ClusterClient {
    /// A client of this node's cluster.
    #[must_use]
    pub fn new(view: Arc<View>, knowledge: Option<Arc<Knowledge>>) -> Self {
        let inner = Inner {
            budgets: Budgets::new(view.clone()),
            view,
            knowledge,
            bundles: Bundles::default(),
            own: InFlightCounts::default(),
            failures: Failures::default(),
        };
        Self { inner: Arc::new(inner) }
    }

    /// Returns every routable model version, sorted by name.
    #[must_use]
    pub fn models(&self) -> Vec<ServedModel> {
        self.catalog().models.iter().map(|(key, model)| model.summarize(key.version, |_| true)).collect()
    }

    /// Returns this node's current view of the routable workers.
    #[must_use]
    pub fn catalog(&self) -> Arc<Catalog> {
        self.inner.view.catalog()
    }

    /// Returns whether a worker announces this model or recently did, even if none is routable now.
    #[must_use]
    pub fn is_known_model(&self, model: &ModelId) -> bool {
        self.inner.view.is_known_model(model)
    }

    /// How a tenant's budget of so many tokens per minute stands, by what this client knows; `None` without a budget.
    #[must_use]
    pub fn budget(&self, tenant: &str, per_minute: u64) -> Option<Standing> {
        self.inner.budgets.standing(tenant, per_minute)
    }

    /// Over how many shards the decisions about a model are spread.
    #[must_use]
    pub fn parts_of(&self, model: &ModelId) -> u32 {
        self.inner.view.catalog().parts_of(model)
    }

    /// Waits for a model that cannot be asked for now but in a moment, at most 5 s. Resolves at once when it can be, or
    /// when nobody serves it.
    pub async fn reach(&self, model: &ModelId) {
        self.inner.view.reach(model, Instant::now() + REACH_WAIT).await;
    }

    /// Whether at least one model can be asked for.
    #[must_use]
    pub fn is_ready(&self) -> bool {
        !self.inner.view.catalog().models.is_empty()
    }

    /// Tokenizer and template of a model, from any node that holds it. Kept by digest; concurrent asks share one fetch.
    pub async fn bundle(&self, card: &ModelCard) -> Result<Arc<TokenizerBundle>, GenerateError> {
        self.inner.bundles.get(&self.inner.view, card).await
    }

    /// Finds a worker that accepts the request; resolves before its first token. Dropping the future, or later the
    /// stream, cancels the request wherever it is.
    pub async fn generate(&self, call: Call) -> Result<GenerateStream, GenerateError> {
        generate::generate(&self.inner, call).await
    }
}
