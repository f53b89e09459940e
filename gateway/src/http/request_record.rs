//! The access log line and the server span of one HTTP request.
//!
//! A record exists only if the access log or tracing is on. The handler and the response body share
//! it, and both outputs are completed when the last owner drops it.

use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::body::Body;
use axum::extract::MatchedPath;
use hyper::{Method, Request, StatusCode};
use parking_lot::Mutex;
use starling_ids::{ModelId, RequestId};
use starling_telemetry::{ACCESS_LOG_TARGET, request_span};
use tracing::Span;
use tracing::field::{Empty, display};

use crate::chat::parse::Usage;

/// The error label of a request whose client disconnected.
pub(crate) const CANCELLED: &str = "cancelled";

/// The status logged if the client disconnects before the response headers, as in nginx.
const CLIENT_CLOSED_REQUEST: u16 = 499;

/// What the gateway has learned about a request so far.
#[derive(Debug, Default)]
pub(crate) struct RequestSummary {
    pub(crate) tenant: Option<String>,
    /// A served model, never the client's unvalidated text.
    pub(crate) model: Option<ModelId>,
    pub(crate) status: Option<StatusCode>,
    /// The code of an error that ended the stream after the status was sent.
    pub(crate) stream_error: Option<&'static str>,
    pub(crate) usage: Option<Usage>,
    pub(crate) ttft: Option<Duration>,
}

/// A handle to a request's record. Clones share the record.
#[derive(Debug, Clone, Default)]
pub(crate) struct RequestRecord(Option<Arc<SharedRecord>>);

#[derive(Debug)]
struct SharedRecord {
    request_id: RequestId,
    method: &'static str,
    /// The route template. The path itself may contain anything.
    route: Option<MatchedPath>,
    trace_parent: Option<String>,
    arrived_at: Instant,
    access_log: bool,
    span: Span,
    summary: Mutex<RequestSummary>,
}

impl RequestRecord {
    /// Starts a record, except for probes, scrapes and the dashboard. If tracing is on, replaces
    /// `trace_parent` with the request's span.
    pub(crate) fn start(
        request: &Request<Body>,
        request_id: RequestId,
        trace_parent: &mut Option<String>,
        access_log: bool,
    ) -> Self {
        if is_monitoring_path(request.uri().path()) {
            return Self(None);
        }

        let span = request_span!(
            trace_parent.as_deref(),
            "request",
            otel.kind = "server",
            http.request.method = method_name(request.method()),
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

        if span.is_disabled() && !access_log {
            return Self(None);
        }

        starling_telemetry::inject_trace_parent(&span, trace_parent);
        Self(Some(Arc::new(SharedRecord {
            request_id,
            method: method_name(request.method()),
            route: request.extensions().get().cloned(),
            trace_parent: trace_parent.clone(),
            arrived_at: Instant::now(),
            access_log,
            span,
            summary: Mutex::default(),
        })))
    }

    /// Calls `update` if the request is recorded.
    pub(crate) fn update(&self, update: impl FnOnce(&mut RequestSummary)) {
        if let Some(record) = &self.0 {
            update(&mut record.summary.lock());
        }
    }
}

impl SharedRecord {
    fn route(&self) -> Option<&str> {
        self.route.as_ref().map(MatchedPath::as_str)
    }

    fn write_access_log(&self, summary: &RequestSummary) {
        let status = summary.status.map(|status| status.as_u16());
        tracing::info!(
            target: ACCESS_LOG_TARGET,
            request = %self.request_id,
            method = self.method,
            route = self.route(),
            model = summary.model.as_ref().map(ModelId::as_str),
            tenant = summary.tenant.as_deref(),
            status = status.unwrap_or(CLIENT_CLOSED_REQUEST),
            error = summary.stream_error,
            prompt_tokens = summary.usage.map(|usage| usage.prompt_tokens),
            cached_tokens = summary.usage.map(|usage| usage.cached_tokens),
            output_tokens = summary.usage.map(|usage| usage.completion_tokens),
            ttft_ms = summary.ttft.map(to_millis),
            duration_ms = to_millis(self.arrived_at.elapsed()),
            trace_id = self.trace_parent.as_deref().and_then(starling_telemetry::trace_id),
            "request finished"
        );
    }

    fn complete_span(&self, summary: &RequestSummary) {
        let span = &self.span;
        span.record("http.route", self.route());
        span.record("starling.tenant", summary.tenant.as_deref());

        let operation = self.route().and_then(gen_ai_operation);
        let name = match (operation.zip(summary.model.as_ref()), self.route()) {
            (Some((operation, model)), _) => {
                span.record("gen_ai.provider.name", "starling");
                span.record("gen_ai.operation.name", operation);
                span.record("gen_ai.request.model", display(model));
                format!("{operation} {model}")
            }
            (None, Some(route)) => format!("{} {route}", self.method),
            (None, None) => self.method.to_owned(),
        };
        starling_telemetry::set_span_name(span, name);

        if let Some(usage) = summary.usage {
            for (field, tokens) in [
                ("gen_ai.usage.input_tokens", usage.prompt_tokens),
                ("gen_ai.usage.cache_read.input_tokens", usage.cached_tokens),
                ("gen_ai.usage.output_tokens", usage.completion_tokens),
            ] {
                span.record(field, i64::try_from(tokens).ok());
            }
        }

        let ttft_secs = summary.ttft.map(|ttft| ttft.as_secs_f64());
        span.record("gen_ai.latency.time_to_first_token", ttft_secs);
        let status_code = summary.status.map(|status| i64::from(status.as_u16()));
        span.record("http.response.status_code", status_code);

        let error = match summary.status {
            None => Some(CANCELLED),
            Some(status) if status.is_server_error() => Some("server_error"),
            Some(_) => summary.stream_error,
        };
        if let Some(error) = error {
            starling_telemetry::record_error(span, error);
        }
    }
}

impl Drop for SharedRecord {
    fn drop(&mut self) {
        let summary = std::mem::take(self.summary.get_mut());
        if self.access_log {
            self.write_access_log(&summary);
        }
        if !self.span.is_disabled() {
            self.complete_span(&summary);
        }
    }
}

fn is_monitoring_path(path: &str) -> bool {
    matches!(
        path,
        "/health" | "/ready" | "/live" | "/ping" | "/metrics" | "/ui"
    ) || path.starts_with("/ui/")
}

/// Maps methods that no route accepts to `_OTHER`, as the HTTP semantic conventions allow.
fn method_name(method: &Method) -> &'static str {
    let known = ["POST", "GET", "DELETE", "HEAD", "OPTIONS"];
    let name = known.into_iter().find(|name| *name == method.as_str());
    name.unwrap_or("_OTHER")
}

/// Returns a route's `gen_ai.operation.name`.
fn gen_ai_operation(route: &str) -> Option<&'static str> {
    match route {
        "/v1/chat/completions" | "/v1/responses" | "/v1/messages" => Some("chat"),
        "/v1/completions" | "/inference/v1/generate" | "/generate" => Some("text_completion"),
        "/v1/embeddings" => Some("embeddings"),
        "/v1/rerank" | "/v2/rerank" | "/rerank" => Some("rerank"),
        "/invocations" => Some("generate_content"),
        _ => None,
    }
}

fn to_millis(duration: Duration) -> f64 {
    duration.as_micros() as f64 / 1e3
}
