//! The server span of a request.

use starling_ids::RequestId;
use starling_records::RequestRecord;
use starling_telemetry::request_span;
use tracing::Span;
use tracing::field::{Empty, display};

/// If tracing is on, replaces `trace_parent` with the new span.
pub(super) fn start(
    method: &str,
    request_id: RequestId,
    trace_parent: &mut Option<String>,
) -> Span {
    let span = request_span!(
        trace_parent.as_deref(),
        "request",
        otel.kind = "server",
        http.request.method = method,
        starling.request.id = %request_id,
        http.route = Empty,
        http.response.status_code = Empty,
        starling.tenant = Empty,
        gen_ai.provider.name = Empty,
        gen_ai.operation.name = Empty,
        gen_ai.request.model = Empty,
        gen_ai.usage.input_tokens = Empty,
        gen_ai.usage.cache_read.input_tokens = Empty,
        gen_ai.usage.output_tokens = Empty,
        gen_ai.latency.time_to_first_token = Empty,
    );
    starling_telemetry::inject_trace_parent(&span, trace_parent);
    span
}

pub(super) fn complete(span: &Span, record: &RequestRecord, error_label: Option<&'static str>) {
    let route = record.route.as_deref();
    span.record("http.route", route);
    if !record.tenant.is_empty() {
        span.record("starling.tenant", &record.tenant);
    }

    let operation = route.and_then(gen_ai_operation);
    let name = match (operation.zip(record.model.as_ref()), route) {
        (Some((operation, model)), _) => {
            span.record("gen_ai.provider.name", "starling");
            span.record("gen_ai.operation.name", operation);
            span.record("gen_ai.request.model", display(model));
            format!("{operation} {model}")
        }
        (None, Some(route)) => format!("{} {route}", record.method),
        (None, None) => record.method.to_string(),
    };
    starling_telemetry::set_span_name(span, name);

    for (field, tokens) in [
        ("gen_ai.usage.input_tokens", record.tokens.prompt),
        ("gen_ai.usage.cache_read.input_tokens", record.tokens.cached),
        ("gen_ai.usage.output_tokens", record.tokens.output),
    ] {
        span.record(field, tokens.map(u64::cast_signed));
    }
    let ttft_secs = record.ttft_ms.map(|ms| ms / 1e3);
    span.record("gen_ai.latency.time_to_first_token", ttft_secs);
    span.record(
        "http.response.status_code",
        record.http_status.map(i64::from),
    );

    // By the HTTP semantic conventions, a 4xx status is no error of a server span.
    let error = match record.http_status {
        Some(500..) => Some("server_error"),
        Some(400..) => None,
        _ => error_label,
    };
    if let Some(error) = error {
        starling_telemetry::record_error(span, error);
    }
}

/// Returns a route's `gen_ai.operation.name`.
fn gen_ai_operation(route: &str) -> Option<&'static str> {
    match route {
        "/v1/chat/completions"
        | "/v1/chat/completions/batch"
        | "/v1/responses"
        | "/v1/messages" => Some("chat"),
        "/v1/completions" | "/inference/v1/generate" | "/generate" => Some("text_completion"),
        "/v1/embeddings" | "/v2/embed" => Some("embeddings"),
        "/v1/rerank" | "/v2/rerank" | "/rerank" => Some("rerank"),
        "/invocations" => Some("generate_content"),
        _ => None,
    }
}
