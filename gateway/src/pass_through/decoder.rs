//! Converts output that the engine has already detokenized and parsed into deltas.

use starling_protocol::generate::{GenerateFrame, GenerateSpec};
use starling_protocol::pass_through::TextLogprobs;
use starling_protocol::sampling::{FinishReason, SampledToken, TokenLogprob};

use super::tool_calls::{DeclaredTools, ToolCallChecker};
use crate::postprocess::aggregator::FrameError;
use crate::postprocess::delta::{ChoiceDelta, ChoiceFinishReason, LogprobEntry, PromptDetails};
use crate::postprocess::usage::Usage;

#[derive(Debug, Clone, Default)]
struct ChoiceState {
    is_finished: bool,
    tool_calls: ToolCallChecker,
    /// Total length of the tokens that have logprobs, in characters.
    char_offset: usize,
}

/// Decoding state of all choices of one pass-through prompt.
#[derive(Debug)]
pub(crate) struct PassThroughDecoder {
    choices: Vec<ChoiceState>,
    tools: DeclaredTools,
    usage: Usage,
}

impl PassThroughDecoder {
    /// Creates a decoder. The prompt length is an estimate until the engine reports it.
    pub(crate) fn new(spec: &GenerateSpec) -> Self {
        let body = spec
            .pass_through
            .as_ref()
            .map(|request| request.body.clone());
        Self {
            choices: vec![ChoiceState::default(); spec.choices as usize],
            tools: DeclaredTools::new(body.unwrap_or_default()),
            usage: Usage {
                prompt_tokens: spec.num_prompt_tokens() as u64,
                ..Usage::default()
            },
        }
    }

    /// Moves the output of `frame` into the empty delta `out`.
    pub(crate) fn decode_frame(
        &mut self,
        frame: &mut GenerateFrame,
        out: &mut ChoiceDelta,
    ) -> Result<(), FrameError> {
        let Some(choice) = self.choices.get_mut(frame.choice as usize) else {
            return Err(FrameError::UnknownChoice(frame.choice));
        };

        if frame.discarded_tokens.is_some() {
            *choice = ChoiceState::default();
            out.is_restart = true;
        }

        let new_tokens = i64::from(frame.num_new_tokens());
        // The rate limiter ends a choice with a frame that has no output.
        let output = *frame.pass_through.take().unwrap_or_default();
        let usage = &mut self.usage;
        usage.prompt_tokens = output.prompt_tokens.map_or(usage.prompt_tokens, u64::from);
        usage.completion_tokens = usage.completion_tokens.saturating_add_signed(new_tokens);
        usage.reasoning_tokens += u64::from(output.reasoning_tokens);
        if let Some(cached) = frame.cached_tokens.filter(|_| frame.choice == 0) {
            usage.cached_tokens = cached.into();
        }

        choice.is_finished = frame.finish.is_some();

        out.text = output.text;
        out.reasoning = output.reasoning;
        out.token_ids = output.token_ids;
        out.stop_reason = output.stop_string;
        for chunk in output.tool_calls {
            choice.tool_calls.push(chunk, &self.tools, out);
        }

        for logprobs in output.logprobs {
            let num_chars = logprobs.sampled.token.chars().count();
            out.logprobs.push(build_entry(logprobs, choice.char_offset));
            choice.char_offset += num_chars;
        }

        if !output.prompt_token_ids.is_empty() || !output.prompt_text.is_empty() {
            out.prompt = Some(Box::new(PromptDetails {
                token_ids: output.prompt_token_ids,
                text: output.prompt_text,
                logprobs: Vec::new(),
            }));
        }

        out.finish_reason = match frame.finish {
            None => None,
            Some(FinishReason::Stop) => match choice.tool_calls.finish(out) {
                true => Some(ChoiceFinishReason::ToolCalls),
                false => Some(ChoiceFinishReason::Stop),
            },
            Some(FinishReason::Length) => Some(ChoiceFinishReason::Length),
            Some(FinishReason::Error) => return Err(FrameError::EngineFailed),
            Some(FinishReason::Cancelled) => return Err(FrameError::Cancelled),
        };
        Ok(())
    }

    /// Whether one choice has a finish reason.
    pub(crate) fn is_finished(&self, choice: u32) -> bool {
        self.choices
            .get(choice as usize)
            .is_some_and(|choice| choice.is_finished)
    }

    /// Returns the token counts so far.
    pub(crate) fn usage(&self) -> Usage {
        self.usage
    }
}

fn build_entry(TextLogprobs { sampled, top }: TextLogprobs, char_offset: usize) -> LogprobEntry {
    let alternatives = (1..).zip(&top).map(|(id, token)| TokenLogprob {
        id,
        logprob: token.logprob.unwrap_or(f32::NEG_INFINITY),
    });
    LogprobEntry {
        token: SampledToken {
            id: 0,
            logprob: sampled.logprob,
            top: alternatives.collect(),
        },
        char_offset,
        engine_tokens: std::iter::once(sampled).chain(top).collect(),
    }
}
