//! Converts output that the engine has already detokenized and parsed into deltas.

use std::sync::Arc;

use starling_ids::TokenId;
use starling_protocol::codec::Codec;
use starling_protocol::generate::{GenerateFrame, GenerateSpec};
use starling_protocol::media::toggle_marks;
use starling_protocol::pass_through::{ParsedOutput, TextLogprobs};
use starling_protocol::sampling::{FinishReason, SampledToken, TokenLogprob};

use super::replay::SentMessage;
use super::tool_calls::{DeclaredTools, ToolCallChecker, finish_calls};
use crate::chat::parse::OutputOptions;
use crate::chat::parse::aggregator::FrameError;
use crate::chat::parse::output::delta::{
    ChoiceDelta, ChoiceFinishReason, LogprobEntry, PromptDetails,
};
use crate::chat::parse::output::usage::Usage;

/// What a request with [`Codec::Engine`] leaves to the gateway.
#[derive(Debug, Clone)]
pub(crate) struct DecoderConfig {
    pub(crate) stop_strings: Arc<[String]>,
    pub(crate) output: OutputOptions,
    /// See [`crate::chat::preprocessed::PreprocessedRequest::ends_calls_with_stop`].
    pub(crate) ends_calls_with_stop: bool,
}

#[derive(Debug, Default)]
struct ChoiceState {
    has_output: bool,
    is_finished: bool,
    /// For [`Source::PassThrough`].
    tool_calls: ToolCallChecker,
    /// For [`Source::TokenRoutes`].
    message: SentMessage,
    /// Total length of the tokens that have logprobs, in characters.
    char_offset: usize,
}

#[derive(Debug)]
enum Source {
    PassThrough(DeclaredTools),
    /// Has the prompt if the response returns it.
    TokenRoutes(DecoderConfig, Vec<TokenId>),
}

/// Decoding state of all choices of one prompt.
#[derive(Debug)]
pub(crate) struct ParsedDecoder {
    choices: Vec<ChoiceState>,
    source: Source,
    /// Without any, a stop string that the engine reports is part of its chat template.
    has_stop_strings: bool,
    usage: Usage,
}

impl ParsedDecoder {
    /// Creates a decoder. A pass-through prompt's length is an estimate until the engine reports it.
    pub(crate) fn new(spec: &GenerateSpec, config: &DecoderConfig) -> Self {
        let source = if let Codec::PassThrough(request) = &spec.codec {
            Source::PassThrough(DeclaredTools::new(request.body.clone()))
        } else {
            let prompt = (config.output.token_ids).then(|| toggle_marks(&spec.prompt, &spec.media));
            Source::TokenRoutes(config.clone(), prompt.unwrap_or_default().into())
        };

        Self {
            choices: (0..spec.choices).map(|_| ChoiceState::default()).collect(),
            source,
            has_stop_strings: !config.stop_strings.is_empty(),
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
        if choice.is_finished {
            return Ok(());
        }

        if frame.discarded_tokens.is_some() {
            *choice = ChoiceState::default();
            out.is_restart = true;
        }

        let new_tokens = i64::from(frame.num_new_tokens());
        // The rate limiter ends a choice with a frame that has no output.
        let is_complete = frame.finish.is_some() && frame.parsed.is_some();
        let mut output = *frame.parsed.take().unwrap_or_default();
        let usage = &mut self.usage;
        usage.prompt_tokens = output.prompt_tokens.map_or(usage.prompt_tokens, u64::from);
        usage.completion_tokens = usage.completion_tokens.saturating_add_signed(new_tokens);
        usage.reasoning_tokens += u64::from(output.reasoning_tokens);
        if let Some(cached) = frame.cached_tokens.filter(|_| frame.choice == 0) {
            usage.cached_tokens = cached.into();
        }

        let has_valid_calls = match &self.source {
            Source::PassThrough(tools) => {
                let is_cut = is_cut(frame, &output, self.has_stop_strings);
                out.text = output.text;
                out.reasoning = output.reasoning;
                for chunk in output.tool_calls {
                    choice.tool_calls.push(chunk, tools, out);
                }
                frame.finish.is_some() && finish_calls(choice.tool_calls.arguments(), is_cut, out)
            }
            Source::TokenRoutes(config, prompt) => {
                if !std::mem::replace(&mut choice.has_output, true) {
                    output.prompt_token_ids.clone_from(prompt);
                }
                if output.starts_replay {
                    let includes_stop = config.output.include_stop;
                    (choice.message).start_replay(&output, &config.stop_strings, includes_stop);
                }
                choice.message.push(&mut output, is_complete, out)?;
                apply_options(config.output, frame, &mut output, out);

                let is_cut = is_cut(frame, &output, self.has_stop_strings);
                frame.finish.is_some()
                    && finish_calls(choice.message.arguments(), is_cut, out)
                    && !config.ends_calls_with_stop
            }
        };

        choice.is_finished = frame.finish.is_some();
        out.token_ids = output.token_ids;
        out.stop_reason = output.stop_string;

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
            Some(FinishReason::Stop) if has_valid_calls => Some(ChoiceFinishReason::ToolCalls),
            Some(FinishReason::Stop) => Some(ChoiceFinishReason::Stop),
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

/// Whether anything but the model has ended the output, of which `frame` is the last part.
fn is_cut(frame: &GenerateFrame, output: &ParsedOutput, has_stop_strings: bool) -> bool {
    frame.finish != Some(FinishReason::Stop) || (has_stop_strings && output.stop_string.is_some())
}

/// Does what the engine's chat API would have done with the output.
fn apply_options(
    options: OutputOptions,
    frame: &mut GenerateFrame,
    output: &mut ParsedOutput,
    out: &mut ChoiceDelta,
) {
    if output.stop_string.is_some() {
        frame.finish = Some(FinishReason::Stop);
    }

    if options.hide_reasoning {
        // Logprobs and token IDs would reveal the reasoning.
        out.reasoning.clear();
        output.logprobs.clear();
    } else if options.token_ids {
        output.token_ids = frame.tokens.iter().map(|token| token.id).collect();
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
