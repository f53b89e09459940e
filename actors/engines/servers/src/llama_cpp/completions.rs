//! Completions through `/completion` with token IDs.
//!
//! For a multi-token character the server sends only the last token, so the text is retokenized
//! locally. The text is preserved, but the IDs may differ from those sampled. A character truncated
//! by the token limit is lost.

use std::sync::Arc;

use serde_json::{Value, json};
use starling_engine::SequenceRequest;
use starling_protocol::sampling::{SampledToken, TokenLogprob};

use crate::shared::protocol::json_fields::{
    add_standard_sampling, array_items, parse_count, parse_token_id, parse_token_ids,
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
    let sampling = &request.sampling;
    let stop = &request.stop;
    let mut body = json!({
        "n_predict": stop.max_tokens,
        "ignore_eos": stop.ignore_eos,
        "top_k": sampling.top_k,
        "min_p": sampling.min_p,
        "repeat_penalty": sampling.repetition_penalty,
        // Apply penalties to the whole sequence. Pass its length, because newer servers reject the
        // `-1` shorthand.
        "repeat_last_n": request.prompt.len() + stop.max_tokens as usize,
        "logit_bias": sampling.logit_bias,
        // llama.cpp has no `cache_salt`. To keep tenants isolated, prefix caching is disabled for
        // all requests once any request has had a salt.
        "cache_prompt": !context.has_salted_prompts,
        "stream": true,
        "return_tokens": true,
        "timings_per_token": true,
    });

    add_standard_sampling(&mut body, request, "seed");
    if let Some(seed) = body["seed"].as_u64() {
        // Seeds are 32 bits, and `u32::MAX` requests a random seed.
        body["seed"] = json!((seed ^ (seed >> 32)) % u64::from(u32::MAX));
    }

    // Extra parameters need the server's full sampler chain.
    if sampling.extra.is_empty() {
        body["samplers"] = json!(["penalties", "top_k", "top_p", "min_p", "temperature"]);
    }
    if let Some(top) = request.logprobs {
        body["n_probs"] = json!(top.max(1));
    }

    Ok(HttpRequest::new("/completion", body).with_prompt("prompt", request.prompt.clone()))
}

struct LlamaCppParser {
    codec: Arc<TextCodec>,
    logprobs: Option<u8>,
    num_received: u32,
    cached_reported: bool,
    /// A possible EOS token, buffered until the next event shows whether generation stopped.
    pending_eos: Option<SampledToken>,
}

pub(super) fn create_parser(
    request: &SequenceRequest,
    codec: &Arc<TextCodec>,
) -> Box<dyn ResponseParser> {
    Box::new(LlamaCppParser {
        codec: codec.clone(),
        logprobs: request.logprobs,
        num_received: 0,
        cached_reported: false,
        pending_eos: None,
    })
}

impl LlamaCppParser {
    /// Returns an event's tokens, including any that the server omitted.
    fn parse_new_tokens(&mut self, data: &Value) -> Result<Vec<SampledToken>, ResponseError> {
        let ids = parse_token_ids(&data["tokens"])?;
        let text = data["content"].as_str().unwrap_or_default();
        let total = parse_count(&data["tokens_predicted"])
            .ok_or(ResponseError::Missing("tokens_predicted"))?;
        let num_new = total
            .checked_sub(self.num_received)
            .ok_or(ResponseError::TokenCount {
                reported: total as usize,
                received: self.num_received as usize,
            })? as usize;
        self.num_received = total;

        // With speculative decoding, the first event of a step may count all of the step's tokens.
        // The count then cannot reveal a multi-token character in the step's other events.
        let may_omit_tokens = ids.len() < num_new || (num_new == 0 && !text.is_ascii());
        if may_omit_tokens && !text.is_empty() {
            return Ok(without_logprobs(self.codec.encode(text)?));
        }

        let probs = &data["completion_probabilities"];
        ids.iter()
            .enumerate()
            .map(|(index, id)| parse_sampled_token(*id, probs.get(index), self.logprobs))
            .collect()
    }
}

fn parse_sampled_token(
    id: u32,
    probs: Option<&Value>,
    num_logprobs: Option<u8>,
) -> Result<SampledToken, ResponseError> {
    let logprob = |value: &Value| value["logprob"].as_f64().unwrap_or(f64::NEG_INFINITY) as f32;
    let (Some(probs), Some(count)) = (probs, num_logprobs) else {
        return Ok(SampledToken::without_logprobs(id));
    };
    let candidates = array_items(&probs["top_logprobs"]);
    let mut top = Vec::new();
    for entry in candidates.iter().take(count.into()) {
        top.push(TokenLogprob {
            id: parse_token_id(&entry["id"])?,
            logprob: logprob(entry),
        });
    }
    Ok(SampledToken {
        id,
        logprob: Some(logprob(probs)),
        top,
    })
}

impl ResponseParser for LlamaCppParser {
    fn parse_event(&mut self, data: &Value) -> Result<ResponseChunk, ResponseError> {
        let cached_tokens = parse_count(&data["timings"]["cache_n"])
            .filter(|_| !std::mem::replace(&mut self.cached_reported, true));
        let mut tokens: Vec<SampledToken> = self.pending_eos.take().into_iter().collect();

        if data["stop"].as_bool() == Some(true) {
            let end = match data["stop_type"].as_str() {
                Some("eos" | "word") => StreamEnd::Stop {
                    has_stop_token: !tokens.is_empty(),
                },
                Some("limit") => StreamEnd::Length,
                other => return Err(ResponseError::StopType(other.map(str::to_owned))),
            };
            return Ok(ResponseChunk {
                tokens,
                cached_tokens,
                end: Some(end),
                ..ResponseChunk::default()
            });
        }

        let has_no_text = data["content"].as_str().is_none_or(str::is_empty);
        tokens.extend(self.parse_new_tokens(data)?);
        let is_eos = |token: &SampledToken| self.codec.eos_ids.contains(&token.id);
        if has_no_text || tokens.last().is_some_and(is_eos) {
            self.pending_eos = tokens.pop();
        }

        Ok(ResponseChunk {
            tokens,
            cached_tokens,
            ..ResponseChunk::default()
        })
    }
}
