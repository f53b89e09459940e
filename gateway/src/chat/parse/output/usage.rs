//! Token counts and timing of a request.

use std::time::Duration;

/// Token counts of one HTTP request, summed over its prompts and choices.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct Usage {
    /// Input tokens. Each prompt is counted once, regardless of `n`.
    pub prompt_tokens: u64,
    /// Prompt tokens served from the prefix cache.
    pub cached_tokens: u64,
    /// Output tokens, including stop tokens.
    pub completion_tokens: u64,
    /// The completion tokens spent on reasoning.
    pub reasoning_tokens: u64,
    /// Set with `--per-request-metrics`, for a request with one choice.
    pub timing: Option<RequestTiming>,
}

/// Milestones of a request, measured from its arrival at the gateway.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct RequestTiming {
    /// A worker accepted the request.
    pub accepted: Duration,
    /// The first output arrived.
    pub first_token: Option<Duration>,
    /// The first text outside reasoning and tool calls was streamed.
    pub first_content: Option<Duration>,
    /// The latest output arrived.
    pub last_token: Duration,
}

impl RequestTiming {
    /// Records output that arrived after `elapsed`.
    pub fn record_output(&mut self, elapsed: Duration, has_content: bool) {
        self.first_token.get_or_insert(elapsed);
        self.first_content = self.first_content.or(has_content.then_some(elapsed));
        self.last_token = elapsed;
    }
}

impl Usage {
    /// Prompt plus completion tokens.
    pub fn total_tokens(&self) -> u64 {
        self.prompt_tokens + self.completion_tokens
    }
}
