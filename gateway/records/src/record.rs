//! What is kept of one request.
//!
//! The file stores the fields by position, so a new one goes last and needs a serde default. Field
//! names are part of the public JSON output.

use std::borrow::Cow;

use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use starling_ids::{ModelId, RequestId};
use starling_protocol::attempt_log::AttemptRecord;
use starling_protocol::decision::{AttemptStatus, Wait};

/// One HTTP request. It holds no prompt, output or API key.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct RequestRecord {
    /// The ID in logs and spans.
    pub request: RequestId,
    /// The `x-request-id` that the client or a proxy sent, unless it became `request`.
    pub client_request_id: Option<String>,
    /// The ID in the response's body, unless that is `request` with a prefix.
    pub response_id: Option<String>,
    /// The trace that the request belongs to.
    pub trace_id: Option<String>,
    /// When the request's headers had arrived.
    pub arrived_at: Timestamp,
    /// The HTTP method.
    pub method: Cow<'static, str>,
    /// The route template; `None` if no route matched. The path itself may contain anything.
    pub route: Option<String>,
    /// Whether the route runs a model, unlike those that list models or count tokens.
    pub is_inference: bool,
    /// The connection's IP address; `None` for a call from a member of the cluster.
    pub client: Option<String>,
    /// The addresses in `x-forwarded-for`, which a client can forge.
    pub forwarded_for: Option<String>,
    /// Empty if the key has no tenant, or if there is no valid key.
    pub tenant: String,
    /// The name of the API key; empty if it has none.
    pub key: String,
    /// The served model that the request's `model` selected.
    pub model: Option<ModelId>,
    /// `Stopped` means that the client disconnected.
    pub status: AttemptStatus,
    /// `None` until the response's headers are sent. A stream can fail after status 200.
    pub http_status: Option<u16>,
    /// Set if the request failed or was refused.
    pub error: Option<Failure>,
    /// The token counts of the response's `usage`, even if the client did not request them.
    pub tokens: TokenCounts,
    /// The time to the first token.
    pub ttft_ms: Option<f64>,
    /// The time to the end of the response or, for a running request, until now.
    pub duration_ms: f64,
    /// The waits at the gateway before the first attempt.
    pub waits: Vec<Wait>,
    /// In the order in which they began. A request has at least one for each of its prompts.
    pub attempts: Vec<AttemptRecord>,
    /// The attempts beyond those in `attempts`.
    pub omitted_attempts: u32,
}

/// Why a request failed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Failure {
    /// The `code` of the error that the client got.
    pub code: Cow<'static, str>,
    /// The error's message, without any part that may quote a prompt.
    pub reason: String,
}

/// A request's tokens. `None` means unknown.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct TokenCounts {
    /// The tokens of all prompts.
    pub prompt: Option<u64>,
    /// The prompt tokens that came from a cache.
    pub cached: Option<u64>,
    /// The tokens of all choices.
    pub output: Option<u64>,
}

impl RequestRecord {
    /// Returns the last attempt that was sent to a worker.
    pub fn last_sent(&self) -> Option<&AttemptRecord> {
        let mut attempts = self.attempts.iter();
        attempts.rfind(|attempt| attempt.worker.is_some())
    }

    /// Returns every wait as `(place, reason, milliseconds)`, in order.
    pub fn all_waits(&self) -> impl Iterator<Item = (&'static str, &str, f64)> {
        let early = self.waits.iter().map(|wait| wait.at("gateway"));
        early.chain(self.attempts.iter().flat_map(AttemptRecord::all_waits))
    }

    /// Returns how long the client waited for output. Without any, that is the whole request.
    pub fn silence_ms(&self) -> f64 {
        self.ttft_ms.unwrap_or(self.duration_ms)
    }
}
