//! Completes a pass-through request for one server, and classifies the server's error responses.

use std::sync::Arc;

use bytes::Bytes;
use serde_json::json;
use starling_engine::{SequenceError, SequenceRequest};
use starling_protocol::multipart::FormWriter;
use starling_protocol::pass_through::{EngineApi, PassThroughRequest, ProcessingMode};

use crate::shared::api::ServerKind;
use crate::shared::protocol::json_fields::classify_error;
use crate::shared::protocol::types::{HttpRequest, RequestContext, RequestError};

/// Returns the fields that the worker adds to the client's. Fails if the server would silently
/// ignore part of the request.
pub(crate) fn build_request(
    kind: ServerKind,
    sequence: &SequenceRequest,
    request: &PassThroughRequest,
    context: &RequestContext<'_>,
) -> Result<HttpRequest, RequestError> {
    if let Some(name) = find_unsupported(kind, request) {
        return Err(RequestError::Unsupported(name.to_owned(), kind.name));
    }

    let mut body = json!({"model": context.model});
    if request.api.is_generation() {
        body["stream"] = json!(true);
        body["stream_options"] = json!({"include_usage": true});
        if !sequence.sampling.is_seed_generated {
            body["seed"] = json!(sequence.sampling.seed & (u64::MAX >> 1));
        }
    }

    let path = request.api.path();
    let mut http_request = HttpRequest { path, body };
    kind.api
        .complete_pass_through(&mut http_request, sequence, context);
    Ok(http_request)
}

/// Returns the endpoint or the first field that the server does not implement.
fn find_unsupported(kind: ServerKind, request: &PassThroughRequest) -> Option<&str> {
    if !kind.api.serves(request.api) {
        return Some(request.api.path());
    }

    let mut fields = request.extensions.iter().map(String::as_str);
    fields.find(|field| !kind.api.honors_field(field, request))
}

/// Classifies an error response. Those that a client can provoke do not take the worker out of routing.
pub(crate) fn classify_response(
    kind: ServerKind,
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
        // Servers also report unusable media with this status. `Busy` fails over, and counts
        // against the worker only if it is nearly idle.
        500 if request.has_media || kind.capabilities.reports_template_errors_as_500 => {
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
