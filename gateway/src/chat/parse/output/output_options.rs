//! Optional parts of a response.

use starling_protocol::routed_experts::RoutedExpertsParams;

/// What a response contains besides the generated text.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct OutputOptions {
    /// Prepend the prompt, or a final assistant message, to each choice.
    pub echo: bool,
    /// Number of top logprobs per token of the echoed prompt.
    pub echo_logprobs: Option<u8>,
    /// Number of top logprobs per token in `prompt_logprobs`.
    pub prompt_logprobs: Option<u8>,
    /// Discard the output, for `max_tokens: 0`. Engines always generate at least one token.
    pub prompt_only: bool,
    /// Return the token IDs of the prompt and the output.
    pub token_ids: bool,
    /// Return the rendered prompt.
    pub prompt_text: bool,
    /// Name the tokens in logprobs `token_id:N`.
    pub tokens_as_ids: bool,
    /// Keep the stop string or stop token in the text.
    pub include_stop: bool,
    /// Omit the reasoning.
    pub hide_reasoning: bool,
    /// Report usage in every chunk.
    pub continuous_usage: bool,
    /// Name the weights that sampled each span of the output.
    pub weight_versions: bool,
    /// Return the routed experts.
    pub routed_experts: Option<RoutedExpertsParams>,
}

impl OutputOptions {
    /// Returns the number of top logprobs that the engine must report per prompt token.
    pub fn engine_prompt_logprobs(&self) -> Option<u8> {
        // One alternative shows whether the prompt token has rank 1.
        let ranked = self.prompt_logprobs.map(|count| count.max(1));
        ranked.max(self.echo_logprobs)
    }

    /// Whether the response includes the prompt in any form.
    pub fn returns_prompt(&self) -> bool {
        self.echo || self.token_ids || self.prompt_text || self.prompt_logprobs.is_some()
    }
}
