//! Writes a request's line in the access log.

use itertools::Itertools;
use starling_ids::ModelId;
use starling_protocol::attempt_log::AttemptRecord;
use starling_records::RequestRecord;
use starling_telemetry::ACCESS_LOG_TARGET;

/// The status logged if the client disconnects before the response headers, as in nginx.
const CLIENT_CLOSED_REQUEST: u16 = 499;

/// The reasons for these errors repeat a name that only the client chose, and logs travel further than
/// records do.
const UNLOGGED_REASONS: [&str; 2] = ["model_not_found", "adapter_not_found"];

pub(super) fn write(record: &RequestRecord, error_label: Option<&'static str>) {
    let error = record.error.as_ref();
    let error = error.filter(|error| !UNLOGGED_REASONS.contains(&&*error.code));
    let worker = record.last_sent().and_then(|last| last.worker.as_ref());
    let attempts = record.attempts.iter().map(describe_attempt).join("; ");
    let describe_wait = |(place, reason, ms)| format!("{ms:.0} ms at the {place} for {reason}");
    let waits = record.all_waits().map(describe_wait).join("; ");

    tracing::info!(
        target: ACCESS_LOG_TARGET,
        request = %record.request,
        client_request_id = record.client_request_id,
        response_id = record.response_id,
        client = record.client,
        forwarded_for = record.forwarded_for,
        method = &*record.method,
        route = record.route,
        model = record.model.as_ref().map(ModelId::as_str),
        tenant = non_empty(&record.tenant),
        key = non_empty(&record.key),
        status = record.http_status.unwrap_or(CLIENT_CLOSED_REQUEST),
        error = error_label,
        reason = error.map(|error| error.reason.as_str()),
        worker = worker.map(display),
        attempts = non_empty(&attempts),
        waits = non_empty(&waits),
        prompt_tokens = record.tokens.prompt,
        cached_tokens = record.tokens.cached,
        output_tokens = record.tokens.output,
        ttft_ms = record.ttft_ms,
        duration_ms = record.duration_ms,
        trace_id = record.trace_id,
        "request finished"
    );
}

fn describe_attempt(attempt: &AttemptRecord) -> String {
    let worker = attempt.worker.as_ref();
    let worker = worker.map_or_else(|| "no worker".to_owned(), ToString::to_string);
    match &attempt.reason {
        Some(reason) => format!("{worker} {} ({reason})", attempt.status),
        None => format!("{worker} {}", attempt.status),
    }
}

fn non_empty(text: &str) -> Option<&str> {
    Some(text).filter(|text| !text.is_empty())
}
