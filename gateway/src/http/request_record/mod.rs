//! The record of one HTTP request, from which its stored record, its access log line and its server
//! span are made.
//!
//! The handler and the response body share the record, and all three are completed when the last
//! owner drops it.

mod access_log;
mod span;

use std::net::IpAddr;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use axum::body::Body;
use axum::extract::MatchedPath;
use axum::response::Response;
use hyper::{HeaderMap, Method, Request, StatusCode};
use itertools::Itertools;
use jiff::Timestamp;
use parking_lot::Mutex;
use starling_ids::{ModelId, RequestId};
use starling_protocol::attempt_log::{AttemptLog, Attempts, add_wait, to_ms};
use starling_protocol::decision::{AttemptStatus, Wait};
use starling_records::{
    Attribution, Failure, Recorder, RequestRecord, RunningKey, RunningRequest, TokenCounts,
};
use tracing::Span;

use crate::GatewayConfig;
use crate::chat::parse::Usage;
use crate::error::ApiError;

const MAX_REASON_CHARS: usize = 400;
const MAX_FORWARDED_FOR_BYTES: usize = 256;

/// The `POST` routes that run no model.
const UTILITY_ROUTE_ENDINGS: [&str; 6] = [
    "tokenize", "_tokens", "/cancel", "/render", "/files", "/batches",
];

/// The address of a request's connection, as a request extension.
#[derive(Debug, Clone, Copy)]
pub(crate) struct ClientAddress(pub(crate) IpAddr);

/// Why a response did not complete.
#[derive(Debug, Clone)]
pub(crate) enum Interruption {
    Disconnected,
    Failed { code: &'static str, reason: String },
}

impl From<&ApiError> for Interruption {
    fn from(error: &ApiError) -> Self {
        Self::Failed {
            code: error.code,
            reason: format!("{:.MAX_REASON_CHARS$}", error.reason()),
        }
    }
}

/// Who sent a request, once its API key has been accepted.
#[derive(Debug, Clone, Default)]
pub(crate) struct Sender {
    pub(crate) tenant: String,
    pub(crate) key_name: String,
}

/// What the gateway has learned about a request so far.
#[derive(Debug, Clone, Default)]
pub(crate) struct RequestSummary {
    pub(crate) is_inference: bool,
    pub(crate) sender: Option<Sender>,
    pub(crate) client_request_id: Option<String>,
    pub(crate) response_id: Option<String>,
    /// A served model, never the client's unvalidated text.
    pub(crate) model: Option<ModelId>,
    pub(crate) status: Option<StatusCode>,
    pub(crate) interruption: Option<Interruption>,
    pub(crate) ttft: Option<Duration>,
    /// Whether another gateway will continue the response if the record ends now.
    pub(crate) is_left_to_successor: bool,
    /// By [part](RecordHandle::part).
    usage: Vec<Usage>,
    waits: Vec<Wait>,
    forwarded_for: Option<String>,
}

/// A handle to a request's record. Clones share the record.
#[derive(Debug, Clone, Default)]
pub(crate) struct RecordHandle {
    shared: Option<Arc<SharedRecord>>,
    part: usize,
}

#[derive(Debug)]
struct SharedRecord {
    request_id: RequestId,
    method: &'static str,
    route: Option<MatchedPath>,
    client: Option<IpAddr>,
    trace_parent: Option<String>,
    arrived_at: Instant,
    arrival_time: Timestamp,
    recorder: Option<(Arc<Recorder>, RunningKey)>,
    access_log: bool,
    span: Span,
    summary: Mutex<RequestSummary>,
    attempts: AttemptLog,
}

/// Adds its lifetime to a record's waits.
pub(crate) struct WaitGuard<'a> {
    record: &'a RecordHandle,
    reason: &'static str,
    since: Instant,
}

impl RecordHandle {
    /// Starts a record, except for probes, scrapes and the dashboard. If tracing is on, replaces
    /// `trace_parent` with the request's span.
    pub(crate) fn start(
        request: &Request<Body>,
        request_id: RequestId,
        trace_parent: &mut Option<String>,
        config: &GatewayConfig,
    ) -> Self {
        if is_monitoring_path(request.uri().path()) {
            return Self::default();
        }
        let method = method_name(request.method());
        let span = span::start(method, request_id, trace_parent);
        if span.is_disabled() && !config.access_log && config.recorder.is_none() {
            return Self::default();
        }

        let route = request.extensions().get::<MatchedPath>().cloned();
        let summary = RequestSummary {
            is_inference: method == "POST" && route.as_ref().is_some_and(runs_model),
            forwarded_for: forwarded_for(request.headers()),
            ..RequestSummary::default()
        };
        let arrived_at = Instant::now();
        let now = Timestamp::now();

        let shared = Arc::new_cyclic(|record: &Weak<SharedRecord>| {
            let begin =
                |recorder: &Arc<Recorder>| (recorder.clone(), recorder.begin(record.clone()));
            SharedRecord {
                request_id,
                method,
                route,
                client: (request.extensions().get()).map(|ClientAddress(address)| *address),
                trace_parent: trace_parent.clone(),
                arrived_at,
                // The file's index has this resolution.
                arrival_time: Timestamp::from_microsecond(now.as_microsecond()).unwrap_or(now),
                recorder: config.recorder.as_ref().map(begin),
                access_log: config.access_log,
                span,
                summary: Mutex::new(summary),
                attempts: AttemptLog::new(arrived_at),
            }
        });
        Self {
            shared: Some(shared),
            part: 0,
        }
    }

    /// Returns the handle for one conversation of a batch, whose usage adds to that of the others.
    pub(crate) fn part(&self, part: usize) -> Self {
        Self {
            shared: self.shared.clone(),
            part,
        }
    }

    /// Replaces the usage of this handle's part.
    pub(crate) fn set_usage(&self, usage: Usage) {
        self.update(|summary| {
            let num_parts = summary.usage.len().max(self.part + 1);
            summary.usage.resize(num_parts, Usage::default());
            summary.usage[self.part] = usage;
        });
    }

    /// Calls `update` if the request is recorded.
    pub(crate) fn update(&self, update: impl FnOnce(&mut RequestSummary)) {
        if let Some(record) = &self.shared {
            update(&mut record.summary.lock());
        }
    }

    /// Records the status of `response`, and the error that it carries.
    pub(crate) fn record_response(&self, response: &Response) {
        self.update(|summary| {
            summary.status = Some(response.status());
            if let Some(error) = response.extensions().get::<ApiError>() {
                summary.interruption = Some(error.into());
            }
        });
    }

    pub(crate) fn attempts(&self) -> AttemptLog {
        let record = self.shared.as_ref();
        record
            .map(|record| record.attempts.clone())
            .unwrap_or_default()
    }

    /// Records a wait for `reason`, which lasts until the result is dropped.
    pub(crate) fn wait_for(&self, reason: &'static str) -> WaitGuard<'_> {
        WaitGuard {
            record: self,
            reason,
            since: Instant::now(),
        }
    }
}

impl RequestSummary {
    /// Returns the label of the request's error in the access log and in its span.
    fn error_label(&self) -> Option<&'static str> {
        match (&self.interruption, self.status) {
            (Some(Interruption::Failed { code, .. }), _) => Some(code),
            (Some(Interruption::Disconnected), _) | (None, None) => Some("cancelled"),
            (None, Some(_)) => None,
        }
    }
}

impl Drop for WaitGuard<'_> {
    fn drop(&mut self) {
        let time = self.since.elapsed();
        (self.record).update(|summary| add_wait(&mut summary.waits, self.reason, time));
    }
}

impl SharedRecord {
    /// Describes the request as one that ends now.
    fn to_record(&self, summary: RequestSummary, attempts: Attempts) -> RequestRecord {
        let (status, error) = match (summary.interruption, summary.status) {
            (Some(Interruption::Failed { code, reason }), _) => {
                let code = code.into();
                (AttemptStatus::Failed, Some(Failure { code, reason }))
            }
            (Some(Interruption::Disconnected), _) | (None, None) => (AttemptStatus::Stopped, None),
            (None, Some(_)) => (AttemptStatus::Completed, None),
        };
        let sender = summary.sender.unwrap_or_default();
        let trace_id = self
            .trace_parent
            .as_deref()
            .and_then(starling_telemetry::trace_id);
        let tokens = count_tokens(&summary.usage, &attempts);

        RequestRecord {
            request: self.request_id,
            client_request_id: summary.client_request_id,
            response_id: summary.response_id,
            trace_id: trace_id.map(str::to_owned),
            arrived_at: self.arrival_time,
            method: self.method.into(),
            route: self.route.as_ref().map(|route| route.as_str().to_owned()),
            is_inference: summary.is_inference,
            client: self
                .client
                .map(|address| address.to_canonical().to_string()),
            forwarded_for: summary.forwarded_for,
            tenant: sender.tenant,
            key: sender.key_name,
            model: summary.model,
            status,
            http_status: summary.status.map(|status| status.as_u16()),
            error,
            tokens,
            ttft_ms: summary.ttft.map(to_ms),
            duration_ms: to_ms(self.arrived_at.elapsed()),
            waits: summary.waits,
            attempts: attempts.records,
            omitted_attempts: attempts.num_omitted,
        }
    }
}

impl RunningRequest for SharedRecord {
    fn snapshot(&self) -> RequestRecord {
        let summary = self.summary.lock().clone();
        RequestRecord {
            status: AttemptStatus::Running,
            ..self.to_record(summary, self.attempts.snapshot())
        }
    }
}

impl Drop for SharedRecord {
    fn drop(&mut self) {
        let summary = std::mem::take(self.summary.get_mut());
        let attribution = match summary.sender {
            None => Attribution::Unidentified,
            Some(_) if summary.is_left_to_successor => Attribution::Successor,
            Some(_) => Attribution::Sender,
        };
        let error_label = summary.error_label();
        let mut record = self.to_record(summary, self.attempts.take());
        // The task that reads ahead for a slow client may not have dropped its stream yet.
        for attempt in &mut record.attempts {
            attempt.end(AttemptStatus::Stopped, None, record.duration_ms);
        }

        if self.access_log {
            access_log::write(&record, error_label);
        }
        if !self.span.is_disabled() {
            span::complete(&self.span, &record, error_label);
        }
        if let Some((recorder, key)) = &self.recorder {
            recorder.finish(*key, record, attribution);
        }
    }
}

/// A response has to give numbers, so [`Usage`] has 0 where an engine has reported nothing.
fn count_tokens(parts: &[Usage], attempts: &Attempts) -> TokenCounts {
    let total = |count: fn(&Usage) -> u64| parts.iter().map(count).sum1::<u64>();
    let is_cache_reported = (attempts.records.iter()).any(|attempt| attempt.reports_cached_tokens);
    TokenCounts {
        prompt: total(|usage| usage.prompt_tokens).filter(|count| *count > 0),
        cached: total(|usage| usage.cached_tokens).filter(|count| *count > 0 || is_cache_reported),
        output: total(|usage| usage.completion_tokens),
    }
}

fn is_monitoring_path(path: &str) -> bool {
    matches!(
        path,
        "/health" | "/ready" | "/live" | "/ping" | "/metrics" | "/load" | "/ui"
    ) || path.starts_with("/ui/")
}

fn runs_model(route: &MatchedPath) -> bool {
    let route = route.as_str();
    !route.starts_with("/admin") && !UTILITY_ROUTE_ENDINGS.iter().any(|end| route.ends_with(end))
}

/// Returns the header only if it looks like a list of addresses, because a client can write anything there.
fn forwarded_for(headers: &HeaderMap) -> Option<String> {
    let list = headers.get("x-forwarded-for")?.to_str().ok()?;
    let is_allowed = |byte: u8| byte.is_ascii_hexdigit() || b".:[], ".contains(&byte);
    (list.len() <= MAX_FORWARDED_FOR_BYTES && list.bytes().all(is_allowed)).then(|| list.to_owned())
}

/// Maps methods that no route accepts to `_OTHER`, as the HTTP semantic conventions allow.
fn method_name(method: &Method) -> &'static str {
    let known = ["POST", "GET", "DELETE", "HEAD", "OPTIONS"];
    let name = known.into_iter().find(|name| *name == method.as_str());
    name.unwrap_or("_OTHER")
}
