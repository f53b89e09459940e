//! The record of a routing decision: candidate scores, the selected worker and the request's measured outcome.

use crate::disagg::KvSource;
use crate::load::TierRates;
use serde::Deserialize;
use serde::Serialize;
use starling_ids::Incarnation;
use starling_ids::RequestId;
use starling_ids::WorkerId;
use std::time::Duration;

/// Candidates written down per decision, the chosen one always among them.
pub const CANDIDATES_MAX: usize = 8;

/// One candidate as it was judged.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Judged {
    /// Who.
    pub worker: WorkerId,
    /// In which life.
    pub incarnation: Incarnation,
    /// Prefix blocks expected in its cache.
    pub hit_blocks: u32,
    /// Sequences in flight there.
    pub in_flight: u32,
    /// Prompt tokens queued there.
    pub queued_tokens: u64,
    /// Its cost, in the unit of the policy (milliseconds for `starling`).
    pub cost: f64,
    /// The cost by its terms.
    pub terms: Vec<(String, f64)>,
    /// Time to the first token there as it was predicted, milliseconds, whatever the policy looks at.
    #[serde(default)]
    pub ttft_ms: f64,
    /// What it has on its slower tiers; `None` when there is nothing of the prompt.
    #[serde(default)]
    pub lower: Option<Lower>,
}

/// What a candidate has of the prompt on its slower tiers, and what was assumed of them.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub struct Lower {
    /// Blocks in the host's memory that follow those on the device.
    pub host_blocks: u32,
    /// Blocks on disk that follow.
    pub disk_blocks: u32,
    /// Those of them that it is expected to load.
    pub loaded: u32,
    /// Their speed by its own report.
    pub rates: TierRates,
}

/// What came of a decision, as the client of the worker saw it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub struct Outcome {
    /// Prompt tokens taken from the cache.
    pub cached_tokens: u32,
    /// Tokens in the answer, all choices together.
    pub answer_tokens: u32,
    /// From the question to its first token, milliseconds.
    pub ttft_ms: f64,
    /// From the question to its end, milliseconds.
    pub total_ms: f64,
    /// How often it had to go on elsewhere.
    pub resumed: u32,
}

/// One decision.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct Receipt {
    /// For which request.
    pub request: RequestId,
    /// By which policy.
    pub policy: String,
    /// When, since the shard's node began to decide.
    pub at: Duration,
    /// Workers of the model.
    pub workers: u32,
    /// Tokens in the prompt.
    pub prompt_tokens: u32,
    /// The cheapest candidates, cheapest first.
    pub candidates: Vec<Judged>,
    /// Index of the chosen one in `candidates`.
    pub chosen: usize,
    /// How many were as good as the cheapest.
    pub near_equals: usize,
    /// What came of it; `None` while it runs, or when it was refused or lost.
    pub outcome: Option<Outcome>,
    /// Workers passed over because they keep failing, each with `open` or `half-open`.
    #[serde(default)]
    pub cut_off: Vec<(WorkerId, String)>,
    /// How long the request waited for a worker with room, milliseconds.
    #[serde(default)]
    pub waited_ms: f64,
    /// Who answers and where its first blocks come from, when that is another worker.
    #[serde(default)]
    pub source: Option<(WorkerId, KvSource)>,
    /// Milliseconds that another candidate would have been faster, by what was known afterwards. `None` unless the decision
    /// was one of those that are looked into.
    #[serde(default)]
    pub regret_ms: Option<f64>,
    /// It was asked to go on elsewhere: where that would be best, and how long a step took here and would take there, milliseconds.
    #[serde(default)]
    pub shifted: Option<(WorkerId, f64, f64)>,
    /// What it waited for, in a few words; empty when it did not wait.
    #[serde(default)]
    pub waited_for: String,
}

impl Receipt {
    /// With so many candidates at most, the chosen one among them.
    #[must_use]
    pub fn brief(mut self, candidates: usize) -> Self {
        if self.candidates.len() > candidates.max(1) && self.chosen < self.candidates.len() {
            let chosen = self.candidates.remove(self.chosen);
            self.candidates.truncate(candidates.max(1) - 1);
            self.chosen = self.chosen.min(self.candidates.len());
            self.candidates.insert(self.chosen, chosen);
        }
        self
    }
}
