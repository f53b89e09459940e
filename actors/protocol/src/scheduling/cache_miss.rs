//! Reasons why parts of a prompt were not served from the prefix cache.

use serde::{Deserialize, Serialize};
use starling_ids::WorkerId;
use strum::IntoStaticStr;

/// Why prompt tokens had to be computed. The names are part of the public JSON output.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize, IntoStaticStr)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "snake_case")]
pub enum CacheMissReason {
    /// No recent prompt starts with the same block.
    FirstSeen,
    /// The prompt differs from, or extends, every recent prompt from this point on.
    Diverged,
    /// The blocks were computed earlier, but no worker has them now.
    Evicted,
    /// Another worker has the blocks, but was saturated or scored worse than the selected one.
    WorkerBusy,
    /// Another worker has the blocks, but its health, its role or the request's routing constraints
    /// ruled it out.
    WorkerIneligible,
    /// The selected worker has the blocks in an offload tier, but recomputes them.
    Offloaded,
}

/// A block-aligned range of prompt tokens that had to be computed.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct CacheMiss {
    /// Why the range was not reused.
    pub reason: CacheMissReason,
    /// Zero-based position of the first token.
    pub start_token: u32,
    /// Position after the last token.
    pub end_token: u32,
    /// The worker that has the blocks, if any.
    pub worker: Option<WorkerId>,
}

impl CacheMiss {
    /// Returns the `predicted` misses without the first `cached_tokens` of the prompt.
    pub fn beyond(predicted: &[Self], cached_tokens: u32) -> Vec<Self> {
        let misses = predicted.iter();
        misses
            .filter(|miss| miss.end_token > cached_tokens)
            .map(|miss| Self {
                start_token: miss.start_token.max(cached_tokens),
                ..miss.clone()
            })
            .collect()
    }

    /// Returns the length of the range.
    pub fn num_tokens(&self) -> u32 {
        self.end_token.saturating_sub(self.start_token)
    }
}
