//! Builds HTTP requests and parses response streams for each server protocol.
//!
//! Parameters that a protocol cannot express are rejected before sending ([`unsupported_param`]).
//!
//! A resumed request is sent with its earlier output appended to the prompt and its token limits
//! reduced. [`crate::resume`] handles the requests for which that is not enough.

pub(crate) mod json_fields;
mod kind;
mod llama_cpp;
pub(crate) mod media;
mod openai;
mod sglang;
pub(crate) mod structured_output;
mod trtllm;
pub(crate) mod types;
mod vllm;

use std::sync::Arc;

pub use kind::EngineProtocol;
use serde_json::json;
use starling_engine::SequenceRequest;
use starling_kv::hash::HashSeed;
use starling_protocol::extra_params::{LLAMA_CPP_PARAMS, ParamTable, VLLM_PARAMS};
use starling_protocol::media::{MEDIA_PARAM, MediaItem, Modality};
use starling_protocol::sampling::SamplingDefaults;
use types::{HttpRequest, RequestContext, RequestError, ResponseParser};

use crate::tokenizer::TextCodec;

/// Clears sampling parameters that the protocol cannot express if they equal the model's defaults,
/// so that the request is not rejected. The server applies the same defaults from its own
/// `generation_config.json`.
pub(crate) fn strip_model_defaults(
    protocol: EngineProtocol,
    request: &mut SequenceRequest,
    defaults: SamplingDefaults,
) {
    if protocol != EngineProtocol::OpenAi {
        return;
    }
    let sampling = &mut request.sampling;
    if defaults.top_k == Some(sampling.top_k) {
        sampling.top_k = 0;
    }
    if defaults.min_p == Some(sampling.min_p) {
        sampling.min_p = 0.0;
    }
    if defaults.repetition_penalty == Some(sampling.repetition_penalty) {
        sampling.repetition_penalty = 1.0;
    }
}

/// Returns the name of the first request parameter that the protocol cannot express.
pub(crate) fn unsupported_param(
    protocol: EngineProtocol,
    request: &SequenceRequest,
    seed: HashSeed,
) -> Option<&'static str> {
    let sampling = &request.sampling;
    let stop = &request.stop;
    let salted = request.hash_seed != seed;
    let is_image = |item: &MediaItem| item.media.modality == Modality::Image;

    let params: &[(bool, &'static str)] = match protocol {
        EngineProtocol::Vllm => &[],
        // SGLang tokenizes a prompt with audio or video again, which can change its tokens.
        EngineProtocol::Sglang => &[(!request.media.iter().all(is_image), MEDIA_PARAM)],
        _ if !request.media.is_empty() => &[(true, MEDIA_PARAM)],
        _ if sampling.prompt_logprobs.is_some() => &[(true, "prompt_logprobs")],
        EngineProtocol::Trtllm => &[
            (salted, "cache_salt"),
            (request.logprobs.is_some(), "logprobs"),
        ],
        EngineProtocol::LlamaCpp => &[(stop.min_tokens > 0, "min_tokens")],
        EngineProtocol::OpenAi => &[
            (salted, "cache_salt"),
            (stop.min_tokens > 0, "min_tokens"),
            (stop.ignore_eos, "ignore_eos"),
            (!stop.token_ids.is_empty(), "stop_token_ids"),
            (!sampling.logit_bias.is_empty(), "logit_bias"),
            (sampling.top_k > 0, "top_k"),
            (sampling.min_p > 0.0, "min_p"),
            (sampling.repetition_penalty != 1.0, "repetition_penalty"),
            (request.logprobs.is_some(), "logprobs"),
        ],
    };

    params
        .iter()
        .find(|(is_set, _)| *is_set)
        .map(|(_, name)| *name)
        .or_else(|| sampling.extra.find_unsupported(forwarded_params(protocol)))
}

fn forwarded_params(protocol: EngineProtocol) -> ParamTable {
    match protocol {
        EngineProtocol::Vllm => VLLM_PARAMS,
        EngineProtocol::LlamaCpp => LLAMA_CPP_PARAMS,
        EngineProtocol::Sglang | EngineProtocol::Trtllm | EngineProtocol::OpenAi => &[],
    }
}

/// Builds the completion request for a sequence.
///
/// # Errors
/// Fails if a text-only protocol is used and the prompt cannot be detokenized.
pub(crate) fn build_request(
    protocol: EngineProtocol,
    request: &SequenceRequest,
    context: &RequestContext<'_>,
) -> Result<HttpRequest, RequestError> {
    let mut http_request = match protocol {
        EngineProtocol::Vllm => vllm::build_request(request, context),
        EngineProtocol::Sglang => sglang::build_request(request, context),
        EngineProtocol::Trtllm => trtllm::build_request(request, context),
        EngineProtocol::LlamaCpp => llama_cpp::build_request(request, context),
        EngineProtocol::OpenAi => openai::build_request(request, context)?,
    };
    if let Some(constraint) = &request.structured_output {
        structured_output::insert(protocol, constraint, &mut http_request.body)?;
    }
    for (name, value) in request.sampling.extra.values(forwarded_params(protocol)) {
        http_request.body[name] = value;
    }
    Ok(http_request)
}

/// Selects a data-parallel rank in the request body, unless the protocol uses a header for that.
pub(crate) fn pin_rank(protocol: EngineProtocol, request: &mut HttpRequest, rank: u16) {
    if protocol == EngineProtocol::Sglang {
        request.body["routed_dp_rank"] = json!(rank);
        // The field's name in older releases.
        request.body["data_parallel_rank"] = json!(rank);
    }
}

pub(crate) fn response_parser(
    protocol: EngineProtocol,
    request: &SequenceRequest,
    codec: &Arc<TextCodec>,
) -> Box<dyn ResponseParser> {
    match protocol {
        EngineProtocol::Vllm => Box::new(vllm::VllmParser::new(request)),
        EngineProtocol::Sglang => Box::new(sglang::SglangParser::new(request)),
        EngineProtocol::LlamaCpp => Box::new(llama_cpp::LlamaCppParser::new(
            codec.clone(),
            request.logprobs,
        )),
        EngineProtocol::Trtllm => Box::new(trtllm::TrtllmParser::new(codec.clone())),
        EngineProtocol::OpenAi => Box::new(openai::OpenAiParser::new(codec.clone())),
    }
}

/// Builds a `/tokenize` request, or returns `None` if the protocol has no such endpoint.
pub(crate) fn tokenize_request(
    protocol: EngineProtocol,
    model: Option<&str>,
    text: &str,
) -> Option<HttpRequest> {
    let body = match protocol {
        EngineProtocol::Vllm => {
            json!({"model": model, "prompt": text, "add_special_tokens": false})
        }
        EngineProtocol::Sglang => json!({"prompt": text, "add_special_tokens": false}),
        EngineProtocol::LlamaCpp => json!({"content": text, "add_special": false}),
        EngineProtocol::Trtllm | EngineProtocol::OpenAi => return None,
    };
    Some(HttpRequest {
        path: "/tokenize",
        body,
    })
}

#[cfg(test)]
mod tests;
