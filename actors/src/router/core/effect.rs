//! Outputs of the routing state machine.

use std::time::Duration;

use starling_ids::{ModelId, WorkerId};
use starling_protocol::attempt_log::RouteSummary;
use starling_protocol::decision::DecisionRecord;
use starling_protocol::health::{ConfinedTenant, Fingerprint, QuarantineEntry, Symptom};
use starling_protocol::model::VersionedModel;
use starling_protocol::routing::PrefetchPlan;

use super::decision::RoutingDecision;
use crate::router::request::RouteId;
use crate::router::scheduling::mechanisms::{Mechanism, Mode};
use crate::router::scheduling::queue::QueueRejection;
use crate::router::workers::outliers::Probe;
use crate::router::workers::rebalance::RebalancePlan;

/// An event that the driver of a [`RouterCore`](super::RouterCore) delivers to a client or records.
#[derive(Debug)]
pub enum Effect {
    /// A worker was selected. Its capacity stays reserved until the route is released.
    Routed(RouteId, Assignment),
    /// The request is in the queue. `Routed` or `Rejected` follows unless the route is
    /// released first.
    Queued(RouteId),
    /// A request for which `Queued` was reported has begun to wait for KV memory.
    Held(RouteId),
    /// A queued request is nearly due, and its prompt's blocks should be loaded now.
    Prefetch(RouteId, PrefetchPlan),
    /// The request was rejected and holds no resources.
    Rejected(RouteId, RouteRejection),
    /// The running request should migrate off its overloaded worker.
    Migrate(RouteId, RebalancePlan),
    /// A mechanism acted or, if it only observes, would have.
    Intervened(Mechanism, Mode),
    /// The running request must stop and return to the queue.
    Preempt(RouteId),
    /// A worker was ejected.
    Ejected(WorkerId, Symptom),
    /// A worker should be compared with a peer.
    Probe(Probe),
    /// A request or a tenant was found to crash engines.
    Quarantined(QuarantineEntry),
}

/// A routing decision and its diagnostics.
#[derive(Debug)]
pub struct Assignment {
    /// The selected worker and KV source.
    pub decision: RoutingDecision,
    /// The decision record, if requested.
    pub record: Option<Box<DecisionRecord>>,
    /// What the request's record keeps of the decision.
    pub summary: Box<RouteSummary>,
    /// Time spent in the queue, or `None` if the request bypassed it.
    pub queue_time: Option<Duration>,
    /// The part of `queue_time` spent waiting for the session's KV memory.
    pub session_wait: Duration,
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
    /// The request, or one with the same schema or grammar, has crashed engines.
    Quarantined {
        /// Identifies the request in the quarantine.
        fingerprint: Fingerprint,
        /// Time until the quarantine ends.
        time_left: Duration,
    },
    /// None of the workers that the request's tenant is confined to is serving.
    Confined(Box<ConfinedTenant>),
    /// Another shard has taken over the model while the request was held.
    Moved,
    /// The queue shed the request or timed it out.
    Queue(QueueRejection),
}
