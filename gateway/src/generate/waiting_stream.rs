//! Keeps the connection of a stream alive while the stream waits for a worker.
//!
//! A handler responds once a worker has accepted its request, so that a refusal has an HTTP status.
//! If that takes a keep-alive interval, the client gets status 200, and the handler goes on within
//! the response body. The handler still owns the admission permit, and dropping the body cancels it.

use std::future::poll_fn;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use axum::body::Body;
use axum::extract::State;
use axum::middleware::Next;
use axum::response::Response;
use bytes::{Bytes, BytesMut};
use futures::future::BoxFuture;
use futures::{StreamExt, stream};
use hyper::Request;
use hyper::body::Frame;
use hyper::header::{HeaderMap, HeaderValue};
use tokio::time::{Interval, MissedTickBehavior, timeout};

use super::sse::event_stream_response;
use crate::admit::auth::identity::Caller;
use crate::error::ApiError;
use crate::http::keep_alive::WaitingEvents;
use crate::http::request_record::{Interruption, RecordHandle};
use crate::http::routing_headers::WEIGHTS_VERSION_HEADER;
use crate::state::RequestContext;

/// Middleware that starts the response `interval` after [`RequestContext::declare_stream`] at the
/// latest.
pub(crate) async fn keep_alive(
    State(interval): State<Duration>,
    request: Request<Body>,
    next: Next,
) -> Response {
    // An in-process caller has no connection, and needs the status and the model version.
    let is_in_process = request.extensions().get::<Caller>().is_some();
    let shared = request
        .extensions()
        .get::<RequestContext>()
        .map(|context| (context.record.clone(), context.waiting_events.clone()));
    let mut handler: BoxFuture<'static, Response> = Box::pin(next.run(request));
    let Some((record, waiting_events)) = shared.filter(|_| !is_in_process) else {
        return handler.await;
    };

    // The handler declares a stream while it is polled, so the declaration needs no waker.
    let until_declared = poll_fn(|cx| match handler.as_mut().poll(cx) {
        Poll::Pending if waiting_events.get().is_some() => Poll::Ready(None),
        polled => polled.map(Some),
    });
    if let Some(response) = until_declared.await {
        return response;
    }
    if let Ok(response) = timeout(interval, &mut handler).await {
        return response;
    }

    // This outcome stands if the body is dropped before the handler responds.
    record.update(|summary| summary.interruption = Some(Interruption::Disconnected));
    let mut ticks = tokio::time::interval(interval);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    event_stream_response(Body::new(WaitingBody {
        pending: Some(PendingResponse {
            record,
            waiting_events,
            handler,
            ticks,
        }),
        events: Body::empty(),
    }))
}

/// A handler whose client already has the response headers.
struct PendingResponse {
    /// Declared before `handler`, so that a drain waits until the record is written.
    record: RecordHandle,
    waiting_events: Arc<OnceLock<Box<dyn WaitingEvents>>>,
    handler: BoxFuture<'static, Response>,
    ticks: Interval,
}

impl PendingResponse {
    /// Resolves to the events of the handler's stream or of its refusal.
    fn poll_events(&mut self, cx: &mut Context<'_>) -> Poll<Body> {
        let (head, body) = ready!(self.handler.as_mut().poll(cx)).into_parts();
        let error = head.extensions.get::<ApiError>();
        self.record
            .update(|summary| summary.interruption = error.map(Interruption::from));

        let Some((error, waiting)) = error.zip(self.waiting_events.get()) else {
            return Poll::Ready(name_weights(&head.headers, body));
        };
        let mut events = BytesMut::new();
        waiting.write_refusal(error, &mut events);
        Poll::Ready(events.freeze().into())
    }

    fn poll_keep_alive(&mut self, cx: &mut Context<'_>) -> Poll<Bytes> {
        ready!(self.ticks.poll_tick(cx));
        let mut events = BytesMut::new();
        if let Some(waiting) = self.waiting_events.get() {
            waiting.write_keep_alive(&mut events);
        }
        Poll::Ready(events.freeze())
    }
}

/// Puts the weights version, for which the headers came too early, in a comment before `events`.
fn name_weights(headers: &HeaderMap, events: Body) -> Body {
    let Some(Ok(version)) = headers.get(WEIGHTS_VERSION_HEADER).map(HeaderValue::to_str) else {
        return events;
    };
    let comment = Bytes::from(format!(": {WEIGHTS_VERSION_HEADER}: {version}\n\n"));
    Body::from_stream(stream::iter([Ok(comment)]).chain(events.into_data_stream()))
}

/// Keep-alives while the response is pending, then its events.
struct WaitingBody {
    pending: Option<PendingResponse>,
    events: Body,
}

impl hyper::body::Body for WaitingBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        if let Some(pending) = &mut self.pending {
            let Poll::Ready(events) = pending.poll_events(cx) else {
                return pending
                    .poll_keep_alive(cx)
                    .map(|bytes| Some(Ok(Frame::data(bytes))));
            };
            self.events = events;
            self.pending = None;
        }

        Pin::new(&mut self.events).poll_frame(cx)
    }
}
