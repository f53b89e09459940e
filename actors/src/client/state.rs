//! State shared by all requests of one client.

use std::sync::Arc;

use starling_balance::InFlightCounts;
use starling_ids::{Incarnation, WorkerId};
use tokio::time::Instant;

use super::cold_start::ModelActivator;
use super::recovery::Surroundings;
use super::recovery::failure_tracker::FailureTracker;
use super::waiting::WaitingRequests;
use crate::catalog::cache::CatalogCache;
use crate::indexer::handle::IndexHandle;

#[derive(Debug)]
pub(super) struct ClientState {
    pub(super) catalog_cache: Arc<CatalogCache>,
    /// The node's KV index, if it runs an indexer. Supplies load reports for fallback routing.
    pub(super) index: Option<Arc<IndexHandle>>,
    pub(super) in_flight: InFlightCounts<(WorkerId, Incarnation)>,
    pub(super) failures: FailureTracker,
    pub(super) activator: Arc<ModelActivator>,
    pub(super) waiting: WaitingRequests,
}

impl ClientState {
    pub(super) fn new(
        catalog_cache: Arc<CatalogCache>,
        index: Option<Arc<IndexHandle>>,
    ) -> Arc<Self> {
        Arc::new(Self {
            activator: Arc::new(ModelActivator::new(catalog_cache.clone())),
            catalog_cache,
            index,
            in_flight: InFlightCounts::default(),
            waiting: WaitingRequests::default(),
            failures: FailureTracker::new(Instant::now().into_std()),
        })
    }

    /// Lets `decide` see the current time, catalog and retry budgets.
    pub(super) fn decide<T>(&self, decide: impl FnOnce(Surroundings<'_>) -> T) -> T {
        decide(Surroundings {
            now: Instant::now().into_std(),
            catalog: &self.catalog_cache.catalog(),
            failures: &self.failures,
        })
    }
}
