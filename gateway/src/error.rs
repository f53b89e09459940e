//! Maps every request error to an HTTP status and an OpenAI error envelope.
//!
//! [`RequestError::to_api_error`] holds the whole mapping. Invalid requests get a 4xx status that
//! names the offending field.

use std::time::Duration;

use axum::response::{IntoResponse, Response};
use bytes::BytesMut;
use hyper::StatusCode;
use hyper::header::{CONTENT_TYPE, HeaderName, HeaderValue, RETRY_AFTER};
use starling_batches::BatchError;
use starling_protocol::attempt_log::without_details;
use starling_protocol::generate::GenerateError;
use thiserror::Error;

use crate::chat::encode::json_writer;
use crate::chat::parse::FrameError;
use crate::chat::render::PromptError;
use crate::chat::validate::ValidationError;
use crate::limits::tenant_capacity::QuotaError;

/// An HTTP, authentication or admission error.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub(crate) enum HttpError {
    #[error("the request body is larger than {limit} bytes (--max-body-size)")]
    BodyTooLarge {
        /// Counted after transfer decoding.
        limit: usize,
    },
    #[error("the request body did not arrive within {0:?} (--body-timeout-secs)")]
    BodyTimeout(Duration),
    #[error("the request body is incomplete")]
    IncompleteBody,
    #[error("the Content-Type must be application/json, not {0:?}")]
    UnsupportedContentType(String),
    #[error("the Content-Encoding {0:?} is not supported; send the body uncompressed")]
    UnsupportedEncoding(String),
    #[error("no route for {method} {path}")]
    UnknownRoute {
        method: String,
        /// Truncated to 200 characters.
        path: String,
    },
    #[error("method {method} is not allowed for {path}")]
    MethodNotAllowed {
        method: String,
        /// Truncated to 200 characters.
        path: String,
    },
    #[error(
        "a valid API key is needed: send it as `Authorization: Bearer KEY` or `x-api-key: KEY`"
    )]
    Unauthorized,
    #[error("the header {header} needs an API key with the scope {scope:?}")]
    Forbidden {
        header: &'static str,
        scope: &'static str,
    },
    #[error("viewing the cluster requires an API key with the scope \"view\"")]
    MissingViewScope,
    #[error(
        "this node has no API keys, and needs them because other nodes or an engine use keys, or because its address is public; start it with --api-keys-file, or use a gateway that has the file"
    )]
    MissingKeyFile,
    #[error("this route requires an API key with the scope \"admin\"; see --api-keys-file")]
    MissingAdminScope,
    #[error("the origin {0:?} is not allowed; add it to --allowed-origins")]
    OriginNotAllowed(String),
    #[error("the host {0:?} is not allowed; add its name to --allowed-hosts")]
    HostNotAllowed(String),
    #[error("the header {name} {rule}")]
    InvalidHeader { name: String, rule: String },
    /// The concurrency, connection or memory quota is exceeded.
    #[error(transparent)]
    Quota(#[from] QuotaError),
    #[error("this gateway is shutting down; send the request again")]
    ShuttingDown,
    /// Holds the field that refers to the response or item.
    #[error(
        "`{0}` was not found: the response was not stored, has expired, or was deleted, evicted or \
         lost with its gateways; to continue the conversation, send all of it in `input`"
    )]
    NotStored(String),
    #[error(
        "a gateway that stores the response is unreachable, or cannot write to its disk; retry later, \
         and see `starling status`"
    )]
    StoreUnreachable,
    #[error(
        "the gateways have discarded events that this stream has sent, as they can after a network \
         partition; read the response again from its start"
    )]
    EventsDiscarded,
    #[error(
        "the response store has no room for the request: its input exceeds the tenant's share, or \
         running background responses fill the store; shorten the input, retry when some have ended, \
         or raise --response-store-size"
    )]
    StoreFull,
    #[error(
        "the running background responses, with this one, have outgrown the response store; run fewer \
         at once, lower `max_output_tokens`, or raise --response-store-size"
    )]
    StoreOutgrown,
    #[error(
        "the response's gateway was lost, and no other could continue the response; send the request again"
    )]
    NotResumable,
    #[error(transparent)]
    Batch(#[from] BatchError),
}

/// Any error that fails a request.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub(crate) enum RequestError {
    #[error(transparent)]
    Http(#[from] HttpError),
    #[error(transparent)]
    Validation(#[from] ValidationError),
    #[error(transparent)]
    Prompt(#[from] PromptError),
    #[error(transparent)]
    Generate(#[from] GenerateError),
    #[error(transparent)]
    Frame(#[from] FrameError),
    /// No token arrived within the stream idle timeout.
    #[error("no token was generated for {0:?}; retry, or raise --stream-idle-timeout-secs")]
    StreamIdle(Duration),
    /// The client fell behind while the gateway's stream buffer was full.
    #[error(
        "the client fell behind and the stream buffer is full; read faster, or raise --stream-buffer-size"
    )]
    SlowReader,
    /// An error about a field of the typed request, which the client's API calls `param`.
    #[error("{}", rename_field(&.error.to_string(), .error, .param))]
    Renamed { error: Box<Self>, param: String },
}

impl From<BatchError> for RequestError {
    fn from(error: BatchError) -> Self {
        Self::Http(error.into())
    }
}

fn rename_field(message: &str, error: &RequestError, param: &str) -> String {
    let field = format!("`{}`", error.param().unwrap_or(param));
    message.replace(&field, &format!("`{param}`"))
}

/// An error as reported to the client.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ApiError {
    /// The HTTP status. Unused once streaming has started, when the error is sent as a final SSE
    /// event.
    pub status: StatusCode,
    /// Machine-readable error code.
    pub code: &'static str,
    /// The offending request field.
    pub param: Option<String>,
    /// Describes the error.
    pub message: String,
    /// Replaces `message` in the request's record, if that may quote the request.
    pub recorded_reason: Option<String>,
    /// The suggested retry delay.
    pub retry_after: Option<Duration>,
}

const DEFAULT_RETRY_AFTER: Duration = Duration::from_secs(1);

impl RequestError {
    fn status_and_code(&self) -> (StatusCode, &'static str) {
        match self {
            Self::Http(error) => map_http_error(error),
            Self::Validation(error) => (StatusCode::BAD_REQUEST, error.code()),
            Self::Prompt(error) => map_prompt_error(error),
            Self::Generate(error) => map_generate_error(error),
            Self::StreamIdle(_) => (StatusCode::GATEWAY_TIMEOUT, "stream_idle_timeout"),
            Self::SlowReader => (StatusCode::REQUEST_TIMEOUT, "slow_reader"),
            Self::Frame(FrameError::MalformedToolCall) => {
                (StatusCode::INTERNAL_SERVER_ERROR, "malformed_tool_call")
            }
            Self::Frame(_) => (StatusCode::INTERNAL_SERVER_ERROR, "engine_error"),
            Self::Renamed { error, .. } => error.status_and_code(),
        }
    }

    pub(crate) fn to_api_error(&self) -> ApiError {
        let (status, code) = self.status_and_code();
        let retryable =
            status == StatusCode::SERVICE_UNAVAILABLE || status == StatusCode::TOO_MANY_REQUESTS;
        let retry_after = match self {
            Self::Generate(
                GenerateError::Overloaded { retry_after_ms, .. }
                | GenerateError::TenantLimit { retry_after_ms, .. },
            ) => Duration::from_millis(*retry_after_ms),
            _ => DEFAULT_RETRY_AFTER,
        };

        ApiError {
            status,
            code,
            param: self.param().map(str::to_owned),
            message: self.to_string(),
            recorded_reason: self.describe_without_quotes(),
            retry_after: retryable.then_some(retry_after),
        }
    }

    /// Returns `None` if the message has no text from the request's path or body, apart from names.
    fn describe_without_quotes(&self) -> Option<String> {
        // The gateway's own rules put what they repeat in quotes, or after a colon.
        let before_quotes = |rule: &str| {
            let rule = rule.split(['"', '\'', '`', ':']).next().unwrap_or_default();
            rule.trim_end().trim_end_matches(", not").to_owned()
        };
        let reason = match self {
            Self::Renamed { error, param } => {
                return Some(rename_field(
                    &error.describe_without_quotes()?,
                    error,
                    param,
                ));
            }
            Self::Validation(ValidationError::Value { param, rule }) => {
                return Some(format!("`{param:.100}` {}", before_quotes(rule)));
            }
            Self::Http(HttpError::InvalidHeader { name, rule }) => {
                return Some(format!("the header {name} {}", before_quotes(rule)));
            }
            Self::Validation(ValidationError::Json { .. }) => "the body is not valid JSON",
            Self::Http(HttpError::UnknownRoute { .. }) => "no route has this path",
            Self::Http(HttpError::MethodNotAllowed { .. }) => {
                "the route does not allow this method"
            }
            Self::Prompt(PromptError::Rejected(_)) => "the chat template refused the messages",
            Self::Prompt(PromptError::Untokenizable(_)) => "the prompt cannot be tokenized",
            Self::Prompt(PromptError::Model { .. }) => {
                "the model's chat template or tokenizer failed"
            }
            _ if self.is_engine_context_overflow() => "the engine found the prompt too long",
            Self::Generate(GenerateError::Invalid { param, .. }) => {
                let field = param.as_ref().map(|param| format!(" ({param:.100})"));
                let field = field.unwrap_or_default();
                return Some(format!(
                    "a router, worker or engine found the request invalid{field}"
                ));
            }
            Self::Generate(GenerateError::Unavailable(reason)) => {
                let reason = without_details(reason).to_owned();
                return Some(GenerateError::Unavailable(reason).to_string());
            }
            Self::Generate(GenerateError::Internal(reason)) => without_details(reason),
            _ => return None,
        };
        Some(reason.to_owned())
    }

    /// Returns the offending request field or header.
    pub(crate) fn param(&self) -> Option<&str> {
        match self {
            Self::Validation(error) => error.param(),
            Self::Http(HttpError::NotStored(param)) | Self::Renamed { param, .. } => Some(param),
            Self::Prompt(
                PromptError::NoTemplate
                | PromptError::Media
                | PromptError::Rejected(_)
                | PromptError::TemplateLimit(_),
            ) => Some("messages"),
            Self::Prompt(PromptError::UnsupportedToolFormat) => Some("tools"),
            Self::Prompt(PromptError::TooLong { param, .. }) => Some(param),
            Self::Prompt(PromptError::Empty) => Some("prompt"),
            Self::Generate(GenerateError::UnknownModel(_)) => Some("model"),
            Self::Generate(GenerateError::UnknownAdapter { .. }) => Some(ADAPTER_HEADER),
            Self::Generate(GenerateError::Invalid { param, .. }) => param.as_deref(),
            _ => None,
        }
    }

    /// Whether the gateway, a worker or an engine found the prompt too long.
    pub(crate) fn is_context_overflow(&self) -> bool {
        self.status_and_code().1 == "context_length_exceeded"
    }

    /// Whether a remote engine rejected the request for exceeding the context length.
    pub(crate) fn is_engine_context_overflow(&self) -> bool {
        matches!(self, Self::Generate(GenerateError::Invalid { message, .. })
            if reports_context_overflow(message))
    }

    /// Whether a worker or its engine rejected the request because of the parameter `name`.
    pub(crate) fn is_rejected_param(&self, name: &str) -> bool {
        matches!(self, Self::Generate(GenerateError::Invalid { message, param, .. })
            if param.as_deref() == Some(name) || message.contains(name))
    }
}

/// Recognizes the wording of vLLM, SGLang and llama.cpp, which have no common error code.
fn reports_context_overflow(message: &str) -> bool {
    const PHRASES: [&str; 3] = [
        "maximum context length",
        "the model's context length",
        "exceeds the available context size",
    ];
    PHRASES.iter().any(|phrase| message.contains(phrase))
}

fn map_http_error(error: &HttpError) -> (StatusCode, &'static str) {
    match error {
        HttpError::BodyTooLarge { .. } => (StatusCode::PAYLOAD_TOO_LARGE, "request_too_large"),
        HttpError::BodyTimeout(_) => (StatusCode::REQUEST_TIMEOUT, "request_timeout"),
        HttpError::IncompleteBody => (StatusCode::BAD_REQUEST, "incomplete_body"),
        HttpError::UnsupportedContentType(_) => (
            StatusCode::UNSUPPORTED_MEDIA_TYPE,
            "unsupported_content_type",
        ),
        HttpError::UnsupportedEncoding(_) => (
            StatusCode::UNSUPPORTED_MEDIA_TYPE,
            "unsupported_content_encoding",
        ),
        HttpError::UnknownRoute { .. } => (StatusCode::NOT_FOUND, "unknown_url"),
        HttpError::MethodNotAllowed { .. } => {
            (StatusCode::METHOD_NOT_ALLOWED, "method_not_allowed")
        }
        HttpError::Unauthorized => (StatusCode::UNAUTHORIZED, "invalid_api_key"),
        HttpError::Forbidden { .. }
        | HttpError::MissingAdminScope
        | HttpError::MissingViewScope => (StatusCode::FORBIDDEN, "missing_scope"),
        HttpError::MissingKeyFile => (StatusCode::FORBIDDEN, "missing_key_file"),
        HttpError::OriginNotAllowed(_) => (StatusCode::FORBIDDEN, "origin_not_allowed"),
        HttpError::HostNotAllowed(_) => (StatusCode::FORBIDDEN, "host_not_allowed"),
        HttpError::InvalidHeader { .. } => (StatusCode::BAD_REQUEST, "invalid_header"),
        HttpError::Quota(error) => match error {
            QuotaError::Exhausted(_) => (StatusCode::SERVICE_UNAVAILABLE, "overloaded"),
            QuotaError::TenantShare(_) => (StatusCode::TOO_MANY_REQUESTS, "rate_limit_exceeded"),
            QuotaError::TooLarge(_) => (StatusCode::PAYLOAD_TOO_LARGE, "request_too_large"),
        },
        HttpError::NotStored(param) if param == "previous_response_id" => {
            (StatusCode::BAD_REQUEST, "previous_response_not_found")
        }
        HttpError::NotStored(_) => (StatusCode::NOT_FOUND, "not_found"),
        HttpError::StoreUnreachable | HttpError::EventsDiscarded => {
            (StatusCode::SERVICE_UNAVAILABLE, "store_unreachable")
        }
        HttpError::StoreFull | HttpError::StoreOutgrown => {
            (StatusCode::TOO_MANY_REQUESTS, "rate_limit_exceeded")
        }
        HttpError::NotResumable => (StatusCode::INTERNAL_SERVER_ERROR, "gateway_lost"),
        HttpError::ShuttingDown => (StatusCode::SERVICE_UNAVAILABLE, "shutting_down"),
        HttpError::Batch(error) => map_batch_error(error),
    }
}

fn map_batch_error(error: &BatchError) -> (StatusCode, &'static str) {
    match error {
        BatchError::FileNotFound | BatchError::BatchNotFound => {
            (StatusCode::NOT_FOUND, "not_found")
        }
        BatchError::NotAnInput => (StatusCode::BAD_REQUEST, "invalid_value"),
        BatchError::FileTooLarge => (StatusCode::PAYLOAD_TOO_LARGE, "request_too_large"),
        // Only the client can free space, so a retry would upload the file again in vain.
        BatchError::StoreFull(_) | BatchError::TooManyFiles => {
            (StatusCode::BAD_REQUEST, "storage_limit_exceeded")
        }
        BatchError::TooManyBatches => (StatusCode::TOO_MANY_REQUESTS, "rate_limit_exceeded"),
        // SDKs would retry a 409.
        BatchError::NotCancellable(_) => (StatusCode::BAD_REQUEST, "batch_not_cancellable"),
        BatchError::NoStore => (StatusCode::FORBIDDEN, "no_batch_store"),
        BatchError::Unavailable => (StatusCode::SERVICE_UNAVAILABLE, "store_unreachable"),
    }
}

fn map_prompt_error(error: &PromptError) -> (StatusCode, &'static str) {
    match error {
        PromptError::NoTemplate => (StatusCode::BAD_REQUEST, "no_chat_template"),
        PromptError::Rejected(_) | PromptError::Empty | PromptError::Untokenizable(_) => {
            (StatusCode::BAD_REQUEST, "invalid_value")
        }
        PromptError::NoTokenizer
        | PromptError::Media
        | PromptError::UnsupportedToolFormat
        | PromptError::UnsupportedReasoningFormat => (StatusCode::BAD_REQUEST, "unsupported_value"),
        PromptError::TooLong { .. } => (StatusCode::BAD_REQUEST, "context_length_exceeded"),
        PromptError::TemplateLimit(_) => (StatusCode::BAD_REQUEST, "template_limit_exceeded"),
        PromptError::Model { .. } | PromptError::TimeLimit(_) | PromptError::Interrupted => {
            (StatusCode::INTERNAL_SERVER_ERROR, "model_error")
        }
    }
}

fn map_generate_error(error: &GenerateError) -> (StatusCode, &'static str) {
    match error {
        GenerateError::UnknownModel(_) => (StatusCode::NOT_FOUND, "model_not_found"),
        GenerateError::UnknownAdapter { .. } => (StatusCode::NOT_FOUND, "adapter_not_found"),
        GenerateError::Invalid { message, .. } if reports_context_overflow(message) => {
            (StatusCode::BAD_REQUEST, "context_length_exceeded")
        }
        GenerateError::Invalid { .. } => (StatusCode::BAD_REQUEST, "invalid_value"),
        GenerateError::ContextLength { .. } => (StatusCode::BAD_REQUEST, "context_length_exceeded"),
        GenerateError::Overloaded { .. } => (StatusCode::SERVICE_UNAVAILABLE, "overloaded"),
        GenerateError::TenantLimit { .. } => (StatusCode::TOO_MANY_REQUESTS, "rate_limit_exceeded"),
        GenerateError::Unavailable(_) => (StatusCode::SERVICE_UNAVAILABLE, "no_worker"),
        GenerateError::WorkerLost { .. } => (StatusCode::BAD_GATEWAY, "worker_lost"),
        GenerateError::Quarantined(_) => (StatusCode::UNPROCESSABLE_ENTITY, "request_quarantined"),
        GenerateError::Deadline => (StatusCode::GATEWAY_TIMEOUT, "deadline_exceeded"),
        GenerateError::Internal(_) => (StatusCode::INTERNAL_SERVER_ERROR, "internal_error"),
    }
}

impl ApiError {
    /// Describes the error for records and logs, without anything that may quote the prompt.
    pub(crate) fn reason(&self) -> &str {
        self.recorded_reason.as_ref().unwrap_or(&self.message)
    }

    /// Returns the envelope's `type` field.
    pub(crate) fn error_type(&self) -> &'static str {
        match self.status {
            StatusCode::UNAUTHORIZED => "authentication_error",
            StatusCode::FORBIDDEN => "permission_error",
            StatusCode::TOO_MANY_REQUESTS => "rate_limit_error",
            status if status.is_client_error() => "invalid_request_error",
            _ => "server_error",
        }
    }

    /// Writes the error envelope without a trailing newline.
    pub(crate) fn write_json(&self, out: &mut BytesMut) {
        out.extend_from_slice(b"{\"error\":{\"message\":");
        json_writer::write_string(out, &self.message);
        out.extend_from_slice(b",\"type\":");
        json_writer::write_string(out, self.error_type());
        out.extend_from_slice(b",\"param\":");
        match &self.param {
            Some(param) => json_writer::write_string(out, param),
            None => out.extend_from_slice(b"null"),
        }
        out.extend_from_slice(b",\"code\":");
        json_writer::write_string(out, self.code);
        out.extend_from_slice(b"}}");
    }

    /// Writes the error envelope as a server-sent event.
    pub(crate) fn write_event(&self, out: &mut BytesMut) {
        out.extend_from_slice(b"data: ");
        self.write_json(out);
        out.extend_from_slice(b"\n\n");
    }

    /// Builds the response. The error is attached as an extension, so that other APIs can use their own envelope.
    pub(crate) fn to_response(&self) -> Response {
        let mut body = BytesMut::with_capacity(256);
        self.write_json(&mut body);
        let mut response = (self.status, [JSON_CONTENT_TYPE], body).into_response();
        if let Some(delay) = self.retry_after {
            // Round up to at least one second.
            let seconds = delay.as_millis().div_ceil(1_000).max(1) as u64;
            response.headers_mut().insert(RETRY_AFTER, seconds.into());
        }
        response.extensions_mut().insert(self.clone());
        response
    }
}

pub(crate) const JSON_CONTENT_TYPE: (HeaderName, HeaderValue) =
    (CONTENT_TYPE, HeaderValue::from_static("application/json"));

/// Selects a LoRA adapter and restricts routing to workers that have it.
pub(crate) const ADAPTER_HEADER: &str = "x-starling-adapter";

#[cfg(test)]
mod tests {
    use starling_ids::{ModelId, NodeId, WorkerId};

    use super::*;

    #[test]
    fn envelope_matches_the_openai_format() {
        let error = RequestError::Generate(GenerateError::Invalid {
            message: "no \"x\"".into(),
            param: Some("x".into()),
        });
        let mut body = BytesMut::new();
        error.to_api_error().write_json(&mut body);
        let value: serde_json::Value = serde_json::from_slice(&body).expect("JSON");
        let expected = serde_json::json!({"error":
            {"message": "no \"x\"", "type": "invalid_request_error", "param": "x", "code": "invalid_value"}});
        assert_eq!(value, expected);
    }

    #[test]
    fn generate_errors_map_to_status_codes() {
        let model = ModelId::new("m").expect("valid");
        let worker = WorkerId {
            node: NodeId::new("n").expect("valid"),
            index: 0,
        };

        let table = [
            (
                GenerateError::UnknownAdapter {
                    model: model.clone(),
                    adapter: "a".into(),
                    available: Vec::new(),
                },
                404,
            ),
            (GenerateError::UnknownModel(model), 404),
            (
                GenerateError::Invalid {
                    message: String::new(),
                    param: None,
                },
                400,
            ),
            (
                GenerateError::ContextLength {
                    prompt: 2,
                    context: 1,
                },
                400,
            ),
            (
                GenerateError::Overloaded {
                    reason: "all workers are busy".to_owned(),
                    retry_after_ms: 1,
                },
                503,
            ),
            (
                GenerateError::TenantLimit {
                    reason: String::new(),
                    retry_after_ms: 1,
                },
                429,
            ),
            (GenerateError::Unavailable(String::new()), 503),
            (
                GenerateError::WorkerLost {
                    worker,
                    reason: String::new(),
                },
                502,
            ),
            (GenerateError::Deadline, 504),
            (GenerateError::Internal(String::new()), 500),
        ];

        for (error, status) in table {
            assert_eq!(
                RequestError::Generate(error).to_api_error().status.as_u16(),
                status
            );
        }

        let busy = RequestError::Generate(GenerateError::Overloaded {
            reason: "all workers are busy".to_owned(),
            retry_after_ms: 1_200,
        })
        .to_api_error()
        .to_response();
        assert_eq!(busy.headers()[RETRY_AFTER], "2");
    }
}
