//! Serializes the `usage` and `metrics` objects of a completion.

use std::time::Duration;

use bytes::BytesMut;
use serde_json::Value;

use super::json_writer;
use crate::chat::parse::Usage;

pub(crate) fn write_usage(out: &mut BytesMut, usage: &Usage) {
    out.extend_from_slice(b"{\"prompt_tokens\":");
    json_writer::write_integer(out, usage.prompt_tokens);
    out.extend_from_slice(b",\"completion_tokens\":");
    json_writer::write_integer(out, usage.completion_tokens);
    out.extend_from_slice(b",\"total_tokens\":");
    json_writer::write_integer(out, usage.total_tokens());
    out.extend_from_slice(b",\"prompt_tokens_details\":{\"cached_tokens\":");
    json_writer::write_integer(out, usage.cached_tokens);
    out.extend_from_slice(b"},\"completion_tokens_details\":{\"reasoning_tokens\":");
    json_writer::write_integer(out, usage.reasoning_tokens);
    out.extend_from_slice(b"}}");
}

/// Appends vLLM's `metrics` member if the request was timed. As in vLLM, a stream omits unknown
/// values, and only a stream has a time to first content.
pub(crate) fn write_metrics(out: &mut BytesMut, usage: &Usage, streaming: bool) {
    let Some(timing) = usage.timing else { return };

    let since_accepted = |at: Duration| at.saturating_sub(timing.accepted).as_secs_f64() * 1e3;
    let total_ms = since_accepted(timing.last_token);
    let ttft_ms = timing.first_token.map(since_accepted);
    let content_ms = timing
        .first_content
        .filter(|_| streaming)
        .map(since_accepted);
    let generation_ms = ttft_ms.map(|ttft_ms| total_ms - ttft_ms);
    let tokens = usage.completion_tokens as f64;
    let itl_ms = generation_ms
        .filter(|_| tokens > 1.0)
        .map(|ms| ms / (tokens - 1.0));

    let metrics = [
        ("queue_time_ms", Some(timing.accepted.as_secs_f64() * 1e3)),
        ("time_to_first_token_ms", ttft_ms),
        ("time_to_first_content_token_ms", content_ms),
        ("generation_time_ms", generation_ms),
        ("mean_itl_ms", itl_ms),
        ("tokens_per_second", Some(tokens * 1e3 / total_ms)),
    ];
    let reported = metrics
        .into_iter()
        .filter(|(_, value)| value.is_some() || !streaming);

    out.extend_from_slice(b",\"metrics\":");
    out.extend_from_slice(reported.collect::<Value>().to_string().as_bytes());
}
