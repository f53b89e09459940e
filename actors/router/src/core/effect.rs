//! Outputs of the routing state machine.

use std::time::Duration;

use starling_ids::ModelId;
use starling_protocol::decision::DecisionRecord;
use starling_protocol::model::VersionedModel;

use super::decision::RoutingDecision;
use super::route_request::RouteId;
use crate::explain::regret::RegretStats;
use crate::queue::QueueRejection;
use crate::workers::rebalance::RebalancePlan;

/// An event that the driver of a [`RouterCore`](super::RouterCore) delivers to a client or records.
#[derive(Debug)]
pub enum Effect {
    /// A worker was selected. Its capacity stays reserved until the route is released.
    Routed(RouteId, Assignment),
    /// The request is waiting for capacity. `Routed` or `Rejected` follows unless the route is
    /// released first.
    Queued(RouteId),
    /// The request was rejected and holds no resources.
    Rejected(RouteId, RouteRejection),
    /// The running request should migrate off its overloaded worker.
    Migrate(RouteId, RebalancePlan),
    /// A worker's circuit breaker opened.
    BreakerOpened,
    /// A worker's circuit breaker closed.
    BreakerClosed,
    /// A completed request updated the model's regret estimate: how much faster the best worker
    /// would have been than the selected one.
    RegretUpdated(ModelId, RegretStats),
}

/// A routing decision and its diagnostics.
#[derive(Debug)]
pub struct Assignment {
    /// The selected worker and KV source.
    pub decision: RoutingDecision,
    /// The decision record, if requested.
    pub record: Option<Box<DecisionRecord>>,
    /// Time spent in the queue, or `None` if the request bypassed it.
    pub queue_time: Option<Duration>,
}

/// The reason a request was not routed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum RouteRejection {
    /// No worker serves this model version.
    ModelNotServed(VersionedModel),
    /// The request is best-effort and no worker has spare capacity.
    NoSpareCapacity,
    /// No worker satisfies the request's routing constraints.
    UnsatisfiedConstraints {
        /// The requested model.
        model: ModelId,
        /// A human-readable description of the constraints.
        constraints: String,
    },
    /// Every worker is excluded, or all are saturated and the request cannot be queued.
    NoWorkerAvailable,
    /// The queue shed the request or timed it out.
    Queue(QueueRejection),
}
