//! State shared by all requests of one client.

use std::sync::Arc;

use starling_balance::InFlightCounts;
use starling_ids::{Incarnation, WorkerId};

use super::environment::Environment;
use super::failure_tracker::FailureTracker;
use crate::indexer::handle::IndexHandle;

#[derive(Debug)]
pub(crate) struct ClientState<E> {
    pub(super) env: E,
    /// The node's KV index, if it runs an indexer. Supplies load reports for fallback routing.
    pub(super) index: Option<Arc<IndexHandle>>,
    pub(crate) in_flight: InFlightCounts<(WorkerId, Incarnation)>,
    pub(super) failures: FailureTracker,
}

impl<E: Environment> ClientState<E> {
    pub(crate) fn new(env: E, index: Option<Arc<IndexHandle>>) -> Arc<Self> {
        Arc::new(Self {
            env,
            index,
            in_flight: InFlightCounts::default(),
            failures: FailureTracker::new(E::now),
        })
    }
}
