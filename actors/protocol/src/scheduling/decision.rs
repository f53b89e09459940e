//! The record of a routing decision: candidate scores, the selected worker and the request's
//! measured outcome.

use std::time::Duration;

use serde::{Deserialize, Serialize};
use starling_ids::{Incarnation, RequestId, WorkerId};

use crate::cache_miss::CacheMiss;
use crate::disagg::KvSource;
use crate::health::Ejection;
use crate::load::TierRates;
use crate::request_kind::RequestKind;
use crate::session::{SessionRecord, TurnEnding};

/// Maximum number of candidates in a record, including the selected one.
pub const MAX_RECORDED_CANDIDATES: usize = 8;

/// A candidate worker's load and cost at decision time.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct CandidateScore {
    /// Candidate worker.
    pub worker: WorkerId,
    /// Incarnation (restart identifier) of the worker's node.
    pub incarnation: Incarnation,
    /// Prefix blocks expected in the worker's cache.
    pub hit_blocks: u32,
    /// Sequences in flight on the worker.
    pub in_flight: u32,
    /// Prompt tokens awaiting prefill on the worker.
    pub queued_tokens: u64,
    /// Total cost in the policy's unit (milliseconds for the default `starling` policy).
    pub cost: f64,
    /// Breakdown of `cost` by named term.
    pub terms: Vec<(String, f64)>,
    /// Predicted time to first token, recorded regardless of the policy.
    pub ttft_ms: f64,
    /// Prefix hits in the worker's offload tiers, if any.
    pub offloaded: Option<OffloadEstimate>,
}

/// A candidate's prefix hits in its offload tiers and the rates used to estimate their cost.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub struct OffloadEstimate {
    /// Blocks in host memory that extend the prefix cached on the device.
    pub host_blocks: u32,
    /// Blocks on disk that extend the prefix further.
    pub disk_blocks: u32,
    /// How many of the host and disk blocks the worker is expected to load back onto the device.
    pub loaded: u32,
    /// Tier read times reported by the worker.
    pub rates: TierRates,
}

/// The result of a routed request, as measured by the router's client (usually a gateway).
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub struct RequestOutcome {
    /// Prompt tokens taken from the cache.
    pub cached_tokens: u32,
    /// Output tokens across all choices.
    pub output_tokens: u32,
    /// Time from submission to the first token.
    pub ttft_ms: f64,
    /// Time from submission to completion.
    pub total_ms: f64,
    /// Number of failovers after losing a worker.
    pub resumed: u32,
    /// Whether the output ended before the engine finished: the client disconnected, or a stop
    /// string matched.
    pub is_stopped_early: bool,
    /// How the response ended, as a turn of a session.
    pub ending: TurnEnding,
    /// Prompt tokens as the engine counted them; 0 if unknown.
    pub prompt_tokens: u32,
}

impl RequestOutcome {
    /// Returns the status of the attempt that had this outcome.
    pub fn status(&self) -> AttemptStatus {
        if self.is_stopped_early {
            AttemptStatus::Stopped
        } else {
            AttemptStatus::Completed
        }
    }
}

/// What became of a request on the worker that was selected for it.
#[derive(
    Debug,
    Clone,
    Copy,
    Default,
    PartialEq,
    Eq,
    Serialize,
    Deserialize,
    strum::Display,
    strum::EnumString,
)]
#[serde(rename_all = "lowercase")]
#[strum(serialize_all = "lowercase")]
pub enum AttemptStatus {
    /// The request is still on the worker.
    #[default]
    Running,
    /// The engine finished the request.
    Completed,
    /// The client disconnected, a stop string matched, or the request migrated.
    Stopped,
    /// The request failed. Another worker may have continued it.
    Failed,
    /// The request made room for another one and returned to the queue.
    Preempted,
}

/// Explains one routing decision. Field names are part of the public JSON output.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct DecisionRecord {
    /// ID of the routed request.
    pub request: RequestId,
    /// Name of the routing policy.
    pub policy: String,
    /// Decision time, relative to the start of the router node.
    pub at: Duration,
    /// Number of workers serving the model.
    pub workers: u32,
    /// Tokens in the prompt.
    pub prompt_tokens: u32,
    /// The cheapest candidates, cheapest first.
    pub candidates: Vec<CandidateScore>,
    /// Index of the selected worker in `candidates`.
    pub chosen: usize,
    /// Number of candidates treated as tied for the lowest cost.
    pub num_ties: usize,
    /// `None` while the request runs, or if it was rejected or failed.
    pub outcome: Option<RequestOutcome>,
    /// Workers that were ejected or recovering.
    pub ejections: Vec<(WorkerId, Ejection)>,
    /// Time spent in the router queue, including the session's wait for KV memory.
    pub waited_ms: f64,
    /// Set if prefix KV blocks come from another worker: the worker that decodes, and the source of
    /// those blocks.
    pub source: Option<(WorkerId, KvSource)>,
    /// Set if the router asked to migrate the request to even out load: `(best target, step time on
    /// the current worker, step time on the target)`, in milliseconds.
    pub migration: Option<(WorkerId, f64, f64)>,
    /// The reason of the longest of `waits`; empty if there is none.
    pub queue_reason: String,
    /// The parts of the prompt that were not reused from a cache, in prompt order.
    pub cache_misses: Vec<CacheMiss>,
    /// The request's tenant; empty if anonymous.
    pub tenant: String,
    /// What became of the request on the selected worker.
    pub status: AttemptStatus,
    /// The request's session; `None` if the prompt is too short to be tracked.
    pub session: Option<SessionRecord>,
    /// The wait budget spent before the router: on a cold start, tokenization and earlier attempts.
    pub gateway_ms: f64,
    /// The parts of `waited_ms`, in the order in which they began.
    pub waits: Vec<Wait>,
    /// The mechanisms that would have acted on the request, but only observe.
    pub observed: Vec<String>,
    /// What limits the capabilities of the request.
    pub kind: RequestKind,
}

/// The time that a request waited for one reason.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Wait {
    /// What the request waited for, such as `a batch slot`.
    pub reason: String,
    /// The duration in milliseconds.
    pub ms: f64,
}

impl Wait {
    /// Returns the wait as `(place, reason, milliseconds)`.
    pub fn at(&self, place: &'static str) -> (&'static str, &str, f64) {
        (place, &self.reason, self.ms)
    }
}

impl DecisionRecord {
    /// Keeps at most `max_candidates` candidates, always including the selected one.
    #[must_use]
    pub fn truncate_candidates(mut self, max_candidates: usize) -> Self {
        if self.candidates.len() > max_candidates.max(1) && self.chosen < self.candidates.len() {
            let chosen = self.candidates.remove(self.chosen);
            self.candidates.truncate(max_candidates.max(1) - 1);
            self.chosen = self.chosen.min(self.candidates.len());
            self.candidates.insert(self.chosen, chosen);
        }
        self
    }
}
