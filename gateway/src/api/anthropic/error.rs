//! Anthropic's error envelope.

use axum::response::Response;
use hyper::Request;
use hyper::header::{CONTENT_LENGTH, HeaderValue};
use serde_json::{Value, json};

use crate::error::ApiError;

/// Whether the response to `request` follows Anthropic's conventions.
pub(crate) fn is_anthropic_request<B>(request: &Request<B>) -> bool {
    request.uri().path().starts_with("/v1/messages")
        || request.headers().contains_key(super::VERSION_HEADER)
}

/// Sets Anthropic's request ID header, and replaces the envelope of an error response.
pub(crate) fn adapt_response(response: &mut Response, request_id: &HeaderValue) {
    response
        .headers_mut()
        .insert("request-id", request_id.clone());
    if let Some(error) = response.extensions().get::<ApiError>() {
        let request_id = request_id.to_str().ok();
        let body = json!({"type": "error", "error": error_object(error), "request_id": request_id});
        *response.body_mut() = body.to_string().into();
        response.headers_mut().remove(CONTENT_LENGTH);
    }
}

pub(super) fn error_object(error: &ApiError) -> Value {
    let kind = match error.status.as_u16() {
        401 => "authentication_error",
        403 => "permission_error",
        404 => "not_found_error",
        413 => "request_too_large",
        429 => "rate_limit_error",
        503 => "overloaded_error",
        504 => "timeout_error",
        400..500 => "invalid_request_error",
        _ => "api_error",
    };
    let mut object = json!({"type": kind, "message": error.message});
    if error.param.as_deref() == Some("thread") {
        // On this code, the SDK's tool runner falls back to sending the whole conversation.
        object["details"] = json!({"error_code": "thread_unsupported_request"});
    }
    object
}
