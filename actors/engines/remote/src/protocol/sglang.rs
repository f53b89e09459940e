//! SGLang protocol: `/generate` with `input_ids` and `output_ids`.
//!
//! Each event carries all output tokens so far, or only the new ones with
//! `--incremental-streaming-output`. In both modes, the increase in `completion_tokens` gives the
//! number of new tokens. Priority is not sent because servers without priority scheduling reject
//! it.

use serde_json::{Value, json};
use starling_engine::{SequenceError, SequenceRequest};
use starling_ids::TokenId;
use starling_protocol::sampling::{SampledToken, TokenLogprob};

use super::json_fields::{
    add_extended_sampling, array_items, cache_salt, classify_error, num_prompt_logprobs,
    num_top_logprobs, parse_count, parse_error_event, parse_token_id, parse_token_ids,
    remaining_min_tokens,
};
use super::types::{
    HttpRequest, RequestContext, ResponseChunk, ResponseError, ResponseParser, StreamEnd,
};

pub(super) fn build_request(
    request: &SequenceRequest,
    context: &RequestContext<'_>,
) -> HttpRequest {
    let stop = &request.stop;
    let mut params = json!({
        "max_new_tokens": stop.max_tokens,
        "min_new_tokens": remaining_min_tokens(request),
        "skip_special_tokens": false,
    });
    if !stop.token_ids.is_empty() {
        params["stop_token_ids"] = json!(&stop.token_ids);
    }
    add_extended_sampling(&mut params, request, "sampling_seed");
    if request.sampling.top_k == 0 {
        params["top_k"] = json!(-1);
    }

    let mut body =
        json!({"input_ids": &*request.prompt, "sampling_params": params, "stream": true});
    if let Some(top) = num_top_logprobs(request) {
        body["return_logprob"] = json!(true);
        let scores_prompt = request.sampling.prompt_logprobs.is_some();
        body["logprob_start_len"] = json!(if scores_prompt { 0 } else { -1 });
        body["top_logprobs_num"] = json!(top);
    }

    if let Some(adapter) = &request.adapter {
        // Despite its name, the field takes the adapter's name.
        body["lora_path"] = json!(adapter);
    }
    if let Some(salt) = cache_salt(request, context.seed) {
        // Set both fields: KV events report only `cache_salt`, while older SGLang releases
        // partition the cache only by `extra_key`.
        body["cache_salt"] = json!(salt);
        body["extra_key"] = json!(salt);
    }

    HttpRequest {
        path: "/generate",
        body,
    }
}

#[derive(Debug)]
pub(super) struct SglangParser {
    num_received: usize,
    cached_reported: bool,
    logprobs: Option<u8>,
    num_prompt_logprobs: usize,
}

impl SglangParser {
    pub(super) fn new(request: &SequenceRequest) -> Self {
        Self {
            num_received: 0,
            cached_reported: false,
            logprobs: request.logprobs,
            num_prompt_logprobs: num_prompt_logprobs(request),
        }
    }

    /// Returns the new tokens and their logprobs, which are the tail of each list.
    fn parse_new_tokens(
        &mut self,
        data: &Value,
        total: usize,
    ) -> Result<Vec<SampledToken>, ResponseError> {
        let ids = parse_token_ids(&data["output_ids"]).map_err(|_| ResponseError::OldSglang)?;

        let num_new = total
            .checked_sub(self.num_received)
            .filter(|num_new| *num_new <= ids.len());
        let num_new = num_new.ok_or(ResponseError::TokenCount(
            total,
            ids.len(),
            self.num_received,
        ))?;
        self.num_received = total;

        let meta = &data["meta_info"];
        let tail = |key: &str| {
            let list = array_items(&meta[key]);
            &list[list.len().saturating_sub(num_new)..]
        };
        let chosen = tail("output_token_logprobs");
        let top = tail("output_top_logprobs");

        let new_ids = ids[ids.len() - num_new..].iter().enumerate();
        new_ids
            .map(|(index, id)| self.parse_sampled_token(*id, chosen.get(index), top.get(index)))
            .collect()
    }

    fn parse_sampled_token(
        &self,
        id: TokenId,
        chosen: Option<&Value>,
        top: Option<&Value>,
    ) -> Result<SampledToken, ResponseError> {
        if self.logprobs.is_none() {
            return Ok(SampledToken::without_logprobs(id));
        }
        let top = top.map(array_items).unwrap_or_default();
        let top = top.iter().map(parse_logprob).collect::<Result<_, _>>()?;
        let chosen = chosen.map(parse_logprob).transpose()?;
        let logprob = chosen.map(|chosen| chosen.logprob);
        Ok(SampledToken { id, logprob, top })
    }
}

impl ResponseParser for SglangParser {
    fn num_prompt_logprobs(&self) -> usize {
        self.num_prompt_logprobs
    }

    fn parse_event(&mut self, data: &Value) -> Result<ResponseChunk, ResponseError> {
        if let Some(error) = parse_error_event(data) {
            return Ok(ResponseChunk::error(error));
        }

        let meta = &data["meta_info"];
        let reason = &meta["finish_reason"];
        if reason["type"] == "abort" {
            return Ok(ResponseChunk::error(parse_abort(reason)));
        }

        let total = parse_count(&meta["completion_tokens"])
            .ok_or(ResponseError::Missing("completion_tokens"))?;
        // Later events repeat the prompt's logprobs.
        let prompt_logprobs = if self.num_prompt_logprobs > 0 && self.num_received == 0 {
            parse_prompt_logprobs(meta)?
        } else {
            Vec::new()
        };

        let mut tokens = self.parse_new_tokens(data, total as usize)?;
        let cached_tokens = parse_count(&meta["cached_tokens"])
            .filter(|_| !std::mem::replace(&mut self.cached_reported, true));

        let end = match reason["type"].as_str() {
            None => None,
            Some("length") => Some(StreamEnd::Length),
            Some("stop") => {
                // Some servers omit the matched stop token.
                if let Ok(matched) = parse_token_id(&reason["matched"])
                    && tokens.last().is_none_or(|last| last.id != matched)
                {
                    tokens.push(SampledToken::without_logprobs(matched));
                }
                Some(StreamEnd::Stop {
                    has_stop_token: !tokens.is_empty(),
                })
            }
            Some(other) => return Err(ResponseError::FinishReason(other.to_owned())),
        };

        Ok(ResponseChunk {
            tokens,
            cached_tokens,
            end,
            pass_through: None,
            prompt_logprobs,
        })
    }
}

fn parse_prompt_logprobs(meta: &Value) -> Result<Vec<SampledToken>, ResponseError> {
    let parse_token = |(index, entry): (usize, &Value)| {
        let top = array_items(&meta["input_top_logprobs"][index]);
        Ok(SampledToken {
            id: parse_token_id(&entry[1])?,
            logprob: entry[0].as_f64().map(|logprob| logprob as f32),
            top: top.iter().map(parse_logprob).collect::<Result<_, _>>()?,
        })
    };
    let entries = array_items(&meta["input_token_logprobs"]);
    entries.iter().enumerate().map(parse_token).collect()
}

fn parse_abort(reason: &Value) -> SequenceError {
    let message: String = reason["message"]
        .as_str()
        .unwrap_or("the server aborted the request")
        .chars()
        .take(300)
        .collect();
    classify_error(reason["status_code"].as_u64(), message)
}

/// Parses a `[logprob, token_id, text]` entry.
fn parse_logprob(entry: &Value) -> Result<TokenLogprob, ResponseError> {
    let logprob = entry[0].as_f64().unwrap_or(f64::NEG_INFINITY) as f32;
    Ok(TokenLogprob {
        id: parse_token_id(&entry[1])?,
        logprob,
    })
}
