//! Discards the unread part of a request body after an early rejection.
//!
//! Many clients send the whole body before they read the response, and would see a connection reset
//! instead of the error if the server stopped reading.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use http_body_util::BodyExt as _;
use hyper::HeaderMap;
use hyper::body::{Body, Frame, Incoming, SizeHint};
use hyper::header::EXPECT;
use parking_lot::Mutex;
use tokio::time::{Instant, timeout_at};

use crate::Limits;

/// Maximum bytes to discard, as a multiple of the body size limit.
const DISCARD_FACTOR: usize = 4;
/// Discarding stops, and the response is sent, once the client has sent nothing for this long.
const DISCARD_IDLE_TIMEOUT: Duration = Duration::from_secs(1);

/// A request body shared between the handler and the connection.
#[derive(Clone)]
pub(super) struct RequestBody(Arc<Mutex<State>>);

struct State {
    body: Incoming,
    progress: Progress,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Progress {
    /// The client sends nothing until the first read triggers `100 Continue`.
    AwaitingContinue,
    Reading,
    Complete,
    Failed,
}

impl RequestBody {
    pub(super) fn new(body: Incoming, headers: &HeaderMap) -> Self {
        let progress = match headers.get(EXPECT) {
            _ if body.is_end_stream() => Progress::Complete,
            Some(value) if value.as_bytes().eq_ignore_ascii_case(b"100-continue") => {
                Progress::AwaitingContinue
            }
            _ => Progress::Reading,
        };
        Self(Arc::new(Mutex::new(State { body, progress })))
    }

    /// Discards the unread rest of the body. Returns true if the body ended, so that the connection
    /// can be reused.
    pub(super) async fn discard_rest(mut self, limits: &Limits) -> bool {
        let deadline = Instant::now() + limits.body_timeout;
        let mut discarded = 0;
        while self.0.lock().progress == Progress::Reading
            && discarded <= limits.max_body_size * DISCARD_FACTOR
        {
            let idle_at = Instant::now() + DISCARD_IDLE_TIMEOUT;
            match timeout_at(deadline.min(idle_at), self.frame()).await {
                Ok(Some(Ok(frame))) => discarded += frame.data_ref().map_or(0, Bytes::len),
                _ => break,
            }
        }
        self.0.lock().progress == Progress::Complete
    }
}

impl Body for RequestBody {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<hyper::Result<Frame<Bytes>>>> {
        let mut state = self.0.lock();
        let frame = Pin::new(&mut state.body).poll_frame(cx);
        state.progress = match frame {
            Poll::Ready(None) => Progress::Complete,
            Poll::Ready(Some(Err(_))) => Progress::Failed,
            _ => Progress::Reading,
        };
        frame
    }

    fn size_hint(&self) -> SizeHint {
        self.0.lock().body.size_hint()
    }
}
