//! `starling requests ID`: prints a request's record and routing decisions.

use itertools::Itertools;
use starling_protocol::attempt_log::{AttemptPurpose, AttemptRecord};
use starling_protocol::cache_miss::CacheMiss;
use starling_protocol::decision::AttemptStatus;
use starling_records::RequestRecord;

use super::decision::{describe_decision, format_cache_miss, format_kv_source, format_session};
use crate::admin::{AdminMessage, ExplainResponse};
use crate::cli::admin::args::{AdminArgs, print_failures, print_json};
use crate::cli::error::CliError;
use crate::cli::table;

pub(crate) async fn explain_request(admin: &AdminArgs, id: &str) -> Result<(), CliError> {
    let message = |reply| AdminMessage::Explain(id.to_owned(), reply);
    let response: ExplainResponse = admin.call(message).await?;
    print_failures("", &response.missing);
    if admin.json {
        return print_json(&response);
    }
    if response.records.is_empty() && response.decisions.is_empty() {
        return Err(CliError::Failed(describe_absence(id, &response)));
    }

    let records = response.records.iter();
    let records = records.map(|(gateway, record)| describe_record(gateway, record).join("\n"));
    let decisions = response.decisions.iter().map(|(router, decision)| {
        let is_recorded = (response.records.iter()).any(|(_, it)| it.request == decision.request);
        describe_decision(router, decision, is_recorded).join("\n")
    });
    table::print_line(&records.chain(decisions).join("\n\n"));
    Ok(())
}

fn describe_absence(id: &str, response: &ExplainResponse) -> String {
    let kept = match response.kept_since {
        _ if !response.missing.is_empty() => "not every node answered".to_owned(),
        Some(time) => format!("the running gateways have all of their records since {time:.0}"),
        None => "the running gateways have no records".to_owned(),
    };
    format!(
        "no request with the ID {id:?} was found; {kept}. A record is kept for \
         --request-records-secs, and only by the gateway that served the request"
    )
}

fn describe_record(gateway: &str, record: &RequestRecord) -> Vec<String> {
    let mut lines = vec![format!(
        "request {}: {}",
        record.request,
        describe_status(record)
    )];
    lines.extend(
        record
            .error
            .iter()
            .map(|error| format!("reason: {}", printable(&error.reason))),
    );

    let route = record.route.as_deref().unwrap_or("to an unknown path");
    let time = record.arrived_at;
    lines.push(format!(
        "{} {route} at {time:.3}, gateway {gateway}",
        record.method
    ));

    let model = record.model.as_ref().map(ToString::to_string);
    let groups = [
        vec![
            ("x-request-id", record.client_request_id.as_deref()),
            ("response", record.response_id.as_deref()),
            ("trace", record.trace_id.as_deref()),
        ],
        vec![
            ("client", record.client.as_deref()),
            ("forwarded for", record.forwarded_for.as_deref()),
            ("tenant", Some(&record.tenant)),
            ("key", Some(&record.key)),
            ("model", model.as_deref()),
        ],
    ];
    for fields in groups {
        let format = |(name, value): (_, Option<&str>)| {
            let value = value.filter(|value| !value.is_empty())?;
            Some(format!("{name} {}", printable(value)))
        };
        let line = fields.into_iter().filter_map(format).join(", ");
        lines.extend(Some(line).filter(|line| !line.is_empty()));
    }

    lines.extend(
        record
            .waits
            .iter()
            .map(|wait| format_wait(wait.at("gateway"))),
    );
    for (number, attempt) in (1..).zip(&record.attempts) {
        lines.push(describe_attempt(number, attempt));
        let details = describe_details(attempt, record).into_iter();
        lines.extend(details.map(|line| format!("  {line}")));
    }
    if record.omitted_attempts > 0 {
        lines.push(format!(
            "{} more attempts were not recorded",
            record.omitted_attempts
        ));
    }
    lines.extend(describe_outcome(record));
    lines
}

fn describe_status(record: &RequestRecord) -> String {
    let ms = record.duration_ms;
    match (record.status, &record.error, record.http_status) {
        (AttemptStatus::Running, ..) => format!("running for {ms:.0} ms"),
        (_, Some(error), Some(status @ 400..)) => {
            format!("failed after {ms:.0} ms with HTTP {status}, {}", error.code)
        }
        (_, Some(error), _) => format!("failed in mid-stream after {ms:.0} ms with {}", error.code),
        (AttemptStatus::Stopped, ..) => {
            format!("stopped after {ms:.0} ms, because the client left or cancelled it")
        }
        _ => format!("completed in {ms:.0} ms"),
    }
}

fn describe_attempt(number: u32, attempt: &AttemptRecord) -> String {
    let mut line = format!("attempt {number}");
    if attempt.purpose != AttemptPurpose::Start {
        line += &format!(" ({})", attempt.purpose.to_string().replace('_', " "));
    }
    line += &match &attempt.worker {
        Some(worker) => format!(" on {worker}"),
        None => ", without a worker".to_owned(),
    };

    line += &format!(", from {:.0} ms: {}", attempt.started_ms, attempt.status);
    if let Some(ended_ms) = attempt.ended_ms {
        line += &format!(" at {ended_ms:.0} ms");
    }
    if let Some(reason) = &attempt.reason {
        line += &format!(": {}", printable(reason));
    }
    line
}

fn describe_details(attempt: &AttemptRecord, record: &RequestRecord) -> Vec<String> {
    let mut lines = Vec::from_iter(attempt.all_waits().map(format_wait));
    let Some(sent_ms) = attempt.sent_ms else {
        return lines;
    };

    if attempt.router.is_none() {
        lines.push("the gateway selected the worker, because no router could".to_owned());
    }
    lines.extend(attempt.route.session.as_ref().map(format_session));
    lines.extend(attempt.source.as_ref().map(format_kv_source));
    let cached = record
        .tokens
        .cached
        .unwrap_or(0)
        .try_into()
        .unwrap_or(u32::MAX);
    let misses = CacheMiss::beyond(&attempt.route.cache_misses, cached);
    lines.extend(misses.iter().map(format_cache_miss));

    let started_ms = sent_ms + attempt.worker_wait_ms.unwrap_or(0.0);
    lines.push(match attempt.first_output_ms {
        Some(ms) => format!(
            "the engine's first output took {:.0} ms",
            (ms - started_ms).max(0.0)
        ),
        None => {
            let ms = attempt.ended_ms.unwrap_or(record.duration_ms) - sent_ms;
            format!("the worker had the request for {ms:.0} ms without output")
        }
    });
    lines
}

fn describe_outcome(record: &RequestRecord) -> Option<String> {
    let tokens = record.tokens;
    let count = |count: Option<u64>| count.map_or("unknown".to_owned(), |it| it.to_string());
    let ttft = record.ttft_ms.map(|ms| format!(", TTFT {ms:.0} ms"));
    tokens.output.map(|output| {
        format!(
            "outcome: {} prompt tokens, {} cached, {output} output tokens{}",
            count(tokens.prompt),
            count(tokens.cached),
            ttft.unwrap_or_default()
        )
    })
}

fn format_wait((place, reason, ms): (&str, &str, f64)) -> String {
    format!("waited {ms:.0} ms at the {place} for {reason}")
}

/// Clients and engines wrote parts of a record, which must not control the terminal.
fn printable(text: &str) -> String {
    text.replace(char::is_control, " ")
}
