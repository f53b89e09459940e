//! Completions through `/v1/completions` of `trtllm-serve`, with token IDs and `detokenize` off.
//!
//! The server rejects unknown fields. This endpoint takes no cache salt, and keys log probabilities
//! by text, which cannot be mapped back to token IDs.

use std::sync::Arc;

use serde_json::{Value, json};
use starling_engine::SequenceRequest;

use crate::shared::protocol::json_fields::{
    add_extended_sampling, check_token_count, parse_count, parse_token_ids, remaining_min_tokens,
    without_logprobs,
};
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
        "model": context.model.unwrap_or_default(),
        "max_tokens": stop.max_tokens,
        "min_tokens": remaining_min_tokens(request),
        "stop_token_ids": &stop.token_ids,
        // Otherwise the server removes the matched stop token from `token_ids`.
        "include_stop_str_in_output": true,
        "stream": true,
        "stream_options": {"include_usage": true, "continuous_usage_stats": true},
        "detokenize": false,
        "add_special_tokens": false,
    });
    add_extended_sampling(&mut body, request, "seed");
    Ok(HttpRequest::new("/v1/completions", body).with_prompt("prompt", request.prompt.clone()))
}

struct TrtllmParser {
    codec: Arc<TextCodec>,
    num_received: usize,
    cached_reported: bool,
}

pub(super) fn create_parser(
    _: &SequenceRequest,
    codec: &Arc<TextCodec>,
) -> Box<dyn ResponseParser> {
    Box::new(TrtllmParser {
        codec: codec.clone(),
        num_received: 0,
        cached_reported: false,
    })
}

impl ResponseParser for TrtllmParser {
    fn parse_event(&mut self, data: &Value) -> Result<ResponseChunk, ResponseError> {
        let Some(choice) = data["choices"].get(0) else {
            return Ok(ResponseChunk::default());
        };
        let ids = parse_token_ids(&choice["token_ids"])?;
        self.num_received += ids.len();
        check_token_count(&data["usage"], self.num_received)?;

        let end = match choice["finish_reason"].as_str() {
            None => None,
            Some("length") => Some(StreamEnd::Length),
            // Whether the output includes the EOS token depends on the server's backend.
            Some("stop") => Some(StreamEnd::Stop {
                has_stop_token: ids.last().is_some_and(|last| {
                    self.codec.eos_ids.contains(last) || choice["stop_reason"] == *last
                }),
            }),
            Some(other) => return Err(ResponseError::FinishReason(other.to_owned())),
        };

        let cached_tokens = parse_count(&data["usage"]["prompt_tokens_details"]["cached_tokens"])
            .filter(|_| !std::mem::replace(&mut self.cached_reported, true));
        Ok(ResponseChunk {
            tokens: without_logprobs(ids),
            cached_tokens,
            end,
            ..ResponseChunk::default()
        })
    }
}

#[cfg(test)]
mod tests {
    use starling_engine::LoadedModel;

    use super::*;
    use crate::tests::{request, simulated};

    fn parse_end(choice: Value) -> Result<Option<StreamEnd>, ResponseError> {
        let codec = TextCodec::new(simulated().bundle(), &[257], 258)?;
        let mut parser = create_parser(&request(1, &[1]), &Arc::new(codec));
        Ok(parser.parse_event(&json!({"choices": [choice]}))?.end)
    }

    #[test]
    fn last_token_is_a_stop_token_only_if_it_is_eos_or_the_stop_reason() {
        for (id, reason, has_stop_token) in
            [(257, None, true), (9, Some(9), true), (9, None, false)]
        {
            let choice = json!({"token_ids": [id], "finish_reason": "stop", "stop_reason": reason});
            assert_eq!(
                parse_end(choice).unwrap(),
                Some(StreamEnd::Stop { has_stop_token })
            );
        }
    }

    #[test]
    fn aborted_and_text_only_responses_are_errors() {
        assert!(parse_end(json!({"token_ids": [], "finish_reason": "timeout"})).is_err());
        assert!(parse_end(json!({"token_ids": null, "text": "a"})).is_err());
    }
}
