//! State shared by all requests of one client.

use std::sync::Arc;

use starling_balance::InFlightCounts;
use starling_ids::{Incarnation, WorkerId};

use super::failure_tracker::FailureTracker;
use super::tokenizer_cache::TokenizerCache;
use crate::catalog::cache::CatalogCache;
use crate::indexer::handle::IndexHandle;
use crate::rate_limit::limiter::RateLimiter;

#[derive(Debug)]
pub(super) struct ClientState {
    pub(super) catalog_cache: Arc<CatalogCache>,
    /// The node's KV index, if it runs an indexer. Supplies load reports for fallback routing.
    pub(super) index: Option<Arc<IndexHandle>>,
    pub(super) tokenizers: TokenizerCache,
    pub(super) in_flight: InFlightCounts<(WorkerId, Incarnation)>,
    pub(super) failures: FailureTracker,
    pub(super) rate_limiter: Arc<RateLimiter>,
}
