//! Sends one completion request and streams the response to the engine.
//!
//! Unless canceled, the task always sends a final chunk. [`super::watchdog`] enforces the timeouts.

use std::time::Duration;

use serde_json::Value;
use starling_engine::SequenceError;
use starling_metrics::Metric;
use tokio::time::timeout;

use crate::http::{HttpError, HttpResponse};
use crate::protocol::fields::error_message;
use crate::protocol::types::{ResponseChunk, StreamEnd};
use crate::sse::SseDecoder;
use crate::task_context::{EventSender, IoEvent, IoRequest, TaskContext};

/// Timeout for reading the body of an error response.
const ERROR_BODY_TIMEOUT: Duration = Duration::from_secs(5);

pub(crate) async fn run(context: &TaskContext, request: IoRequest, sender: &EventSender) {
    let IoRequest {
        id,
        http_request,
        mut parser,
        ..
    } = request;
    let mut outcome = "ok";
    let result = async {
        let response = context
            .client
            .post(http_request.path, &http_request.body)
            .await?;
        if response.status() != 200 {
            return Ok(Some(parse_error_response(response).await));
        }
        read_stream(response, |data| {
            let chunk = match data {
                Some(data) => parser.parse_event(data),
                None => Ok(parser.finish()),
            };
            let chunk =
                chunk.unwrap_or_else(|reason| error_chunk(SequenceError::Unavailable(reason)));
            if let Some(StreamEnd::Error(error)) = &chunk.end {
                outcome = outcome_label(error);
            }
            let is_last = chunk.end.is_some();
            async move {
                sender.send(IoEvent::Chunk(id, chunk)).await;
                is_last
            }
        })
        .await
    };
    let result: Result<Option<SequenceError>, HttpError> = result.await;
    let error = match result {
        Ok(None) => None,
        Ok(Some(error)) => Some(error),
        Err(error) => {
            context.health_check_trigger.notify_one();
            Some(SequenceError::Unavailable(format!(
                "{} at {}: {error}",
                context.protocol,
                context.client.base_url()
            )))
        }
    };
    let outcome = error.as_ref().map_or(outcome, outcome_label);
    metrics::counter!(Metric::EngineRequests.name(), "engine" => context.protocol.label(), "outcome" => outcome)
        .increment(1);
    if let Some(error) = error {
        sender.send(IoEvent::Chunk(id, error_chunk(error))).await;
    }
}

fn outcome_label(error: &SequenceError) -> &'static str {
    match error {
        SequenceError::Unavailable(_) => "gone",
        SequenceError::Busy(_) => "busy",
        SequenceError::Rejected(_) => "rejected",
    }
}

fn error_chunk(error: SequenceError) -> ResponseChunk {
    ResponseChunk {
        end: Some(StreamEnd::Error(error)),
        ..ResponseChunk::default()
    }
}

/// Passes each event to `on_event`, then `None` at the end of the stream, stopping once it returns
/// true. Returns a sequence error if it never does.
async fn read_stream<F: Future<Output = bool>>(
    mut response: HttpResponse,
    mut on_event: impl FnMut(Option<&Value>) -> F,
) -> Result<Option<SequenceError>, HttpError> {
    let mut decoder = SseDecoder::default();
    let mut data = Vec::new();
    while let Some(bytes) = response.next_chunk().await? {
        decoder
            .push(&bytes, &mut data)
            .map_err(|_| HttpError::BodyTooLarge)?;
        for data in data.drain(..) {
            if data == b"[DONE]" {
                return Ok((!on_event(None).await).then(truncated_stream_error));
            }
            let Ok(value) = serde_json::from_slice::<Value>(&data) else {
                return Ok(Some(SequenceError::Unavailable(
                    "the server sent an event that is not JSON".to_owned(),
                )));
            };
            if on_event(Some(&value)).await {
                return Ok(None);
            }
        }
    }
    Ok((!on_event(None).await).then(truncated_stream_error))
}

fn truncated_stream_error() -> SequenceError {
    SequenceError::Unavailable(
        "the server closed the stream before the response was complete".to_owned(),
    )
}

/// Classifies a non-200 response.
async fn parse_error_response(response: HttpResponse) -> SequenceError {
    let status = response.status();
    let body = timeout(ERROR_BODY_TIMEOUT, response.read_body())
        .await
        .ok()
        .and_then(Result::ok)
        .unwrap_or_default();
    let reason = serde_json::from_slice(&body)
        .ok()
        .and_then(|value: Value| error_message(&value));
    let reason = reason.map_or_else(
        || format!("status {status}"),
        |reason| format!("status {status}: {reason}"),
    );
    match status {
        400 | 413 | 422 => SequenceError::Rejected(reason),
        429 | 503 => SequenceError::Busy(reason),
        _ => SequenceError::Unavailable(reason),
    }
}
