//! Text-only protocol for any OpenAI-compatible `/v1/completions` server.
//!
//! The prompt is detokenized and each response chunk is retokenized locally. The text is exact, but
//! token IDs and counts may differ from the server's. Special tokens in the prompt survive only if
//! the server parses them, and the server never sends the EOS token.

use std::sync::Arc;

use serde_json::{Value, json};
use starling_engine::SequenceRequest;

use crate::shared::protocol::json_fields::{add_standard_sampling, parse_count, without_logprobs};
use crate::shared::protocol::tokenizer::TextCodec;
use crate::shared::protocol::types::{
    HttpRequest, RequestContext, RequestError, ResponseChunk, ResponseError, ResponseParser,
    StreamEnd,
};

pub(super) fn build_request(
    request: &SequenceRequest,
    context: &RequestContext<'_>,
) -> Result<HttpRequest, RequestError> {
    let stop = &request.stop;
    let mut body = json!({
        "prompt": context.codec.decode_prompt(&request.prompt)?,
        "max_tokens": stop.max_tokens,
        "stream": true,
    });
    if let Some(model) = context.model {
        body["model"] = json!(model);
    }
    add_standard_sampling(&mut body, request, "seed");
    Ok(HttpRequest::new("/v1/completions", body))
}

struct OpenAiParser {
    codec: Arc<TextCodec>,
}

pub(super) fn create_parser(
    _: &SequenceRequest,
    codec: &Arc<TextCodec>,
) -> Box<dyn ResponseParser> {
    Box::new(OpenAiParser {
        codec: codec.clone(),
    })
}

impl ResponseParser for OpenAiParser {
    fn parse_event(&mut self, data: &Value) -> Result<ResponseChunk, ResponseError> {
        let cached_tokens = parse_count(&data["usage"]["prompt_tokens_details"]["cached_tokens"]);
        // A usage event has no choice, and therefore no text or finish reason.
        let choice = &data["choices"][0];
        let text = choice["text"].as_str().unwrap_or_default();
        let tokens = if text.is_empty() {
            Vec::new()
        } else {
            without_logprobs(self.codec.encode(text)?)
        };

        let end = match choice["finish_reason"].as_str() {
            None | Some("") => None,
            Some("stop") => Some(StreamEnd::Stop {
                has_stop_token: false,
            }),
            Some("length") => Some(StreamEnd::Length),
            Some(other) => return Err(ResponseError::FinishReason(other.to_owned())),
        };

        Ok(ResponseChunk {
            tokens,
            cached_tokens,
            end,
            ..ResponseChunk::default()
        })
    }
}
