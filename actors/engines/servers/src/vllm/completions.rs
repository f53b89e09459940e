//! Completions through `/v1/completions` with token IDs and `return_token_ids` (0.10.2 and later).
//!
//! The final usage event has the cached token count if the server runs with
//! `--enable-prompt-tokens-details`. Priority is not sent because servers without priority
//! scheduling reject it.

use itertools::Itertools;
use serde_json::{Value, json};
use starling_engine::{SequenceError, SequenceRequest};
use starling_ids::TokenId;
use starling_protocol::sampling::{SampledToken, TokenLogprob};

use crate::shared::api::capabilities::GrammarDeferral;
use crate::shared::protocol::json_fields::{
    add_extended_sampling, array_items, cache_salt, check_list_length, check_token_count,
    max_event_entries, num_top_logprobs, parse_count, parse_optional_token_ids, parse_token_id,
    remaining_min_tokens,
};
use crate::shared::protocol::routed_experts;
use crate::shared::protocol::types::{
    HttpRequest, RequestContext, RequestError, ResponseChunk, ResponseError, ResponseParser,
    StreamEnd,
};

const PATH: &str = "/v1/completions";
/// The only output that the grammar probe allows. No model starts its reasoning with it.
const PROBE_OUTPUT: &str = "~";
const OLD_RELEASE: ResponseError =
    ResponseError::OldRelease("response has no token_ids; vLLM 0.10.2 or later is required");

pub(super) fn build_request(
    request: &SequenceRequest,
    context: &RequestContext<'_>,
) -> Result<HttpRequest, RequestError> {
    let stop = &request.stop;
    let mut body = json!({
        "max_tokens": stop.max_tokens,
        "min_tokens": remaining_min_tokens(request),
        "stop_token_ids": &stop.token_ids,
        "stream": true,
        "stream_options": {"include_usage": true},
        "return_token_ids": true,
        "skip_special_tokens": false,
        "add_special_tokens": false,
    });

    if let Some(model) = request.adapter.as_deref().or(context.model) {
        body["model"] = json!(model);
    }
    add_extended_sampling(&mut body, request, "seed");
    // Only the server knows its `--override-generation-config`, unless it has token routes. The
    // endpoint for media and routed experts does not apply even the model's defaults.
    if request.media.is_empty()
        && request.sampling.routed_experts.is_none()
        && let Some(fields) = body.as_object_mut()
    {
        for name in request.sampling.omitted.names() {
            fields.shift_remove(name);
        }
    }
    if let Some(salt) = cache_salt(request, context.seed) {
        body["cache_salt"] = json!(salt);
    }

    if request.sampling.prompt_logprobs.is_some() {
        // vLLM streams prompt logprobs only as part of an echo, and 0.36 not along with token IDs.
        body["echo"] = json!(true);
        body["return_token_ids"] = json!(false);
    }
    if let Some(top) = num_top_logprobs(request) {
        body["logprobs"] = json!(top);
        // Key `top_logprobs` by token ID, because different tokens can decode to the same text.
        body["return_tokens_as_token_ids"] = json!(true);
    }
    if let Some(experts) = request.sampling.routed_experts {
        body["routed_experts_prompt_start"] = json!(experts.start);
    }

    Ok(HttpRequest::new(PATH, body).with_prompt("prompt", request.prompt.clone()))
}

/// With `--reasoning-parser`, vLLM defers a grammar until the reasoning has ended.
pub(super) const GRAMMAR_DEFERRAL: GrammarDeferral = GrammarDeferral {
    probe: |prompt| {
        let body = json!({
            "max_tokens": 1,
            "temperature": 0,
            "structured_outputs": {"choice": [PROBE_OUTPUT]},
        });
        HttpRequest::new(PATH, body).with_prompt("prompt", prompt)
    },
    is_deferred: |response| {
        let output = response["choices"][0]["text"].as_str();
        output.is_some_and(|text| text.trim() != PROBE_OUTPUT)
    },
    replace_prompt: |request, prompt, max_tokens| {
        request.set_prompt("prompt", prompt);
        request.body["max_tokens"] = json!(max_tokens);
        // These describe the old prompt.
        request.body["kv_transfer_params"] = Value::Null;
    },
};

/// Response parser that holds back the final chunk until the trailing usage event has supplied the
/// cached token count.
#[derive(Debug)]
struct VllmParser {
    final_chunk: Option<ResponseChunk>,
    cached: Option<u32>,
    num_received: usize,
    echoes_prompt: bool,
    num_prompt_tokens: usize,
    max_event_entries: usize,
}

pub(super) fn create_parser(request: &SequenceRequest) -> Box<dyn ResponseParser> {
    Box::new(VllmParser {
        final_chunk: None,
        cached: None,
        num_received: 0,
        echoes_prompt: request.sampling.prompt_logprobs.is_some(),
        num_prompt_tokens: request.prompt.len(),
        max_event_entries: max_event_entries(request),
    })
}

impl VllmParser {
    /// Returns the echoed prompt, if the event has it, and the new tokens.
    fn parse_ids(&self, choice: &Value) -> Result<(Vec<TokenId>, Vec<TokenId>), ResponseError> {
        let ids = &choice["token_ids"];
        if self.echoes_prompt
            && let Some(names) = choice["logprobs"]["tokens"].as_array()
        {
            let names = names.iter().map(|name| name.as_str().unwrap_or_default());
            let mut echoed: Vec<_> = names.map(parse_token_name).try_collect()?;
            let num_echoed = if self.num_received == 0 {
                self.num_prompt_tokens
            } else {
                0
            };
            let new = echoed.split_off(num_echoed.min(echoed.len()));
            return Ok((echoed, new));
        }

        if ids.is_null() && choice["text"].as_str().is_some_and(|text| !text.is_empty()) {
            return Err(OLD_RELEASE);
        }
        Ok((Vec::new(), parse_optional_token_ids(ids)?))
    }

    /// Checks the trailing usage event, which may count a stop token that the server did not send.
    fn check_usage(&self, usage: &Value) -> Result<(), ResponseError> {
        let end = self
            .final_chunk
            .as_ref()
            .and_then(|chunk| chunk.end.as_ref());
        let omits_stop_token = end
            == Some(&StreamEnd::Stop {
                has_stop_token: false,
            });
        if omits_stop_token && usage["completion_tokens"] == self.num_received + 1 {
            return Ok(());
        }
        check_token_count(usage, self.num_received)
    }
}

impl ResponseParser for VllmParser {
    fn unread_members(&self) -> &'static [&'static str] {
        &[
            "id",
            "object",
            "created",
            "model",
            "index",
            "stop_reason",
            "prompt_token_ids",
        ]
    }

    fn parse_event(&mut self, data: &Value) -> Result<ResponseChunk, ResponseError> {
        self.cached =
            parse_count(&data["usage"]["prompt_tokens_details"]["cached_tokens"]).or(self.cached);
        let Some(choice) = data["choices"].get(0) else {
            return Ok(match self.check_usage(&data["usage"]) {
                Ok(()) => ResponseChunk::default(),
                // The output already forwarded is in doubt, so a failover must not resume from it.
                Err(error) => ResponseChunk::error(SequenceError::rejected(error)),
            });
        };

        let (echoed_ids, ids) = self.parse_ids(choice)?;
        if self.final_chunk.is_some() && !ids.is_empty() {
            return Err(ResponseError::Malformed("tokens after the finish reason"));
        }
        self.num_received += ids.len();

        let num_scored = echoed_ids.len() + ids.len();
        check_list_length(&choice["logprobs"], "token_logprobs", num_scored)?;
        let prompt_logprobs = attach_logprobs(&echoed_ids, &choice["logprobs"], 0)?;
        check_list_length(&choice["logprobs"], "content", ids.len())?;
        let sampled = match choice["logprobs"]["content"].as_array() {
            Some(entries) => ids.iter().zip(entries).map(parse_entry).try_collect()?,
            None => attach_logprobs(&ids, &choice["logprobs"], echoed_ids.len())?,
        };

        let end = match choice["finish_reason"].as_str() {
            None => {
                return Ok(ResponseChunk {
                    tokens: sampled,
                    prompt_logprobs,
                    ..ResponseChunk::default()
                });
            }
            Some("stop") => StreamEnd::Stop {
                has_stop_token: !sampled.is_empty(),
            },
            Some("length" | "repetition") => StreamEnd::Length,
            Some(other) => return Err(ResponseError::FinishReason(other.to_owned())),
        };

        // A repeated finish reason must not replace the tokens that came with the first.
        self.final_chunk.get_or_insert(ResponseChunk {
            tokens: sampled,
            end: Some(end),
            routed_experts: routed_experts::parse(&choice["routed_experts"])?,
            prompt_logprobs,
            ..ResponseChunk::default()
        });
        Ok(ResponseChunk::default())
    }

    fn max_event_entries(&self) -> usize {
        self.max_event_entries
    }

    fn finish(&mut self) -> ResponseChunk {
        let final_chunk = self.final_chunk.take().unwrap_or_default();
        ResponseChunk {
            cached_tokens: self.cached,
            ..final_chunk
        }
    }
}

/// Pairs `ids` with the entries of `payload` from index `start`.
fn attach_logprobs(
    ids: &[TokenId],
    payload: &Value,
    start: usize,
) -> Result<Vec<SampledToken>, ResponseError> {
    let parse_token = |(index, &id): (usize, &TokenId)| {
        let logprob = payload["token_logprobs"][index].as_f64();
        let candidates = payload["top_logprobs"][index].as_object();
        let mut top = Vec::new();
        for (name, logprob) in candidates.into_iter().flatten() {
            top.push(parse_logprob(name, logprob)?);
        }
        top.sort_by(|a, b| b.logprob.total_cmp(&a.logprob));
        Ok(SampledToken {
            id,
            logprob: logprob.map(|value| value as f32),
            top,
        })
    };
    (start..).zip(ids).map(parse_token).collect()
}

/// Parses a token's logprobs in the format of the endpoint for [media](super::generate).
fn parse_entry((&id, entry): (&TokenId, &Value)) -> Result<SampledToken, ResponseError> {
    let logprob = |entry: &Value| entry["logprob"].as_f64().map(|value| value as f32);
    let mut top = Vec::new();
    for candidate in array_items(&entry["top_logprobs"]) {
        top.push(TokenLogprob {
            id: parse_token_id(&candidate["token_id"])?,
            logprob: logprob(candidate).unwrap_or(f32::NEG_INFINITY),
        });
    }
    top.sort_by(|a, b| b.logprob.total_cmp(&a.logprob));

    let logprob = logprob(entry);
    Ok(SampledToken { id, logprob, top })
}

/// Parses a name such as `token_id:17`.
fn parse_token_name(name: &str) -> Result<TokenId, ResponseError> {
    name.strip_prefix("token_id:")
        .and_then(|id| id.parse().ok())
        .ok_or_else(|| ResponseError::LogprobKey(name.to_owned()))
}

/// Parses a `top_logprobs` entry.
fn parse_logprob(name: &str, logprob: &Value) -> Result<TokenLogprob, ResponseError> {
    Ok(TokenLogprob {
        id: parse_token_name(name)?,
        logprob: logprob.as_f64().unwrap_or(f64::NEG_INFINITY) as f32,
    })
}
