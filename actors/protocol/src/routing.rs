//! Messages on the stream between a client and a router shard.
//!
//! The client sends a [`RouteRequest`], receives a [`RouteReply`] and reports progress with
//! [`RequestProgress`] messages. The open stream reserves capacity on the selected worker; closing
//! it releases the reservation.

use serde::{Deserialize, Serialize};
use starling_ids::{BlockHash, Incarnation, RequestId, WorkerId};

use crate::constraints::RoutingConstraints;
use crate::decision::{DecisionRecord, RequestOutcome};
use crate::disagg::KvSource;
use crate::model::VersionedModel;

/// A request to select and reserve a worker.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RouteRequest {
    /// Request ID for the decision record.
    pub request: RequestId,
    /// The model version whose workers are candidates.
    pub model: VersionedModel,
    /// Hashes of the prompt's full blocks, in order.
    pub hashes: Vec<BlockHash>,
    /// Tokens in the prompt.
    pub prompt_tokens: u32,
    /// Maximum output tokens across all choices.
    pub max_output_tokens: u32,
    /// Workers that already rejected or failed this request.
    pub exclude: Vec<WorkerId>,
    /// Workers that failed this request with an error or timeout, as opposed to rejecting it.
    pub failed: Vec<WorkerId>,
    /// Number of independent outputs; 0 is treated as 1.
    pub choices: u32,
    /// Session affinity key.
    pub session: Option<String>,
    /// Whether the request may queue for capacity. A queued stream is accepted with an empty body
    /// and receives empty keepalive frames until the reply.
    pub allow_queueing: bool,
    /// Set for failover and migration, which take precedence over new requests.
    pub is_resumed: bool,
    /// The tenant's fair-share weight, 1 to 1,000; 0 is treated as 1.
    pub weight: u32,
    /// Restrictions on worker selection.
    pub constraints: RoutingConstraints,
    /// The worker that the request is migrating from. It is excluded, but not counted as having
    /// failed.
    pub migrate_from: Option<WorkerId>,
    /// See [`crate::generate::BatchPart::best_effort`].
    pub best_effort: bool,
}

/// Error `param` marking an overload rejection that applies only to the request's tenant.
pub const TENANT_PARAM: &str = "tenant";

/// Error `param` marking a failure that a decode worker relays from its prefill worker.
pub const PREFILL_WORKER_PARAM: &str = "prefill_worker";

/// Error `param` marking a rejection because no worker satisfies the routing constraints.
pub const CONSTRAINTS_PARAM: &str = "routing_constraints";

/// Progress that a client reports on its route stream, in variant order. Any message may be
/// omitted.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub enum RequestProgress {
    /// The worker admitted the request. The value is its count of admitted requests, including this
    /// one.
    Admitted(u64),
    /// The first token arrived.
    Prefilled,
    /// The request completed successfully.
    Completed(RequestOutcome),
    /// A worker-side error occurred before the first token.
    Failed,
}

/// The routing decision. Capacity on the worker stays reserved until the route stream closes.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct RouteReply {
    /// Selected worker.
    pub worker: WorkerId,
    /// Expected incarnation (restart identifier) of the worker's node.
    pub incarnation: Incarnation,
    /// Prefix blocks expected in the worker's cache.
    pub hit_blocks: u32,
    /// Remote source of prefix blocks, if any.
    pub source: Option<KvSource>,
    /// The decision record, if requested.
    pub record: Option<DecisionRecord>,
}
