//! Sends one completion request to the remote server and forwards the response chunks to the engine.
//!
//! Unless canceled, the task always sends a final chunk. The worker's watchdog enforces the timeouts.

mod document;
mod structural_tag;

use std::time::{Duration, Instant};

use reqwest::Response;
use serde_json::Value;
use starling_engine::SequenceError;
use starling_metrics::Metric;
use starling_protocol::structured_output::StructuredOutput;
use tokio::time::timeout;

use crate::engine::health::confirm_weights;
use crate::engine::messages::{EventSender, IoEvent, IoRequest, NextToken};
use crate::engine::task_context::TaskContext;
use crate::shared::api::ServerKind;
use crate::shared::api::capabilities::Parsing;
use crate::shared::api::pass_through::classify_response;
use crate::shared::api::requests::{convert_media, pin_rank};
use crate::shared::http::sse::{MAX_EVENT_BYTES, SseDecoder};
use crate::shared::http::{HttpError, read_body};
use crate::shared::protocol::json_fields::{classify_error, error_message, parse_event_or_error};
use crate::shared::protocol::media::ExpectedPrompt;
use crate::shared::protocol::sparse_json;
use crate::shared::protocol::types::{ResponseChunk, ResponseError, StreamEnd};

/// Timeout for reading the body of an error response.
const ERROR_BODY_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout of a call that parses output, which waits behind the server's renderings.
const PARSE_TIMEOUT: Duration = Duration::from_secs(120);
/// Upper bound on the size of one token or logprob in an event.
const ENTRY_JSON_BYTES: usize = 128;

/// Runs a request. If the server finished generating, returns the response for draining.
pub(crate) async fn run(
    context: &TaskContext,
    mut request: IoRequest,
    sender: &EventSender,
) -> Option<Response> {
    let id = request.id;
    if let Some(rank) = context.options.rank {
        pin_rank(context.kind, &mut request.http_request, rank.index);
    }

    let attempt = if let Some(sequence) = request.constrained.take()
        && let Some(StructuredOutput::Tag(tag)) = sequence.structured_output.clone()
    {
        Box::pin(structural_tag::run(
            context,
            &mut request,
            &sequence,
            *tag,
            sender,
        ))
        .await
    } else {
        Ok(send(context, &mut request, sender).await)
    };
    let (final_chunk, response) = match attempt {
        Ok(attempt) => (attempt.final_chunk, attempt.response),
        Err(error) => (ResponseChunk::error(error), None),
    };

    let outcome = match &final_chunk.end {
        Some(StreamEnd::Error(SequenceError::Unavailable(_) | SequenceError::NotStarted(_))) => {
            "gone"
        }
        Some(StreamEnd::Error(SequenceError::Busy(_))) => "busy",
        Some(StreamEnd::Error(SequenceError::Rejected(_) | SequenceError::Media(_))) => "rejected",
        Some(StreamEnd::Error(SequenceError::Interrupted(_))) => "interrupted",
        _ => "ok",
    };
    metrics::counter!(Metric::EngineRequests.name(), "engine" => context.kind.name, "outcome" => outcome)
        .increment(1);

    let has_failed = matches!(final_chunk.end, Some(StreamEnd::Error(_)));
    sender.send(IoEvent::Chunk(id, final_chunk)).await;
    response.filter(|_| !has_failed)
}

/// The outcome of one HTTP request.
struct Attempt {
    final_chunk: ResponseChunk,
    response: Option<Response>,
    /// Whether any output token has been forwarded.
    has_output: bool,
}

async fn send(context: &TaskContext, request: &mut IoRequest, sender: &EventSender) -> Attempt {
    let (mut converted, expected_prompt) =
        match convert_media(context.kind, &request.http_request, &request.media) {
            Ok(converted) => converted.unzip(),
            Err(error) => {
                return Attempt {
                    final_chunk: ResponseChunk::error(error),
                    response: None,
                    has_output: false,
                };
            }
        };
    if let Some(support) = &context.kind.capabilities.codec {
        let unconverted = converted.as_ref().unwrap_or(&request.http_request);
        if let Some(chat) = request.codec.rendered() {
            let parsing = Parsing::select(chat, request.resumed_tokens, request.resumes_parsers);
            if parsing != Parsing::Deferred {
                request.parser.parse_inline();
            }
            converted = Some((support.convert)(unconverted, chat, parsing));
        } else if request.returns_routed_experts {
            converted = Some((support.convert_completion)(unconverted));
        }
    }

    let sent = converted.as_ref().unwrap_or(&request.http_request);
    let trace_parent = request.trace_parent.as_deref();
    let unpooled = request.is_single_use.then(|| context.client.without_pool());
    let client = unpooled.as_ref().unwrap_or(&context.client);
    let mut response = match request.codec.pass_through() {
        Some(audio) if audio.api.is_audio() => {
            Box::pin(client.post_form(sent.path, &sent.body, &audio.body, trace_parent)).await
        }
        other => {
            let client_fields = other.map(|request| &*request.body);
            client
                .post_merged(sent.path, sent, client_fields, trace_parent)
                .await
        }
    };

    drop(converted);

    let mut has_output = false;
    let result = match &mut response {
        Ok(response) => {
            stream_response(
                context,
                response,
                request,
                expected_prompt,
                sender,
                &mut has_output,
            )
            .await
        }
        Err(error) => Err(error.clone()),
    };
    let final_chunk = result.unwrap_or_else(|error| {
        context.trigger_health_check();
        let reason = context.describe_error(&error);
        match error {
            HttpError::Connect(_) => ResponseChunk::error(SequenceError::NotStarted(reason)),
            _ => unavailable(reason),
        }
    });
    Attempt {
        final_chunk,
        response: response.ok(),
        has_output,
    }
}

fn unavailable(reason: impl ToString) -> ResponseChunk {
    ResponseChunk::error(SequenceError::Unavailable(reason.to_string()))
}

fn invalid_event(error: ResponseError) -> ResponseChunk {
    match error {
        ResponseError::FinishReason(reason) if reason == "abort" => {
            let reason = "the server aborted the request, as it does for a pause";
            ResponseChunk::error(SequenceError::Interrupted(reason.to_owned()))
        }
        other => unavailable(other),
    }
}

/// Converts the error of a stream that never began. Servers send the status of a stream before they
/// run its request.
fn not_started(error: SequenceError) -> ResponseChunk {
    ResponseChunk::error(match error {
        SequenceError::Unavailable(reason) => SequenceError::NotStarted(reason),
        other => other,
    })
}

/// Forwards intermediate chunks to the engine and returns the final chunk.
async fn stream_response(
    context: &TaskContext,
    response: &mut Response,
    request: &mut IoRequest,
    mut expected_prompt: Option<ExpectedPrompt>,
    sender: &EventSender,
    has_output: &mut bool,
) -> Result<ResponseChunk, HttpError> {
    if expected_prompt.is_some() && response.status() != 200 {
        return Ok(not_started(parse_media_error(context.kind, response).await));
    }
    if request.has_adapter && response.status() == 404 {
        // Try another worker without counting a failure against this one.
        let reason = "the server has unloaded the LoRA adapter".to_owned();
        return Ok(ResponseChunk::error(SequenceError::Interrupted(reason)));
    }

    if let Some(pass_through) = request.codec.pass_through() {
        let status = response.status().as_u16();
        if status != 200 {
            let reason = parse_error_response(response).await.to_string();
            let error = classify_response(context.kind, pass_through, status, reason);
            return Ok(if pass_through.api.is_generation() {
                not_started(error)
            } else {
                ResponseChunk::error(error)
            });
        }
        if !pass_through.api.is_generation() {
            if pass_through.api.is_audio() && document::is_event_stream(response) {
                return document::relay_stream(response, request.id, sender).await;
            }
            return document::relay(response, pass_through.api, request.id, sender).await;
        }
    }

    if response.status() != 200 {
        return Ok(not_started(parse_error_response(response).await));
    }

    let extra_bytes =
        request.parser.max_event_entries() * ENTRY_JSON_BYTES + context.max_prompt_json_bytes();
    let mut decoder = SseDecoder::with_extra_bytes(extra_bytes);
    let mut events = Vec::new();
    // Batching starts after the first token, so that it does not add to TTFT.
    let mut is_decoding = false;
    let mut checks = context.weights_check.subscribe();
    let mut next_token = checks.borrow_and_update().next_token;

    'stream: while let Some(bytes) = response.chunk().await? {
        decoder
            .push(&bytes, &mut events)
            .map_err(|_| HttpError::BodyTooLarge(MAX_EVENT_BYTES + extra_bytes))?;
        for event in events.drain(..) {
            if event == b"[DONE]" {
                break 'stream;
            }
            // The prompt's check reads members that the parser does not.
            let unread = match expected_prompt {
                Some(_) => &[],
                None => request.parser.unread_members(),
            };
            let Some(data) = sparse_json::parse(&event, unread) else {
                return Ok(unavailable("the server sent an event that is not JSON"));
            };
            let chunk =
                parse_event_or_error(&mut *request.parser, &data).unwrap_or_else(invalid_event);
            if !matches!(chunk.end, Some(StreamEnd::Error(_)))
                && let Some(Err(error)) = expected_prompt.take().map(|prompt| prompt.check(&data))
            {
                return Ok(ResponseChunk::error(error));
            }

            // Borrowing takes a lock that all streams share, so a token only checks the version.
            if checks.has_changed().unwrap_or(false) {
                next_token = checks.borrow_and_update().next_token;
            }
            if chunk.has_new_tokens()
                && next_token == NextToken::FromAnyWeights
                && let Err(error) = Box::pin(confirm_weights(context, true, None)).await
            {
                return Ok(ResponseChunk::error(error));
            }

            let chunk = complete_chunk(context, request, chunk).await?;
            if chunk.end.is_some() {
                return Ok(chunk);
            }

            *has_output |= !chunk.tokens.is_empty();
            if is_decoding {
                sender.send_batched(IoEvent::Chunk(request.id, chunk)).await;
            } else {
                is_decoding = chunk.has_new_tokens();
                sender.send(IoEvent::Chunk(request.id, chunk)).await;
            }
        }
    }

    let chunk = request.parser.finish();
    if chunk.end.is_some() {
        return complete_chunk(context, request, chunk).await;
    }

    sender.send(IoEvent::Chunk(request.id, chunk)).await;
    Ok(unavailable(
        "the server closed the stream before the response was complete",
    ))
}

/// Has the server parse the output up to `chunk`, if that is due.
async fn complete_chunk(
    context: &TaskContext,
    request: &mut IoRequest,
    mut chunk: ResponseChunk,
) -> Result<ResponseChunk, HttpError> {
    if matches!(chunk.end, Some(StreamEnd::Error(_))) {
        return Ok(chunk);
    }

    while let Some(call) = request.parser.next_call(&chunk, Instant::now()) {
        let calling = Box::pin(context.client.call(call.path, &call.body, PARSE_TIMEOUT));
        // A whole message takes one call, which replaces the server's own parsing.
        let (result, next_round_at) = if request.codec.rendered().is_some_and(|it| it.is_streamed) {
            let (result, next_round_at) = context.parse_queue.run(calling).await;
            (result, Some(next_round_at))
        } else {
            (calling.await, None)
        };

        let (status, response) = result?;
        if status != 200 {
            let message = error_message(&response).unwrap_or_default();
            let reason = format!("the engine cannot parse the output: status {status}: {message}");
            return Ok(ResponseChunk::error(match status {
                400 | 422 | 500 => SequenceError::Unparsable(reason),
                _ => classify_error(Some(status.into()), reason),
            }));
        }

        if let Err(error) = request
            .parser
            .complete_call(&mut chunk, &response, next_round_at)
        {
            return Ok(invalid_event(error));
        }
    }
    Ok(chunk)
}

/// Classifies a non-200 response to a request with media.
pub(crate) async fn parse_media_error(kind: ServerKind, response: &mut Response) -> SequenceError {
    let error = parse_error_response(response).await;
    let reason = error.to_string();
    let media = kind.capabilities.media.as_ref();
    match response.status().as_u16() {
        // The LoRA adapter was unloaded.
        404 if reason.contains("model") => SequenceError::Interrupted(reason),
        403..=405 => SequenceError::Media(format!(
            "the engine takes no media with token IDs ({reason}); {}",
            media.map_or("", |media| media.remedy)
        )),
        // Servers also report unusable media with this status.
        500 => SequenceError::Busy(reason),
        _ => error,
    }
}

/// Classifies a non-200 response.
pub(crate) async fn parse_error_response(response: &mut Response) -> SequenceError {
    let status = response.status().as_u16();
    let body = timeout(ERROR_BODY_TIMEOUT, read_body(response))
        .await
        .ok()
        .and_then(Result::ok)
        .unwrap_or_default();
    let body: Value = serde_json::from_slice(&body).unwrap_or_default();
    let reason = match error_message(&body) {
        Some(message) => format!("status {status}: {message}"),
        None => format!("status {status}"),
    };
    classify_error(Some(status.into()), reason)
}
