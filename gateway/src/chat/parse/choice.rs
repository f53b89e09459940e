//! The postprocessing pipeline of one choice: detokenize, extract reasoning, match stop strings,
//! parse tool calls.

use std::collections::VecDeque;
use std::sync::Arc;

use starling_ids::TokenId;
use starling_protocol::sampling::{FinishReason, SampledToken};

use super::detokenize::stop_strings::StopMatcher;
use super::message_parser::MessageParser;
use super::output::delta::{ChoiceDelta, ChoiceFinishReason, LogprobEntry};
use super::{Detokenizer, MessageParserConfig, OutputOptions, TokenDecoder};

/// Postprocessing settings shared by all choices of a request.
#[derive(Debug)]
pub struct PostprocessConfig {
    /// Maps tokens to bytes.
    pub decoder: Arc<TokenDecoder>,
    /// Non-empty strings that end a choice. Excluded from the output.
    pub stop_strings: Arc<[String]>,
    /// Stop strings are matched only after this many tokens.
    pub min_tokens: u32,
    /// Omit special tokens from the text.
    pub skip_special_tokens: bool,
    /// Special tokens that are never skipped, because the parsers need them.
    pub preserved_tokens: Arc<[TokenId]>,
    /// Tokens that end a choice even if the engine continues. Excluded from the output.
    pub stop_tokens: Vec<TokenId>,
    /// Emit a logprob entry per token.
    pub logprobs: bool,
    /// Optional parts of the response.
    pub output: OutputOptions,
    /// Reasoning and tool call parsing.
    pub parser_config: MessageParserConfig,
}

/// A logprob entry whose text has not been emitted yet.
#[derive(Debug)]
struct PendingLogprob {
    entry: LogprobEntry,
    /// Byte offset of the token in the decoded output.
    start: usize,
}

/// Incremental decoding state of one choice.
#[derive(Debug)]
pub struct ChoiceDecoder {
    config: Arc<PostprocessConfig>,
    detokenizer: Detokenizer,
    stop_matcher: StopMatcher,
    parser: MessageParser,
    /// Bytes detokenized so far, including text that the stop matcher still holds back.
    decoded_bytes: usize,
    decoded_chars: usize,
    /// Bytes that the stop matcher holds back or has discarded.
    withheld_bytes: usize,
    pending_logprobs: VecDeque<PendingLogprob>,
    /// Reused output buffer of the detokenizer.
    scratch: String,
    /// Reused output buffer of the stop matcher.
    emitted_text: String,
    num_tokens: u64,
    finish_reason: Option<ChoiceFinishReason>,
}

impl ChoiceDecoder {
    /// Creates a decoder for a new choice.
    pub fn new(config: Arc<PostprocessConfig>) -> Self {
        Self {
            detokenizer: Detokenizer::new(config.decoder.clone(), config.skip_special_tokens)
                .with_preserved_tokens(config.preserved_tokens.clone()),
            stop_matcher: StopMatcher::new(config.stop_strings.clone()),
            parser: MessageParser::new(&config.parser_config),
            decoded_bytes: 0,
            decoded_chars: 0,
            withheld_bytes: 0,
            pending_logprobs: VecDeque::new(),
            scratch: String::new(),
            emitted_text: String::new(),
            num_tokens: 0,
            finish_reason: None,
            config,
        }
    }

    /// Output tokens so far, including the stop token.
    pub fn num_tokens(&self) -> u64 {
        self.num_tokens
    }

    /// The output tokens spent on reasoning.
    pub fn reasoning_tokens(&self) -> u64 {
        self.parser.reasoning_tokens()
    }

    /// Whether the tool call parser failed, which leaves the output incomplete.
    pub fn has_failed(&self) -> bool {
        self.parser.has_failed()
    }

    /// `None` until the choice has finished.
    pub fn finish_reason(&self) -> Option<ChoiceFinishReason> {
        self.finish_reason
    }

    /// Decodes `tokens` and appends the result to `out`. Does nothing once the choice has finished.
    ///
    /// With [`FinishReason::Stop`], the last token is counted but not emitted.
    pub fn push(
        &mut self,
        tokens: &[SampledToken],
        finish_reason: Option<FinishReason>,
        out: &mut ChoiceDelta,
    ) {
        for (index, token) in tokens.iter().enumerate() {
            if self.finish_reason.is_some() {
                return;
            }

            self.num_tokens += 1;
            if self.config.output.token_ids {
                out.token_ids.push(token.id);
            }

            if finish_reason == Some(FinishReason::Stop) && index + 1 == tokens.len() {
                self.push_stop_token(token, out);
                break;
            }

            if self.config.stop_tokens.contains(&token.id) {
                if self.config.output.token_ids {
                    self.record_logprob(token);
                }
                return self.flush_and_finish(ChoiceFinishReason::Stop, out);
            }

            self.push_token(token, out);
        }

        if self.finish_reason.is_some() {
            return;
        }

        match finish_reason {
            Some(FinishReason::Stop) => self.flush_and_finish(ChoiceFinishReason::Stop, out),
            Some(FinishReason::Length) => self.flush_and_finish(ChoiceFinishReason::Length, out),
            // The caller has already converted these to errors.
            Some(FinishReason::Cancelled | FinishReason::Error) | None => {}
        }
    }

    fn push_stop_token(&mut self, token: &SampledToken, out: &mut ChoiceDelta) {
        if self.config.output.include_stop {
            self.push_token(token, out);
        } else if self.config.output.token_ids {
            self.record_logprob(token);
        }
    }

    fn record_logprob(&mut self, token: &SampledToken) {
        if self.config.logprobs {
            let entry = LogprobEntry {
                token: token.clone(),
                char_offset: self.decoded_chars,
                engine_tokens: Vec::new(),
            };
            self.pending_logprobs.push_back(PendingLogprob {
                entry,
                start: self.decoded_bytes,
            });
        }
    }

    fn push_token(&mut self, token: &SampledToken, out: &mut ChoiceDelta) {
        self.record_logprob(token);
        self.parser.record_token(self.decoded_bytes);
        self.scratch.clear();
        self.detokenizer.push(token.id, &mut self.scratch);
        let stopped = self.emit_text(false, out);
        self.emit_logprobs(self.decoded_bytes.saturating_sub(self.withheld_bytes), out);
        if stopped {
            self.set_finished(ChoiceFinishReason::Stop, out);
        }
    }

    /// Passes `scratch` through the stop matcher and the parser. Returns true if either ends the
    /// choice.
    fn emit_text(&mut self, is_last: bool, out: &mut ChoiceDelta) -> bool {
        self.decoded_bytes += self.scratch.len();
        if self.config.logprobs {
            self.decoded_chars += self.scratch.chars().count();
        }
        self.parser
            .extract_reasoning(&mut self.scratch, is_last, out);
        self.emitted_text.clear();
        let check_stops = self.num_tokens > u64::from(self.config.min_tokens);
        let stopped = if check_stops {
            self.stop_matcher
                .push(&self.scratch, &mut self.emitted_text)
        } else {
            self.emitted_text.push_str(&self.scratch);
            false
        };
        self.withheld_bytes = self.withheld_bytes + self.scratch.len() - self.emitted_text.len();
        self.parser.push_content(&self.emitted_text, out) || stopped
    }

    fn emit_logprobs(&mut self, end: usize, out: &mut ChoiceDelta) {
        // A logprob accompanies its token ID, which is never held back.
        while let Some(first) = self.pending_logprobs.front()
            && (first.start < end || self.config.output.token_ids)
            && let Some(pending) = self.pending_logprobs.pop_front()
        {
            out.logprobs.push(pending.entry);
        }
    }

    fn flush_and_finish(&mut self, finish_reason: ChoiceFinishReason, out: &mut ChoiceDelta) {
        self.scratch.clear();
        self.detokenizer.finish(&mut self.scratch);

        if self.emit_text(true, out) {
            self.emit_logprobs(self.decoded_bytes.saturating_sub(self.withheld_bytes), out);
        } else {
            self.emitted_text.clear();
            self.stop_matcher.finish(&mut self.emitted_text);
            self.parser.push_content(&self.emitted_text, out);
            self.emit_logprobs(usize::MAX, out);
        }
        self.set_finished(finish_reason, out);
    }

    fn set_finished(&mut self, finish_reason: ChoiceFinishReason, out: &mut ChoiceDelta) {
        out.stop_reason = self.stop_matcher.take_match();
        let matched_stop = out.stop_reason.is_some();
        self.finish_reason = Some(self.parser.finish(finish_reason, matched_stop, out));
        out.finish_reason = self.finish_reason;
        let options = self.config.output;
        if options.include_stop {
            out.text.extend(out.stop_reason.as_deref());
        }
        // Logprobs from the stop string on are dropped, unless the client sees those tokens.
        if options.include_stop || options.token_ids {
            self.emit_logprobs(usize::MAX, out);
        }
    }
}
