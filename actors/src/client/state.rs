//! State shared by all requests of one client.

use std::sync::Arc;
use crate::indexer::handle::Knowledge;
use crate::catalog::cache::View;
use crate::rate_limit::limiter::Budgets;
use super::tokenizer_cache::Bundles;
use super::failure_tracker::Failures;
use starling_balance::InFlightCounts;
use starling_ids::Incarnation;
use starling_ids::WorkerId;

#[derive(Debug)]
pub(super) struct Inner {
    pub(super) view: Arc<View>,
    /// What this node's indexer knows, when it has one; helps decide while no shard answers.
    pub(super) knowledge: Option<Arc<Knowledge>>,
    pub(super) bundles: Bundles,
    pub(super) own: InFlightCounts<(WorkerId, Incarnation)>,
    pub(super) failures: Failures,
    pub(super) budgets: Arc<Budgets>,
}
