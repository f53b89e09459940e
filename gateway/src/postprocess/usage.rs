//! Token usage accounting.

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
}

impl Usage {
    /// Prompt plus completion tokens.
    pub fn total_tokens(&self) -> u64 {
        self.prompt_tokens + self.completion_tokens
    }
}
