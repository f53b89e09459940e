//! A generation request as a gateway submits it to the cluster.

use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use starling_ids::RequestId;
use starling_ids::baggage::Baggage;

use crate::attempt_log::AttemptLog;
use crate::constraints::RoutingConstraints;
use crate::decision_trace::DecisionTrace;
use crate::generate::{BatchPart, GenerateSpec};
use crate::origin::ResponseOrigin;
use crate::routing::ClientTimeouts;
use crate::session::SharedTurnEnding;

/// One prompt to complete.
#[derive(Debug, Clone)]
pub struct GenerateCall {
    /// ID of the API request. With several prompts or `n > 1`, all of its sub-requests share the
    /// ID.
    pub request: RequestId,
    /// Prompt and generation parameters.
    pub spec: GenerateSpec,
    /// This sub-request's position within the API request, and its scheduling class.
    pub part: BatchPart,
    /// Time left until the total timeout, or [`crate::generate::NO_DEADLINE`].
    pub time_left: Duration,
    /// How long the client will wait, which decides whether the request is worth queueing.
    pub timeouts: ClientTimeouts,
    /// W3C `traceparent`, when the client sent one.
    pub trace_parent: Option<String>,
    /// Key-value context propagated to routers and workers.
    pub baggage: Baggage,
    /// Tenant name for fair queueing and rate limiting.
    pub tenant: String,
    /// Scheduling priority; lower values run first.
    pub priority: i32,
    /// The tenant's fair-share weight, 1 to 1,000; 0 is treated as 1.
    pub weight: u32,
    /// The tenant's cluster-wide rate limit, if it has one.
    pub tokens_per_minute: Option<u64>,
    /// The client's name for the session.
    pub session: Option<String>,
    /// How the response ends, which the caller may set until it drops the stream or reads past the
    /// last frame.
    pub ending: SharedTurnEnding,
    /// The weights that answer. Until there is output, they may replace those that `spec` names.
    pub origin: ResponseOrigin,
    /// Restrictions on worker selection.
    pub constraints: RoutingConstraints,
    /// If set, collects the request's routing decisions.
    pub trace: Option<DecisionTrace>,
    /// Collects the attempts for the request's record.
    pub attempts: AttemptLog,
    /// Released once a worker has accepted the request.
    pub until_routed: UntilRouted,
}

/// Holds a value, such as a permit, while a request waits for a worker. Clones share the value, and
/// the default holds none.
#[derive(Clone, Default, derive_more::Debug)]
#[debug("UntilRouted")]
pub struct UntilRouted(Option<Arc<HeldValue>>);

type HeldValue = Mutex<Option<Box<dyn Send>>>;

impl UntilRouted {
    /// Holds `value` until [`Self::release`], or until the last clone is dropped.
    pub fn new(value: impl Send + 'static) -> Self {
        Self(Some(Arc::new(Mutex::new(Some(Box::new(value))))))
    }

    /// Drops the value.
    pub fn release(&self) {
        if let Some(value) = &self.0 {
            value.lock().take();
        }
    }

    /// Returns whether no value is held.
    pub fn is_released(&self) -> bool {
        self.0.as_ref().is_none_or(|value| value.lock().is_none())
    }
}
