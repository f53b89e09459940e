//! Completes a pass-through request for one server, and classifies the server's error responses.

use std::sync::Arc;

use bytes::Bytes;
use serde_json::json;
use starling_engine::{SequenceError, SequenceRequest};
use starling_protocol::extra_params::LLAMA_CPP_PARAMS;
use starling_protocol::multipart::FormWriter;
use starling_protocol::pass_through::{
    EXPAND_MEDIA, EngineApi, NAMED_TOOL_CHOICE, PassThroughRequest, ProcessingMode,
};

use crate::protocol::EngineProtocol;
use crate::protocol::json_fields::{cache_salt, classify_error};
use crate::protocol::types::{HttpRequest, RequestContext, RequestError};

/// Returns the fields that the worker adds to the client's. Fails if the server would silently
/// ignore part of the request.
pub(crate) fn build_request(
    protocol: EngineProtocol,
    sequence: &SequenceRequest,
    request: &PassThroughRequest,
    context: &RequestContext<'_>,
) -> Result<HttpRequest, RequestError> {
    if let Some(name) = find_unsupported(protocol, request) {
        return Err(RequestError::Unsupported(name.to_owned(), protocol));
    }

    let mut body = json!({"model": context.model});
    match &sequence.adapter {
        Some(adapter) if protocol == EngineProtocol::Sglang => body["lora_path"] = json!(adapter),
        Some(adapter) => body["model"] = json!(adapter),
        None => {}
    }

    if request.api.is_generation() {
        body["stream"] = json!(true);
        body["stream_options"] = json!({"include_usage": true});
        if matches!(protocol, EngineProtocol::Vllm | EngineProtocol::Sglang) {
            // A canceled request never receives the final usage, but must still be charged.
            body["stream_options"]["continuous_usage_stats"] = json!(true);
        }
        if !sequence.sampling.is_seed_generated {
            body["seed"] = json!(sequence.sampling.seed & (u64::MAX >> 1));
        }
    }

    if protocol == EngineProtocol::LlamaCpp {
        body["cache_prompt"] = json!(!context.has_salted_prompts);
    } else if let Some(salt) = cache_salt(sequence, context.seed) {
        body["cache_salt"] = json!(salt);
        if protocol == EngineProtocol::Sglang {
            body["extra_key"] = json!(salt);
        }
    }

    let path = match (request.api, protocol) {
        (EngineApi::Classify, EngineProtocol::Sglang) => "/v1/classify",
        // SGLang's `/tokenize` does not expand placeholders.
        (EngineApi::Tokenize, EngineProtocol::Sglang) if request.expands_media() => {
            body["max_tokens"] = json!(1);
            body["return_prompt_token_ids"] = json!(true);
            // Routers cannot identify this prompt's blocks, so no other prompt may build on them.
            body["cache_salt"] = json!(format!("probe-{}", sequence.id.0));
            EngineApi::Chat.path()
        }
        (api, _) => api.path(),
    };
    Ok(HttpRequest { path, body })
}

/// Returns the endpoint or the first field that the server does not implement as vLLM does.
fn find_unsupported(protocol: EngineProtocol, request: &PassThroughRequest) -> Option<&str> {
    use EngineProtocol::{LlamaCpp, Sglang, Trtllm, Vllm};

    if request.api.is_tokenization() && !matches!(protocol, Vllm | Sglang) {
        return Some(request.api.path());
    }

    // SGLang serves a different API under this path.
    if request.api == EngineApi::Score && protocol == Sglang {
        return Some(request.api.path());
    }

    let is_supported = |field: &str| match field {
        "no_stop_trim" | "instruct" => protocol == Sglang,
        "repeat_penalty" => protocol == LlamaCpp,
        "echo" => {
            protocol == Vllm || (protocol != LlamaCpp && request.api == EngineApi::Completions)
        }
        NAMED_TOOL_CHOICE | "dimensions" => protocol != LlamaCpp,
        "top_k" | "min_p" | "ignore_eos" => matches!(protocol, Vllm | Sglang | Trtllm | LlamaCpp),
        "repetition_penalty" | "min_tokens" | "stop_token_ids" | "skip_special_tokens" => {
            matches!(protocol, Vllm | Sglang | Trtllm)
        }
        "continue_final_message" | EXPAND_MEDIA => matches!(protocol, Vllm | Sglang),
        "add_special_tokens" if request.api.is_tokenization() => true,
        // SGLang has no such field, but continuing a message implies it.
        "add_generation_prompt" if protocol == Sglang => {
            let mut fields = request.extensions.iter();
            fields.any(|other| other == "continue_final_message")
        }
        _ if LLAMA_CPP_PARAMS.iter().any(|(name, _)| *name == field) => protocol == LlamaCpp,
        _ => protocol == Vllm,
    };

    let mut fields = request.extensions.iter().map(String::as_str);
    fields.find(|field| !is_supported(field))
}

/// Classifies an error response. Those that a client can provoke do not take the worker out of routing.
pub(crate) fn classify_response(
    protocol: EngineProtocol,
    request: &PassThroughRequest,
    status: u16,
    reason: String,
) -> SequenceError {
    match status {
        404 | 405 | 501 => SequenceError::Rejected(format!(
            "the engine does not serve {} for this model ({reason})",
            request.api.path()
        )),
        // These concern the worker's API key and the server's load, not the request.
        401 | 403 | 408 | 429 => classify_error(Some(status.into()), reason),
        400..=499 => SequenceError::Rejected(reason),
        // Servers also report unusable media with this status, and llama.cpp reports template
        // errors. `Busy` fails over, and counts against the worker only if it is nearly idle.
        500 if request.has_media || protocol == EngineProtocol::LlamaCpp => {
            SequenceError::Busy(reason)
        }
        _ => classify_error(Some(status.into()), reason),
    }
}

/// Returns a minimal request for each API that a model without a tokenizer may serve. A stalled
/// server has recovered once it completes any of them.
pub(crate) fn build_probes(mode: ProcessingMode) -> impl Iterator<Item = Arc<PassThroughRequest>> {
    const PROBES: [(EngineApi, &str); 5] = [
        (
            EngineApi::Chat,
            r#"{"messages":[{"role":"user","content":"Hi"}],"max_tokens":4}"#,
        ),
        (
            EngineApi::Completions,
            r#"{"prompt":"1, 2, 3,","max_tokens":4}"#,
        ),
        (EngineApi::Embeddings, r#"{"input":"a"}"#),
        (EngineApi::Rerank, r#"{"query":"a","documents":["b"]}"#),
        (EngineApi::Classify, r#"{"input":"a"}"#),
    ];

    PROBES
        .into_iter()
        .map(|(api, body)| (api, Bytes::from(body)))
        .chain([(EngineApi::Transcription, silent_audio_form())])
        .filter(move |(api, _)| {
            mode != ProcessingMode::Pooling || !(api.is_generation() || api.is_audio())
        })
        .map(|(api, body)| {
            Arc::new(PassThroughRequest {
                api,
                body,
                extensions: Vec::new(),
                estimated_prompt_tokens: 0,
                has_media: false,
                shape: Default::default(),
            })
        })
}

/// Returns a form with a WAV file of 0.1 s of silence: mono, 16 bits, 16 kHz.
fn silent_audio_form() -> Bytes {
    const HEADER: &[u8; 44] = b"RIFF\xa4\x0c\0\0WAVEfmt \x10\0\0\0\x01\0\x01\0\
        \x80\x3e\0\0\0\x7d\0\0\x02\0\x10\0data\x80\x0c\0\0";
    let wav = [HEADER.as_slice(), &[0; 3_200]].concat();

    let mut form = FormWriter::new("starling-probe");
    form.add_text("max_completion_tokens", "4");
    form.finish_with_file("probe.wav", &wav).into()
}
