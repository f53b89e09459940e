//! Streams a response as server-sent events (SSE).
//!
//! All ready deltas are coalesced into one write without waiting for more. The HTTP body is well
//! formed even if generation fails. Idle streams get keep-alives.

use std::convert::Infallible;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use axum::body::Body;
use axum::response::Response;
use bytes::{Bytes, BytesMut};
use hyper::body::Frame;
use hyper::header::{CACHE_CONTROL, CONTENT_TYPE, HeaderValue};
use starling_protocol::decision::MAX_RECORDED_CANDIDATES;
use tokio::time::{Instant, Sleep};

use super::encoder::ResponseEncoder;
use super::output_stream::OutputStream;
use crate::chat::parse::{ChoiceDelta, FrameError};
use crate::error::RequestError;
use crate::http::request_record::Interruption;
use crate::http::routing_headers::DECISION_RECORD_HEADER;
use crate::metrics::StatusClass;
use crate::state::response_buffer;

/// Coalescing stops once the buffer reaches this size.
const MAX_WRITE_BYTES: usize = 32 * 1024;

/// A streaming response body. Dropping it cancels generation and releases the admission permit.
pub(crate) struct SseBody {
    stream: OutputStream,
    encoder: Box<dyn ResponseEncoder>,
    delta: ChoiceDelta,
    buffer: BytesMut,
    keep_alive: Duration,
    keep_alive_timer: Pin<Box<Sleep>>,
    last_write: Instant,
    ended: bool,
}

/// Builds the response once a worker has accepted the request.
pub(crate) fn respond(
    stream: OutputStream,
    encoder: Box<dyn ResponseEncoder>,
    keep_alive: Duration,
) -> Response {
    let now = Instant::now();
    let mut body = SseBody {
        stream,
        encoder,
        delta: ChoiceDelta::default(),
        buffer: response_buffer(),
        keep_alive,
        keep_alive_timer: Box::pin(tokio::time::sleep_until(now + keep_alive)),
        last_write: now,
        ended: false,
    };

    let usage = body.stream.usage();
    body.encoder.write_start(&mut body.buffer, &usage);

    event_stream_response(Body::new(body))
}

/// Builds a response with the headers of an event stream.
pub(crate) fn event_stream_response(body: Body) -> Response {
    let mut response = Response::new(body);
    let headers = response.headers_mut();
    headers.insert(CONTENT_TYPE, HeaderValue::from_static("text/event-stream"));
    headers.insert(CACHE_CONTROL, HeaderValue::from_static("no-cache"));
    // Disable nginx response buffering.
    headers.insert("x-accel-buffering", HeaderValue::from_static("no"));
    response
}

/// Splits a chunk of an [`SseBody`] into its events, without the comments.
pub(crate) fn split_events(chunk: &Bytes) -> impl Iterator<Item = Bytes> + use<> {
    let mut rest = chunk.clone();
    let blocks = std::iter::from_fn(move || {
        let end = rest.windows(2).position(|pair| pair == b"\n\n")?;
        Some(rest.split_to(end + 2))
    });
    blocks.filter(|block| !block.starts_with(b":"))
}

impl SseBody {
    /// Serializes the ready deltas. Returns true when the stream has ended.
    fn fill(&mut self, cx: &mut Context<'_>) -> bool {
        while self.buffer.len() < MAX_WRITE_BYTES {
            match self.stream.poll_delta(cx, &mut self.delta) {
                Poll::Pending => return false,
                // Part of the call has been sent, and SDKs complete partial JSON to a valid call.
                Poll::Ready(Ok(Some(_))) if self.delta.has_malformed_call => {
                    self.fail(&RequestError::Frame(FrameError::MalformedToolCall));
                    return true;
                }
                Poll::Ready(Ok(Some(choice))) => {
                    let copies = self.encoder.output_copies();
                    if let Err(error) = self.stream.retain(&self.delta, copies) {
                        self.fail(&error);
                        return true;
                    }

                    let usage = || self.stream.usage();
                    self.encoder
                        .write_delta(&mut self.buffer, choice, &self.delta, &usage);
                }
                Poll::Ready(Ok(None)) => {
                    self.finish();
                    return true;
                }
                Poll::Ready(Err(error)) => {
                    self.fail(&error);
                    return true;
                }
            }
        }

        false
    }

    fn finish(&mut self) {
        self.write_decision_records();
        let usage = self.stream.usage();
        self.encoder.write_end(&mut self.buffer, &usage);
        self.stream.record_end(None);
        self.stream.finish(StatusClass::Ok);
    }

    /// Writes the routing decision records, if requested, as an SSE comment, which ordinary clients
    /// ignore.
    fn write_decision_records(&mut self) {
        if let Some(line) = self.stream.decision_records(MAX_RECORDED_CANDIDATES) {
            for part in [": ", DECISION_RECORD_HEADER, " ", &line, "\n\n"] {
                self.buffer.extend_from_slice(part.as_bytes());
            }
        }
    }

    fn fail(&mut self, error: &RequestError) {
        let api_error = error.to_api_error();
        tracing::warn!(
            code = api_error.code,
            reason = api_error.reason(),
            "response stream failed"
        );
        self.write_decision_records();
        let usage = self.stream.usage();
        self.encoder
            .write_error(&mut self.buffer, &api_error, &usage);
        self.stream.record_end(Some(Interruption::from(&api_error)));
        self.stream
            .finish(StatusClass::from_status(api_error.status.as_u16()));
    }

    /// Writes a keep-alive if the stream has been idle for `keep_alive`.
    fn poll_keep_alive(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        while self.keep_alive_timer.as_mut().poll(cx).is_ready() {
            let due = self.last_write + self.keep_alive;
            let now = Instant::now();
            if due <= now {
                self.keep_alive_timer.as_mut().reset(now + self.keep_alive);
                self.encoder.write_keep_alive(&mut self.buffer);
                return Poll::Ready(());
            }
            // The timer is reset lazily here instead of on every write.
            self.keep_alive_timer.as_mut().reset(due);
        }
        Poll::Pending
    }
}

impl Drop for SseBody {
    fn drop(&mut self) {
        if !self.ended {
            self.stream.record_end(Some(Interruption::Disconnected));
        }
    }
}

impl hyper::body::Body for SseBody {
    type Data = Bytes;
    type Error = Infallible;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Infallible>>> {
        let this = &mut *self;
        if this.ended {
            return Poll::Ready(None);
        }
        this.ended = this.fill(cx);
        if this.buffer.is_empty() && this.poll_keep_alive(cx).is_pending() {
            return Poll::Pending;
        }
        this.last_write = Instant::now();
        Poll::Ready(Some(Ok(Frame::data(this.buffer.split().freeze()))))
    }

    fn is_end_stream(&self) -> bool {
        self.ended
    }
}
