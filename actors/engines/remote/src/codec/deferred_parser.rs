//! Decides when, and in which pieces, a server parses output that it has already generated.
//!
//! A stream is parsed in *rounds*, because each call parses all earlier output again. Some of vLLM's
//! parsers expect at most one tag per delta, so a round makes a call of its own for each tag.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use serde_json::Value;
use starling_engine::SequenceRequest;
use starling_ids::TokenId;
use starling_protocol::codec::RenderedChat;
use starling_protocol::media::toggle_marks;
use starling_protocol::pass_through::ParsedOutput;

use crate::protocol::types::{HttpRequest, ResponseError};
use crate::server_api::capabilities::{CodecSupport, OutputParser};
use crate::tokenizer::TextCodec;

/// The pause after a round is at least this many times its duration.
const PAUSE_PER_ROUND_TIME: u32 = 4;
const MIN_PAUSE: Duration = Duration::from_millis(100);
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
    round_started_at: Option<Instant>,
    paused_until: Option<Instant>,
    is_finished: bool,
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
            round_started_at: None,
            paused_until: None,
            is_finished: false,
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
        let is_due =
            self.is_streamed && !self.unparsed.is_empty() && self.paused_until <= Some(now);
        if self.is_finished || (last_choice.is_null() && !is_due) {
            return None;
        }
        self.round_started_at.get_or_insert(now);

        let piece = Vec::from_iter(self.unparsed.drain(..self.next_piece_len()));
        if !self.unparsed.is_empty() {
            self.num_splits += 1;
            return Some(self.parser.build_request(&piece, &Value::Null));
        }
        self.is_finished = !last_choice.is_null();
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
        now: Instant,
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

        if let Some(started_at) = self.round_started_at.take_if(|_| self.unparsed.is_empty()) {
            let pause = (now - started_at) * PAUSE_PER_ROUND_TIME;
            self.paused_until = Some(now + pause.max(MIN_PAUSE));
        }
        Ok(())
    }
}
