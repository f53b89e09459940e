//! Decodes a worker's frames, which each carry new tokens of one choice, into text deltas and
//! aggregates them.
//!
//! Streaming responses serialize the deltas; non-streaming responses aggregate the same deltas.

use std::sync::Arc;

use starling_ids::TokenId;
use starling_protocol::generate::GenerateFrame;
use starling_protocol::sampling::FinishReason;
use thiserror::Error;

use super::output::rollout::{RolloutCollector, RolloutDetails};
use super::{
    ChoiceDecoder, ChoiceDelta, ChoiceFinishReason, LogprobEntry, PostprocessConfig, PromptDetails,
    PromptOutput,
};

/// A worker frame that fails the request.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum FrameError {
    /// The choice index is out of range.
    #[error("the worker sent an unexpected choice index {0}")]
    UnknownChoice(u32),
    /// The engine reported an error.
    #[error("the engine failed on this request")]
    EngineFailed,
    /// The worker canceled the request on its own.
    #[error("the worker cancelled this request")]
    Cancelled,
    /// The first token came without the requested prompt logprobs.
    #[error("the engine did not return prompt logprobs")]
    MissingPromptLogprobs,
    /// The choice ended without the required routed experts.
    #[error("the engine did not return routed experts")]
    MissingRoutedExperts,
    /// A tool call exceeds its parser's nesting limit, or a streamed one has invalid arguments.
    /// opencode retries on the last words of the message.
    #[error("the model generated a tool call that cannot be parsed; retry your request")]
    MalformedToolCall,
    /// The engine that resumed a request parses its earlier output differently.
    #[error(
        "the worker was lost, and the next one parses the output differently; retry the request"
    )]
    ReplayDiffers,
}

/// Decoding state of all choices of one prompt.
#[derive(Debug)]
pub struct FrameDecoder {
    choices: Vec<ChoiceDecoder>,
    /// One per choice, or none if the response has no [`RolloutDetails`].
    rollouts: Vec<RolloutCollector>,
    cached_tokens: Option<u32>,
    config: Arc<PostprocessConfig>,
    prompt: Option<PromptOutput>,
    /// Length of the echoed prompt in characters.
    echo_chars: usize,
}

impl FrameDecoder {
    /// Creates an independent decoder for each choice.
    pub fn new(config: &Arc<PostprocessConfig>, choices: u32) -> Self {
        let new_decoder = |_| ChoiceDecoder::new(config.clone());
        let is_rollout = config.output.weight_versions || config.output.routed_experts.is_some();
        let num_rollouts = if is_rollout { choices as usize } else { 0 };
        Self {
            choices: (0..choices).map(new_decoder).collect(),
            rollouts: vec![RolloutCollector::default(); num_rollouts],
            cached_tokens: None,
            config: config.clone(),
            prompt: None,
            echo_chars: 0,
        }
    }

    /// Starts each choice with `prompt`.
    #[must_use]
    pub fn with_prompt(self, prompt: Option<PromptOutput>) -> Self {
        let echo_chars = prompt
            .as_ref()
            .map_or(0, |prompt| prompt.echo.chars().count());
        Self {
            prompt,
            echo_chars,
            ..self
        }
    }

    /// Decodes `frame` and appends the result to `out`, the delta of `frame.choice`.
    pub fn decode_frame(
        &mut self,
        frame: &GenerateFrame,
        out: &mut ChoiceDelta,
    ) -> Result<(), FrameError> {
        match frame.finish {
            Some(FinishReason::Error) => return Err(FrameError::EngineFailed),
            Some(FinishReason::Cancelled) => return Err(FrameError::Cancelled),
            Some(FinishReason::Stop | FinishReason::Length) | None => {}
        }

        let Some(choice) = self.choices.get_mut(frame.choice as usize) else {
            return Err(FrameError::UnknownChoice(frame.choice));
        };

        // Report only choice 0's prefix cache hits. With `n > 1`, the other choices reuse the
        // blocks that it computed, which would inflate the count.
        if frame.choice == 0 && frame.cached_tokens.is_some() {
            self.cached_tokens = frame.cached_tokens;
        }

        // A choice that has ended at a stop string keeps its output.
        if frame.discarded_tokens.is_some() && choice.finish_reason().is_none() {
            *choice = ChoiceDecoder::new(self.config.clone());
            out.is_restart = true;
        }
        if choice.finish_reason().is_some() {
            return Ok(());
        }

        let position = choice.num_tokens();
        if let Some(rollout) = self.rollouts.get_mut(frame.choice as usize) {
            rollout.record(frame, position);
        }
        if frame.tokens.is_empty() && frame.finish.is_none() {
            return Ok(());
        }

        let options = self.config.output;
        let is_first = position == 0;
        let num_entries = out.logprobs.len();
        if options.prompt_only {
            choice.push(&[], Some(FinishReason::Length), out);
        } else {
            choice.push(&frame.tokens, frame.finish, out);
        }
        if choice.has_failed() {
            return Err(FrameError::MalformedToolCall);
        }

        for entry in &mut out.logprobs[num_entries..] {
            entry.char_offset += self.echo_chars;
        }
        if options.hide_reasoning {
            out.reasoning.clear();
        }

        if is_first && let Some(prompt) = &self.prompt {
            if options.engine_prompt_logprobs().is_some() && frame.prompt_logprobs.is_empty() {
                return Err(FrameError::MissingPromptLogprobs);
            }
            prompt.prepend(&self.config, &frame.prompt_logprobs, out);
        }

        if choice.finish_reason().is_some() {
            out.rollout = self.finish_rollout(frame, position)?.map(Box::new);
        }
        Ok(())
    }

    /// Describes the choice that `frame` has finished. The frame follows `position` output tokens.
    fn finish_rollout(
        &mut self,
        frame: &GenerateFrame,
        position: u64,
    ) -> Result<Option<RolloutDetails>, FrameError> {
        let Some(rollout) = self.rollouts.get_mut(frame.choice as usize) else {
            return Ok(None);
        };

        // After a stop string, the engine has rows for tokens that the client does not get.
        let num_tokens = self.choices[frame.choice as usize].num_tokens();
        let is_whole = num_tokens == position + frame.tokens.len() as u64;
        let last_part = frame.routed_experts.as_deref().filter(|_| is_whole);
        let params = self.config.output.routed_experts;
        if last_part.is_none() && params.is_some_and(|params| params.is_required) {
            return Err(FrameError::MissingRoutedExperts);
        }

        Ok(Some(std::mem::take(rollout).finish(num_tokens, last_part)))
    }

    /// Whether one choice has a finish reason.
    pub fn is_finished(&self, choice: u32) -> bool {
        self.choices
            .get(choice as usize)
            .is_some_and(|choice| choice.finish_reason().is_some())
    }

    /// Prompt tokens that came from a cache.
    pub fn cached_tokens(&self) -> u64 {
        u64::from(self.cached_tokens.unwrap_or(0))
    }

    /// Output tokens over all choices.
    pub fn completion_tokens(&self) -> u64 {
        self.choices.iter().map(ChoiceDecoder::num_tokens).sum()
    }

    /// The completion tokens spent on reasoning.
    pub fn reasoning_tokens(&self) -> u64 {
        self.choices
            .iter()
            .map(ChoiceDecoder::reasoning_tokens)
            .sum()
    }
}

/// A complete tool call.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub struct ToolCall {
    /// The engine's ID for the call, if it parsed the call.
    pub id: Option<String>,
    /// The function name.
    pub name: String,
    /// The arguments as generated. May be truncated or invalid JSON.
    pub arguments: String,
}

/// The complete output of one choice.
#[derive(Debug, Default, Clone, PartialEq)]
pub struct ChoiceOutput {
    /// Content, excluding reasoning and tool calls.
    pub text: String,
    /// Reasoning that preceded the content.
    pub reasoning: String,
    /// Tool calls in output order.
    pub tool_calls: Vec<ToolCall>,
    /// One entry per token, if requested.
    pub logprobs: Vec<LogprobEntry>,
    /// `None` until the choice has finished.
    pub finish_reason: Option<ChoiceFinishReason>,
    /// The stop string that ended the choice, if any.
    pub stop_reason: Option<String>,
    /// Generated token IDs, including the stop token, if requested.
    pub token_ids: Vec<TokenId>,
    /// The prompt, if requested.
    pub prompt: Option<Box<PromptDetails>>,
    /// Set together with `finish_reason`, if requested.
    pub rollout: Option<Box<RolloutDetails>>,
}

/// The accumulated deltas of a response.
#[derive(Debug, Clone, PartialEq)]
pub struct AggregatedOutput {
    /// One output per choice, indexed by choice.
    pub outputs: Vec<ChoiceOutput>,
}

impl AggregatedOutput {
    /// Creates `choices` empty outputs.
    pub fn new(choices: usize) -> Self {
        Self {
            outputs: vec![ChoiceOutput::default(); choices],
        }
    }

    /// Appends `delta` to the output of `choice`.
    pub fn append(&mut self, choice: usize, delta: &mut ChoiceDelta) {
        let Some(output) = self.outputs.get_mut(choice) else {
            return;
        };
        if delta.is_restart {
            *output = ChoiceOutput::default();
        }

        output.text.push_str(&delta.text);
        output.reasoning.push_str(&delta.reasoning);
        for call_delta in delta.tool_calls.drain(..) {
            if let Some(name) = call_delta.name {
                output.tool_calls.push(ToolCall {
                    id: call_delta.id,
                    name,
                    arguments: String::new(),
                });
            }
            if let Some(call) = output.tool_calls.get_mut(call_delta.index as usize) {
                call.arguments.push_str(&call_delta.arguments);
            }
        }
        output.token_ids.append(&mut delta.token_ids);
        output.prompt = output.prompt.take().or(delta.prompt.take());
        output.rollout = output.rollout.take().or(delta.rollout.take());
        output.logprobs.append(&mut delta.logprobs);
        output.finish_reason = output.finish_reason.or(delta.finish_reason);
        output.stop_reason = output.stop_reason.take().or(delta.stop_reason.take());
    }
}

#[cfg(test)]
mod tests;
