//! Messages on the stream between a client and a router shard.
//!
//! The client sends a [`RouteRequest`], receives a [`RouteReply`] and reports progress with
//! [`RequestProgress`] messages. The open stream reserves capacity on the selected worker; closing
//! it releases the reservation.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use starling_ids::{BlockHash, Incarnation, RequestId, WorkerId};

use crate::attempt_log::RouteSummary;
use crate::constraints::RoutingConstraints;
use crate::decision::{DecisionRecord, RequestOutcome};
use crate::disagg::KvSource;
use crate::health::{Fingerprint, RequestShape};
use crate::model::VersionedModel;
use crate::request_kind::RequestKind;

/// The priority of a batch's lines, which get only the capacity that other requests leave. No client
/// can choose it.
pub const BATCH_PRIORITY: i32 = 102;
/// The priority of the lines of a batch that is behind schedule. They precede other lines, and count
/// as demand for the planner.
pub const LATE_BATCH_PRIORITY: i32 = 101;

/// Returns whether requests of this priority are the lines of a batch.
pub const fn is_batch_priority(priority: i32) -> bool {
    priority >= LATE_BATCH_PRIORITY
}

/// A request to select and reserve a worker.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RouteRequest {
    /// Request ID for the decision record.
    pub request: RequestId,
    /// The model version whose workers are candidates.
    pub model: VersionedModel,
    /// Hashes of the prompt's full blocks, in order.
    #[serde(with = "crate::packed")]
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
    /// and receives keepalive frames until the reply.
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
    /// Identifies the request and its retries, should it crash engines.
    pub fingerprint: Fingerprint,
    /// The workers on which earlier attempts failed, which are at fault if this attempt succeeds.
    pub blamed: Vec<BlamedWorker>,
    /// How long the client will wait.
    pub timeouts: ClientTimeouts,
    /// Whether the request can be stopped, and resumed or restarted with the same output distribution.
    /// `kind` decides whether that ends at the first token.
    pub is_preemptible: bool,
    /// Whether the request is returning to the queue after preemption.
    pub is_preempted: bool,
    /// What limits the capabilities of the request.
    pub kind: RequestKind,
    /// Identifies the requests that differ only in their prompts, should they crash engines.
    pub shape: RequestShape,
    /// Whether a shard that has since failed or given up the model held the request for KV memory.
    pub was_held: bool,
}

impl RouteRequest {
    /// Describes the first attempt of an unconstrained request for one token, with an empty prompt.
    pub fn new(request: RequestId, model: VersionedModel) -> Self {
        Self {
            request,
            model,
            hashes: Vec::new(),
            prompt_tokens: 0,
            max_output_tokens: 1,
            exclude: Vec::new(),
            failed: Vec::new(),
            choices: 1,
            session: None,
            allow_queueing: true,
            is_resumed: false,
            weight: 1,
            constraints: RoutingConstraints::default(),
            migrate_from: None,
            best_effort: false,
            fingerprint: Fingerprint::default(),
            blamed: Vec::new(),
            timeouts: ClientTimeouts::default(),
            is_preemptible: false,
            is_preempted: false,
            kind: RequestKind::default(),
            shape: RequestShape::default(),
            was_held: false,
        }
    }
}

/// A worker on which an attempt failed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BlamedWorker {
    /// The worker.
    pub worker: WorkerId,
    /// Whether the attempt had produced output. A later attempt must then complete to show that the
    /// request is valid; otherwise its first token does.
    pub had_output: bool,
}

/// How long a client waits, counted from the arrival of its request at the gateway. Routers use
/// this to avoid starting work in vain, but never cancel a running request for it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClientTimeouts {
    /// The client's limit on the time to the first token.
    pub first_token: Option<Duration>,
    /// The client's limit on the time to the last token.
    pub total: Option<Duration>,
    /// When the tenant's other clients have been disconnecting.
    pub learned: Option<TimeoutRange>,
    /// The time since the request arrived.
    pub elapsed: Duration,
    /// The gateway's own limit on the time without output.
    pub idle: Option<Duration>,
}

/// The request ages between which clients disconnect.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct TimeoutRange {
    /// Few clients leave earlier.
    pub min: Duration,
    /// Few clients leave later.
    pub max: Duration,
}

/// Error `param` marking the rejection of a quarantined request.
pub const QUARANTINE_PARAM: &str = "quarantine";

/// Error `param` marking the failure of a request that the engine never began to run.
pub const NOT_STARTED_PARAM: &str = "not_started";

/// Error `param` marking a request that was ended or refused because of a pause, or a change of
/// weights or adapter.
pub const INTERRUPTED_PARAM: &str = "interrupted";

/// Error `param` marking output that the engine could not parse, or could not reproduce on resuming.
pub const DIVERGED_PARAM: &str = "diverged";

/// Error `param` marking an invalid request according to the engine, rather than to the worker.
pub const ENGINE_PARAM: &str = "engine";

/// Error `param` marking an overload rejection that applies only to the request's tenant.
pub const TENANT_PARAM: &str = "tenant";

/// Error `param` marking a failure that a decode worker relays from its prefill worker.
pub const PREFILL_WORKER_PARAM: &str = "prefill_worker";

/// Error `param` marking a rejection because no worker satisfies the routing constraints.
pub const CONSTRAINTS_PARAM: &str = "routing_constraints";

/// The tokens after which an attempt is [`RequestProgress::Decoding`].
pub const DECODING_TOKENS: u32 = 8;
/// The time from an attempt's first token to the one that makes it [`RequestProgress::Sustained`].
pub const SUSTAINED_OUTPUT_TIME: Duration = Duration::from_secs(3);

/// Progress that a client reports on its route stream. Any message may be omitted.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub enum RequestProgress {
    /// The worker admitted the request. The value is its count of admitted requests, including this
    /// one.
    Admitted(u64),
    /// The first token arrived.
    Prefilled,
    /// The request completed successfully.
    Completed(RequestOutcome),
    /// The request failed on the worker.
    Failed(AttemptFailure),
    /// The attempt has produced [`DECODING_TOKENS`], so it is past the steps at which most crashes
    /// happen.
    Decoding,
    /// The attempt has also produced output for [`SUSTAINED_OUTPUT_TIME`]. The client measures this,
    /// because on an overloaded machine the news of a crash alone can take as long.
    Sustained,
}

/// How an attempt failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct AttemptFailure {
    /// The step at which the attempt failed.
    pub kind: FailureKind,
    /// Whether the client tries another worker, with a result that shows whether the request was at
    /// fault.
    pub is_retryable: bool,
}

/// The step at which an attempt failed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum FailureKind {
    /// The engine called the request invalid.
    Invalid,
    /// The worker or engine reported an error that involved no crash.
    Error,
    /// The engine was running the request and may have died.
    EngineLost,
    /// The engine of the request's prefill worker may have died.
    PrefillLost,
    /// The engine claimed to be overloaded.
    Busy,
}

impl FailureKind {
    /// Returns whether the request may have crashed an engine.
    pub fn is_loss(self) -> bool {
        matches!(self, Self::EngineLost | Self::PrefillLost)
    }
}

/// Tells a queued request's client to have the blocks of its prompt loaded into a worker's KV pool.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct PrefetchPlan {
    /// The worker that loads the blocks.
    pub target: WorkerId,
    /// The worker that has them. If that is `target`, they are on its disk.
    pub source: WorkerId,
    /// Incarnation of the source's node.
    pub source_incarnation: Incarnation,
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
    /// What the request's record keeps of the decision.
    #[serde(default)]
    pub summary: RouteSummary,
}
