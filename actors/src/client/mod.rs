//! The inference client: routes a tokenized request to a local or remote worker and streams its
//! output.
//!
//! A [`GenerateStream`] owns the request's stream from the worker, the load that the router
//! reserved for it and its entry in the client's in-flight counts. It releases them on drop.

mod attempt;
mod cached_tokens;
mod cold_start;
mod dispatcher;
mod generate;
mod migration;
mod output_progress;
mod recovery;
mod request;
mod response_stream;
mod routing;
mod state;
#[cfg(test)]
mod test_harness;
mod tokenizer;
mod waiting;

use std::collections::BTreeMap;
use std::sync::Arc;

pub use cold_start::ModelActivator;
pub use response_stream::GenerateStream;
use starling_ids::ModelId;
use starling_protocol::generate::GenerateError;
pub use starling_protocol::generate_call::GenerateCall;
use starling_protocol::model::{ModelCard, ServedModel};
use starling_protocol::rate_limit::RateLimitStatus;
use starling_protocol::tokenizer::TokenizerBundle;
use state::ClientState;
use tokio::time::Instant;
pub use waiting::WaitingRequests;

use crate::catalog::cache::CatalogCache;
use crate::catalog::snapshot::{Catalog, MODEL_WAIT_TIMEOUT};
use crate::indexer::handle::IndexHandle;
use crate::rate_limit::limiter::RateLimiter;

/// Submits generation requests to the cluster. Cheap to clone.
#[derive(Debug, Clone)]
pub struct ClusterClient {
    inner: Arc<ClientState>,
    rate_limiter: Arc<RateLimiter>,
}

impl ClusterClient {
    /// Creates a client. `index` supplies load reports for fallback routing when no router shard
    /// responds.
    pub fn new(catalog_cache: Arc<CatalogCache>, index: Option<Arc<IndexHandle>>) -> Self {
        Self {
            rate_limiter: RateLimiter::new(catalog_cache.clone()),
            inner: ClientState::new(catalog_cache, index),
        }
    }

    /// Returns every model version with routable or paused workers, sorted by name.
    pub fn models(&self) -> Vec<ServedModel> {
        let catalog = self.catalog();
        let paused = catalog
            .paused
            .iter()
            .map(|(key, model)| (key, model.summarize(key.version, |_| false)));
        let routable = catalog
            .models
            .iter()
            .map(|(key, model)| (key, model.summarize(key.version, |_| true)));

        let versions: BTreeMap<_, _> = paused.chain(routable).collect();
        versions.into_values().collect()
    }

    /// Returns this node's current view of the routable workers.
    pub fn catalog(&self) -> Arc<Catalog> {
        self.inner.catalog_cache.catalog()
    }

    /// Returns the cache that builds this node's catalog.
    pub fn catalog_cache(&self) -> &Arc<CatalogCache> {
        &self.inner.catalog_cache
    }

    /// Returns whether a worker announces this model or recently did, even if none is routable now.
    pub fn is_known_model(&self, model: &ModelId) -> bool {
        self.inner.catalog_cache.is_known_model(model)
    }

    /// Returns whether any model is known, or has been since this node started.
    pub fn has_seen_models(&self) -> bool {
        self.inner.catalog_cache.has_seen_models()
    }

    /// Returns the model that `name` selects through an alias or a pattern.
    pub fn resolve_alias(&self, name: &ModelId) -> Option<ModelId> {
        self.inner.catalog_cache.resolve_alias(name)
    }

    /// Returns the exact aliases that select `model`, sorted by name.
    pub fn aliases(&self, model: &ModelId) -> Vec<ModelId> {
        self.inner.catalog_cache.aliases(model)
    }

    /// Returns this client's view of a tenant's token rate limit.
    pub fn rate_limit_status(&self, tenant: &str, per_minute: u64) -> RateLimitStatus {
        self.rate_limiter.status(tenant, per_minute)
    }

    /// Fails with [`GenerateError::TenantLimit`] if the tenant has no tokens left.
    pub async fn check_rate_limit(
        &self,
        tenant: &str,
        per_minute: u64,
    ) -> Result<(), GenerateError> {
        self.rate_limiter.check(tenant, per_minute).await
    }

    /// Returns the number of partitions that a model's routing is sharded into.
    pub fn num_partitions(&self, model: &ModelId) -> u32 {
        self.catalog().num_partitions(model)
    }

    /// Waits up to 5 s for a temporarily unreachable model. Returns immediately if the model is
    /// routable or has no workers.
    pub async fn wait_for_model(&self, model: &ModelId) {
        self.inner
            .catalog_cache
            .wait_for_model(model, Instant::now() + MODEL_WAIT_TIMEOUT)
            .await;
    }

    /// Returns the requests that wait on this node.
    pub fn waiting(&self) -> &WaitingRequests {
        &self.inner.waiting
    }

    /// Returns the activator for models that are scaled to zero.
    pub fn model_activator(&self) -> Arc<ModelActivator> {
        self.inner.activator.clone()
    }

    /// Returns whether at least one model is routable, paused or started on demand.
    pub fn is_ready(&self) -> bool {
        let catalog = self.catalog();
        !catalog.models.is_empty() || !catalog.paused.is_empty() || !catalog.on_demand.is_empty()
    }

    /// Fetches a model's tokenizer and chat template. The node's blob store keeps the bytes, and
    /// concurrent calls share one download.
    pub async fn tokenizer_bundle(
        &self,
        card: &ModelCard,
    ) -> Result<Arc<TokenizerBundle>, GenerateError> {
        tokenizer::fetch_bundle(&self.inner.catalog_cache, card).await
    }

    /// Routes a request and returns its output stream once a worker accepts it. Dropping the future
    /// or the stream cancels the request.
    pub async fn generate(&self, call: GenerateCall) -> Result<GenerateStream, GenerateError> {
        generate::generate(&self.inner, &self.rate_limiter, call).await
    }
}
