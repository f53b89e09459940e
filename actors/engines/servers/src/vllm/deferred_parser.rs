//! Decides when, and in which pieces, a server parses output that it has already generated.
//!
//! A whole message takes one call. A resumed stream on a server without Starling's plugin is parsed
//! in *rounds*. Each call reads the prompt and all earlier output again, so rounds grow with both,
//! which keeps their total cost proportional to the output. Some of vLLM's parsers expect at most
//! one tag per delta, so a round makes a call of its own for each tag.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Instant;

use serde_json::Value;
use starling_engine::SequenceRequest;
use starling_ids::TokenId;
use starling_protocol::codec::RenderedChat;
use starling_protocol::media::toggle_marks;
use starling_protocol::pass_through::ParsedOutput;

use crate::shared::api::capabilities::{CodecSupport, OutputParser};
use crate::shared::protocol::tokenizer::TextCodec;
use crate::shared::protocol::types::{HttpRequest, ResponseError};

/// Costs count replayed output tokens. A round begins once its new tokens pay for a call at this rate.
const COST_PER_NEW_TOKEN: usize = 32;
/// The cost of a call without tokens.
const CALL_COST: usize = 128;
/// vLLM only decodes a prompt's JSON and scans it for tags, but detokenizes and parses the output.
const PROMPT_TOKENS_PER_COST: usize = 128;
/// Bounds the cost of a message that consists of tags.
const MAX_SPLITS: usize = 256;

pub(super) struct DeferredParser {
    parser: Box<dyn OutputParser>,
    vocabulary: Arc<TextCodec>,
    is_streamed: bool,
    unparsed: Vec<TokenId>,
    /// The special tokens of the output, if the text omits them. vLLM keeps them if it has a parser.
    skipped: Option<BTreeSet<String>>,
    num_splits: usize,
    /// Without the call's new tokens.
    next_call_cost: usize,
    phase: Phase,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Phase {
    /// Between rounds, and paused until the given time.
    Waiting(Option<Instant>),
    InRound,
    Finished,
}

impl DeferredParser {
    pub(super) fn new(
        support: &CodecSupport,
        request: &SequenceRequest,
        chat: &RenderedChat,
        vocabulary: Arc<TextCodec>,
    ) -> Self {
        let (prompt, output) = request.split_resumed();
        let mut parser = Self {
            parser: (support.create_parser)(toggle_marks(prompt, &request.media).into(), chat),
            vocabulary,
            is_streamed: chat.is_streamed,
            unparsed: Vec::new(),
            skipped: chat.skips_special_tokens.then(BTreeSet::new),
            num_splits: 0,
            next_call_cost: CALL_COST + prompt.len() / PROMPT_TOKENS_PER_COST,
            phase: Phase::Waiting(None),
        };
        parser.push(output);
        parser
    }

    pub(super) fn push(&mut self, token_ids: &[TokenId]) {
        self.unparsed.extend(token_ids);
        if let Some(skipped) = &mut self.skipped {
            let added = token_ids
                .iter()
                .filter_map(|id| self.vocabulary.added_token(*id));
            skipped.extend(added.filter(|it| it.special).map(|it| it.content.clone()));
        }
    }

    /// `last_choice` is null until the output is complete.
    pub(super) fn next_call(&mut self, last_choice: &Value, now: Instant) -> Option<HttpRequest> {
        let is_due = match self.phase {
            Phase::Waiting(paused_until) => {
                let is_paid = self.unparsed.len() * COST_PER_NEW_TOKEN >= self.next_call_cost;
                !last_choice.is_null() || (self.is_streamed && is_paid && paused_until <= Some(now))
            }
            Phase::InRound => true,
            Phase::Finished => false,
        };
        if !is_due {
            return None;
        }
        self.phase = Phase::InRound;

        let piece = Vec::from_iter(self.unparsed.drain(..self.next_piece_len()));
        self.next_call_cost += piece.len();
        if !self.unparsed.is_empty() {
            self.num_splits += 1;
            return Some(self.parser.build_request(&piece, &Value::Null));
        }
        if !last_choice.is_null() {
            self.phase = Phase::Finished;
        }
        Some(self.parser.build_request(&piece, last_choice))
    }

    fn next_piece_len(&self) -> usize {
        let is_tag = |id: &TokenId| {
            let added = self.vocabulary.added_token(*id);
            added.is_some_and(|token| !token.content.trim().is_empty())
        };

        let may_split = self.is_streamed && self.num_splits < MAX_SPLITS;
        let first_tag = self.unparsed.iter().position(is_tag).filter(|_| may_split);
        first_tag.map_or(self.unparsed.len(), |position| position.max(1))
    }

    /// Appends the result of the latest call to `output`.
    pub(super) fn complete_call(
        &mut self,
        output: &mut ParsedOutput,
        response: &Value,
        next_round_at: Option<Instant>,
    ) -> Result<(), ResponseError> {
        let parsed = self.parser.parse_response(response)?;
        let clean = |text: String| {
            self.skipped
                .iter()
                .flatten()
                .fold(text, |text, token| text.replace(token, ""))
        };
        output.text += &clean(parsed.text);
        output.reasoning += &clean(parsed.reasoning);
        output.tool_calls.extend(parsed.tool_calls);
        output.reasoning_tokens = parsed.reasoning_tokens;
        output.ignores_stop_strings = true;

        if self.phase == Phase::InRound && self.unparsed.is_empty() {
            self.phase = Phase::Waiting(next_round_at);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use serde_json::json;

    use super::*;
    use crate::registry::tests::{VLLM, codec};
    use crate::tests::request;

    /// Returns the calls for a stream that is resumed after one token, on a stopped clock.
    fn list_calls(num_prompt_tokens: usize, num_new_tokens: usize, pause: Duration) -> Vec<Value> {
        let request = SequenceRequest {
            resumed_tokens: 1,
            ..request(1, &vec![1; num_prompt_tokens + 1])
        };
        let chat = RenderedChat {
            fields: "{}".to_owned(),
            grammar_hash: None,
            is_streamed: true,
            skips_special_tokens: false,
        };
        let support = VLLM.capabilities.codec.as_ref().unwrap();
        let mut parser = DeferredParser::new(support, &request, &chat, codec());
        let response = json!({"choices": [{"delta": {}}]});
        let now = Instant::now();

        let mut calls = Vec::new();
        for remaining in (0..num_new_tokens).rev() {
            parser.push(&[1]);
            let last_choice = json!((remaining == 0).then(|| json!({"finish_reason": "stop"})));
            while let Some(mut call) = parser.next_call(&last_choice, now) {
                calls.push(call.body["generate_chunk"]["choices"][0]["token_ids"].take());
                let output = &mut ParsedOutput::default();
                (parser.complete_call(output, &response, Some(now + pause))).unwrap();
            }
        }
        calls
    }

    #[test]
    fn tokens_that_the_server_reads_again_are_proportional_to_the_output() {
        for num_new_tokens in [500, 8_000] {
            let calls = list_calls(10_000, num_new_tokens, Duration::ZERO);
            let (mut num_parsed, mut num_replayed) = (0, 0);
            for call in &calls {
                num_replayed += num_parsed;
                num_parsed += call.as_array().unwrap().len();
            }

            assert_eq!(num_parsed, num_new_tokens + 1);
            assert!(calls.len() > 20, "the output is streamed");
            assert!(calls.len() * 10_000 <= 2_000 * num_new_tokens);
            assert!(num_replayed <= 33 * num_new_tokens, "{num_replayed}");
        }
    }

    #[test]
    fn only_the_last_call_ignores_a_pause() {
        assert_eq!(list_calls(10, 100, Duration::from_secs(1)).len(), 2);
    }
}
