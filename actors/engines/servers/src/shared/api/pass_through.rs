//! Completes a pass-through request for one server, and classifies the server's error responses.

use serde_json::json;
use starling_engine::{SequenceError, SequenceRequest};
use starling_protocol::pass_through::PassThroughRequest;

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
    let mut http_request = HttpRequest::new(path, body);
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
