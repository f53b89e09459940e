//! A generation request as submitted to the client.

use starling_protocol::generate::BatchPart;
use std::time::Duration;
use starling_ids::RequestId;
use starling_ids::baggage::Baggage;
use starling_protocol::constraints::Wishes;
use starling_protocol::decision_trace::Slip;
use starling_protocol::generate::GenerateSpec;

/// One prompt to complete.
#[derive(Debug, Clone)]
pub struct Call {
    /// The client request; several prompts of one request share it.
    pub request: RequestId,
    /// What is asked for.
    pub spec: GenerateSpec,
    /// This call's position and scheduling class within its batch.
    pub part: BatchPart,
    /// Time left until the total timeout, or [`starling_protocol::generate::NO_DEADLINE`].
    pub time_left: Duration,
    /// W3C `traceparent`, when the client sent one.
    pub trace_parent: Option<String>,
    /// What the client wants everybody below to know.
    pub baggage: Baggage,
    /// Whose request.
    pub tenant: String,
    /// Lower runs first.
    pub priority: i32,
    /// Its tenant's part beside other tenants, 1 to 1,000; 0 is read as 1.
    pub weight: u32,
    /// Tokens per minute that its tenant may spend in the whole cluster; 0 without a bound.
    pub budget: u64,
    /// What keeps requests together on one worker, for policies that look at it.
    pub session: Option<String>,
    /// What the client asks of the choice of worker itself.
    pub wishes: Wishes,
    /// Where the decisions are written down, for one who wants to know them.
    pub slip: Option<Slip>,
}
