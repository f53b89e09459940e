//! Reads the response to a rendered chat: token IDs along with the server's parsed output.
//!
//! A server parses a stream as it generates. Parsing is *deferred* to separate calls for a message
//! that is not streamed, and for a resumed one on a server that takes its start for prompt.

use std::mem::take;
use std::sync::Arc;
use std::time::Instant;

use serde_json::Value;
use starling_engine::SequenceRequest;
use starling_protocol::codec::RenderedChat;
use starling_protocol::pass_through::ParsedOutput;

use super::deferred_parser::DeferredParser;
use crate::shared::api::capabilities::{CodecSupport, Parsing};
use crate::shared::protocol::json_fields::{
    check_token_count, max_event_entries, without_logprobs,
};
use crate::shared::protocol::stream_parser::StreamParser;
use crate::shared::protocol::tokenizer::TextCodec;
use crate::shared::protocol::types::{HttpRequest, ResponseChunk, ResponseError, ResponseParser};

pub(crate) struct ChatParser {
    events: StreamParser,
    /// The choice with the finish reason, or null before that.
    last_choice: Value,
    /// The output that came with `last_choice`, held until the usage has arrived.
    last_chunk: ResponseChunk,
    num_received: usize,
    max_top_logprobs: usize,
    max_event_entries: usize,
    deferred: Option<DeferredParser>,
}

impl ChatParser {
    pub(crate) fn new(
        support: &CodecSupport,
        request: &SequenceRequest,
        chat: &RenderedChat,
        vocabulary: &Arc<TextCodec>,
    ) -> Self {
        let may_defer = Parsing::select(chat, request.resumed_tokens, false) == Parsing::Deferred;
        let deferred =
            may_defer.then(|| DeferredParser::new(support, request, chat, vocabulary.clone()));

        Self {
            events: StreamParser::default(),
            last_choice: Value::Null,
            last_chunk: ResponseChunk::default(),
            num_received: 0,
            max_top_logprobs: request.logprobs.map_or(usize::MAX, usize::from),
            // The first event of a resumed stream repeats the message so far.
            max_event_entries: max_event_entries(request) + request.resumed_tokens as usize,
            deferred,
        }
    }

    /// Moves the token IDs out of the parsed output.
    fn build_chunk(&mut self, output: ParsedOutput) -> ResponseChunk {
        self.num_received += output.token_ids.len();
        let mut parsed = ParsedOutput {
            text: output.text,
            reasoning: output.reasoning,
            tool_calls: output.tool_calls,
            logprobs: output.logprobs,
            ..ParsedOutput::default()
        };
        for entry in &mut parsed.logprobs {
            entry.top.truncate(self.max_top_logprobs);
        }
        if let Some(deferred) = &mut self.deferred {
            deferred.push(&output.token_ids);
            parsed.text.clear();
        }

        let has_output = parsed != ParsedOutput::default();
        // Logprobs can precede a deferred parser's first call, and so begin a replay.
        parsed.ignores_stop_strings = self.deferred.is_some();
        ResponseChunk {
            tokens: without_logprobs(output.token_ids),
            parsed: has_output.then(|| Box::new(parsed)),
            ..ResponseChunk::default()
        }
    }
}

impl ResponseParser for ChatParser {
    fn parse_event(&mut self, data: &Value) -> Result<ResponseChunk, ResponseError> {
        let output = self.events.parse_event(data)?.parsed.unwrap_or_default();
        let chunk = self.build_chunk(*output);
        check_token_count(&data["usage"], self.num_received)?;

        let Some(choice) = data["choices"].get(0) else {
            return Ok(chunk);
        };
        if !self.last_choice.is_null() {
            return Err(ResponseError::Malformed("output after the finish reason"));
        }
        if choice["finish_reason"].is_null() {
            return Ok(chunk);
        }

        self.last_choice = choice.clone();
        self.last_chunk = chunk;
        Ok(ResponseChunk::default())
    }

    fn max_event_entries(&self) -> usize {
        self.max_event_entries
    }

    fn finish(&mut self) -> ResponseChunk {
        let summary = self.events.finish();
        let mut chunk = take(&mut self.last_chunk);
        chunk.end = summary.end;
        chunk.cached_tokens = summary.cached_tokens;

        if let Some(summary) = summary.parsed {
            let parsed = chunk.parsed.get_or_insert_default();
            parsed.stop_string = summary.stop_string;
            parsed.reasoning_tokens = summary.reasoning_tokens;
        }
        chunk
    }

    fn parse_inline(&mut self) {
        self.deferred = None;
    }

    fn next_call(&mut self, chunk: &ResponseChunk, now: Instant) -> Option<HttpRequest> {
        let has_news = chunk.end.is_some() || !chunk.tokens.is_empty();
        let deferred = self.deferred.as_mut().filter(|_| has_news)?;
        deferred.next_call(&self.last_choice, now)
    }

    fn complete_call(
        &mut self,
        chunk: &mut ResponseChunk,
        response: &Value,
        next_round_at: Option<Instant>,
    ) -> Result<(), ResponseError> {
        match &mut self.deferred {
            Some(deferred) => deferred.complete_call(
                chunk.parsed.get_or_insert_default(),
                response,
                next_round_at,
            ),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::registry::tests::{VLLM, codec};
    use crate::tests::request;

    #[test]
    fn first_output_of_a_replay_states_whether_its_parser_ignores_stop_strings() {
        let request = SequenceRequest {
            resumed_tokens: 1,
            ..request(1, &[1, 2])
        };
        let chat = RenderedChat {
            fields: "{}".to_owned(),
            grammar_hash: None,
            is_streamed: true,
            skips_special_tokens: false,
        };
        let support = VLLM.capabilities.codec.as_ref().unwrap();
        let logprobs = json!({"content": [{"token": "a", "logprob": -1.0, "top_logprobs": []}]});
        let event = json!({"choices": [{"token_ids": [1], "logprobs": logprobs}]});

        for is_inline in [false, true] {
            let mut parser = ChatParser::new(support, &request, &chat, &codec());
            if is_inline {
                parser.parse_inline();
            }
            let output = parser.parse_event(&event).unwrap().parsed.unwrap();
            assert_eq!(output.ignores_stop_strings, !is_inline);
        }
    }
}
