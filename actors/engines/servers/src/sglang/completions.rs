//! Completions through `/generate` with `input_ids` and `output_ids`.
//!
//! Each event carries all output tokens so far, or only the new ones with
//! `--incremental-streaming-output`. In both modes, `completion_tokens` gives the position of the
//! new tokens. A cumulative list can extend beyond that count, because a lagging server appends to
//! the list until it serializes the event.
//!
//! Priority is not sent because servers without priority scheduling reject it.

use std::ops::Range;
use std::sync::Arc;

use serde_json::{Value, json};
use starling_engine::{SequenceError, SequenceRequest};
use starling_ids::TokenId;
use starling_protocol::sampling::{SampledToken, TokenLogprob};

use crate::shared::protocol::json_fields::{
    add_extended_sampling, array_items, cache_salt, check_list_length, classify_error,
    max_event_entries, num_top_logprobs, parse_count, parse_token_id, remaining_min_tokens,
};
use crate::shared::protocol::routed_experts;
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

    let mut body = json!({"sampling_params": params, "stream": true});
    if let Some(top) = num_top_logprobs(request) {
        body["return_logprob"] = json!(true);
        let scores_prompt = request.sampling.prompt_logprobs.is_some();
        body["logprob_start_len"] = json!(if scores_prompt { 0 } else { -1 });
        body["top_logprobs_num"] = json!(top);
    }
    if let Some(experts) = request.sampling.routed_experts {
        body["return_routed_experts"] = json!(true);
        body["routed_experts_start_len"] = json!(experts.start);
    }

    select_cache(&mut body, request, context);

    Ok(HttpRequest::new("/generate", body).with_prompt("input_ids", request.prompt.clone()))
}

/// Sets the adapter and the cache salt.
pub(super) fn select_cache(
    body: &mut Value,
    request: &SequenceRequest,
    context: &RequestContext<'_>,
) {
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
}

#[derive(Debug)]
struct SglangParser {
    num_received: usize,
    last_token: Option<TokenId>,
    cached_reported: bool,
    logprobs: Option<u8>,
    scores_prompt: bool,
    max_event_entries: usize,
}

pub(super) fn create_parser(
    request: &SequenceRequest,
    _: &Arc<TextCodec>,
) -> Box<dyn ResponseParser> {
    Box::new(SglangParser {
        num_received: 0,
        last_token: None,
        cached_reported: false,
        logprobs: request.logprobs,
        scores_prompt: request.sampling.prompt_logprobs.is_some(),
        max_event_entries: max_event_entries(request),
    })
}

impl SglangParser {
    /// Returns the tokens from `num_received` up to `total`, with their logprobs.
    fn parse_new_tokens(
        &mut self,
        data: &Value,
        total: usize,
    ) -> Result<Vec<SampledToken>, ResponseError> {
        self.check_alignment(data, total)?;

        let meta = &data["meta_info"];
        let positions = self.num_received..total;
        let ids = select_entries(data, "output_ids", &positions)?;
        let chosen = match self.logprobs {
            Some(_) => select_entries(meta, "output_token_logprobs", &positions)?,
            None => &[],
        };
        let top = match self.logprobs {
            Some(1..) => select_entries(meta, "output_top_logprobs", &positions)?,
            _ => &[],
        };
        let tokens = ids
            .iter()
            .enumerate()
            .map(|(index, id)| parse_sampled_token(id, chosen.get(index), top.get(index)))
            .collect::<Result<Vec<_>, _>>()?;

        self.num_received = total;
        self.last_token = tokens.last().map(|token| token.id).or(self.last_token);
        Ok(tokens)
    }

    /// Checks that an event continues the output received so far.
    fn check_alignment(&self, data: &Value, total: usize) -> Result<(), ResponseError> {
        let ids = data["output_ids"]
            .as_array()
            .ok_or(ResponseError::Missing("output_ids"))?;
        if total < self.num_received {
            return Err(ResponseError::TokenCount {
                reported: total,
                received: self.num_received,
            });
        }
        if ids.len() < total {
            // The list is incremental.
            return Ok(());
        }

        if self
            .last_token
            .is_some_and(|last| ids[self.num_received - 1] != last)
        {
            return Err(ResponseError::Malformed(
                "output_ids that contradict an earlier event",
            ));
        }
        if !data["meta_info"]["finish_reason"].is_null() {
            check_list_length(data, "output_ids", total)?;
        }
        Ok(())
    }
}

/// Returns the entries for the output `positions` from a cumulative or an incremental list, or none
/// if `field` is absent. Some releases mix both kinds of list in one event.
fn select_entries<'a>(
    object: &'a Value,
    field: &'static str,
    positions: &Range<usize>,
) -> Result<&'a [Value], ResponseError> {
    let list = array_items(&object[field]);
    if let Some(entries) = list.get(positions.clone()) {
        return Ok(entries);
    }

    check_list_length(object, field, positions.len())?;
    Ok(list)
}

fn parse_sampled_token(
    id: &Value,
    chosen: Option<&Value>,
    top: Option<&Value>,
) -> Result<SampledToken, ResponseError> {
    let id = parse_token_id(id)?;
    let chosen = chosen.map(parse_logprob).transpose()?;
    if chosen.as_ref().is_some_and(|chosen| chosen.id != id) {
        return Err(ResponseError::Malformed("the logprob of another token"));
    }

    let top = top.map(array_items).unwrap_or_default();
    Ok(SampledToken {
        id,
        logprob: chosen.map(|chosen| chosen.logprob),
        top: top.iter().map(parse_logprob).collect::<Result<_, _>>()?,
    })
}

impl ResponseParser for SglangParser {
    fn unread_members(&self) -> &'static [&'static str] {
        &["id", "text"]
    }

    fn max_event_entries(&self) -> usize {
        self.max_event_entries
    }

    fn parse_event(&mut self, data: &Value) -> Result<ResponseChunk, ResponseError> {
        let meta = &data["meta_info"];
        let reason = &meta["finish_reason"];
        if reason["type"] == "abort" {
            return Ok(ResponseChunk::error(parse_abort(reason)));
        }

        let total = parse_count(&meta["completion_tokens"])
            .ok_or(ResponseError::Missing("completion_tokens"))?;
        // Later events repeat the prompt's logprobs.
        let prompt_logprobs = if self.scores_prompt && self.num_received == 0 {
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
            parsed: None,
            routed_experts: routed_experts::parse(&meta["routed_experts"])?,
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
    match reason["status_code"].as_u64() {
        // A pause aborts requests without a status.
        None => SequenceError::Interrupted(message),
        status => classify_error(status, message),
    }
}

/// Parses a `[logprob, token_id, text]` entry.
fn parse_logprob(entry: &Value) -> Result<TokenLogprob, ResponseError> {
    let logprob = entry[0].as_f64().unwrap_or(f64::NEG_INFINITY) as f32;
    Ok(TokenLogprob {
        id: parse_token_id(&entry[1])?,
        logprob,
    })
}
