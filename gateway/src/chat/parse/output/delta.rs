//! Incremental output of one choice: text, reasoning, tool calls, logprobs and finish reason.

use serde::de::IgnoredAny;
use starling_ids::TokenId;
use starling_protocol::pass_through::{TextLogprob, ToolCallChunk};
use starling_protocol::sampling::SampledToken;

use crate::chat::parse::RolloutDetails;

/// The `finish_reason` reported to the client.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::IntoStaticStr)]
#[strum(serialize_all = "snake_case")]
pub enum ChoiceFinishReason {
    /// An EOS token, stop token or stop string.
    Stop,
    /// `max_tokens` or the context length was reached.
    Length,
    /// Like [`Self::Stop`], with at least one tool call.
    ToolCalls,
}

/// An output token's logprobs and text offset.
#[derive(Debug, Clone, PartialEq)]
pub struct LogprobEntry {
    /// The token with its log-probabilities.
    pub token: SampledToken,
    /// Offset of the token in the output, in characters.
    pub char_offset: usize,
    /// For pass-through output, the tokens that the IDs in `token` index. Otherwise empty.
    pub engine_tokens: Vec<TextLogprob>,
}

/// The prompt in the forms that the client requested. The others are empty.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct PromptDetails {
    /// For `return_token_ids`.
    pub token_ids: Vec<TokenId>,
    /// For `return_prompt_text`.
    pub text: String,
    /// For `prompt_logprobs`.
    pub logprobs: Vec<SampledToken>,
}

/// An incremental update to a choice.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct ChoiceDelta {
    /// New text, possibly none.
    pub text: String,
    /// New reasoning, which precedes `text`.
    pub reasoning: String,
    /// Tool call updates in output order.
    pub tool_calls: Vec<ToolCallChunk>,
    /// Whether a call has ended with invalid arguments, although no limit or stop string cut it.
    pub has_malformed_call: bool,
    /// Logprobs of the emitted tokens, if requested.
    pub logprobs: Vec<LogprobEntry>,
    /// Set in the last delta of the choice.
    pub finish_reason: Option<ChoiceFinishReason>,
    /// The stop string that ended the choice, if any. Set together with `finish_reason`.
    pub stop_reason: Option<String>,
    /// Generated token IDs, including the stop token, if requested.
    pub token_ids: Vec<TokenId>,
    /// Set in the first delta of the choice, if requested.
    pub prompt: Option<Box<PromptDetails>>,
    /// Set together with `finish_reason`, if requested.
    pub rollout: Option<Box<RolloutDetails>>,
    /// Whether the delta replaces the choice's earlier output. Never set in a streamed response.
    pub is_restart: bool,
}

impl ChoiceDelta {
    /// Resets the delta, keeping its allocations.
    pub fn clear(&mut self) {
        self.text.clear();
        self.reasoning.clear();
        self.tool_calls.clear();
        self.has_malformed_call = false;
        self.logprobs.clear();
        self.finish_reason = None;
        self.stop_reason = None;
        self.token_ids.clear();
        self.prompt = None;
        self.rollout = None;
        self.is_restart = false;
    }

    /// Whether there is nothing to send to the client.
    pub fn is_empty(&self) -> bool {
        let no_content =
            self.text.is_empty() && self.reasoning.is_empty() && self.tool_calls.is_empty();
        let no_details =
            self.logprobs.is_empty() && self.token_ids.is_empty() && self.prompt.is_none();
        let no_event = self.finish_reason.is_none() && !self.is_restart && !self.has_malformed_call;
        no_content && no_details && no_event
    }
}

/// Whether the arguments of a call are a JSON object. Those of a cut or malformed call are not.
pub(crate) fn are_arguments_whole(arguments: &str) -> bool {
    arguments.trim_start().starts_with('{') && serde_json::from_str::<IgnoredAny>(arguments).is_ok()
}
