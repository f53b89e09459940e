//! Streams a background response's events from its log.

use std::convert::Infallible;
use std::time::Duration;

use axum::body::Body;
use axum::response::Response;
use bytes::{Bytes, BytesMut};
use futures::stream;
use tokio::time::{Instant, sleep};

use super::job::LEASE;
use crate::admission::AdmissionPermit;
use crate::error::{HttpError, RequestError};
use crate::generation::sse::{KEEP_ALIVE_COMMENT, event_stream_response};
use crate::metrics::StatusClass;
use crate::responses::encoder::write_error_event;
use crate::responses::output_item::EventSequence;
use crate::responses::storage::to_http_error;
use crate::responses::store::{LogError, LogHandle, LogReader, Section, Selection};

const RETRY_INTERVAL: Duration = Duration::from_millis(100);

pub(crate) struct EventFollower {
    reader: LogReader,
    /// The sequence number of the first event that the client wants.
    first: usize,
    num_read: usize,
    unsent: BytesMut,
    is_done: bool,
    permit: AdmissionPermit,
}

impl EventFollower {
    pub(crate) fn new(log: &LogHandle, first: usize, permit: AdmissionPermit) -> Self {
        Self {
            reader: log.reader(Selection::Only(Section::Event)),
            first,
            num_read: 0,
            unsent: BytesMut::new(),
            is_done: false,
            permit,
        }
    }

    /// Reads one page. Returns the number of events read so far.
    pub(crate) async fn read(&mut self, follows: bool) -> Result<usize, LogError> {
        for (_, event) in self.reader.next_page(follows).await? {
            if self.num_read >= self.first {
                self.unsent.extend_from_slice(&event);
            }
            self.num_read += 1;
        }

        if self.reader.is_ended() && !self.reader.has_more() {
            self.is_done = true;
            self.permit.set_outcome(StatusClass::Ok);
        }
        Ok(self.num_read)
    }

    pub(crate) fn into_permit(self) -> AdmissionPermit {
        self.permit
    }

    pub(crate) fn into_response(self, keep_alive: Duration) -> Response {
        let chunks = stream::unfold(Box::new(self), move |mut follower| async move {
            let chunk = follower.next_chunk(keep_alive).await?;
            Some((Ok::<_, Infallible>(chunk), follower))
        });
        event_stream_response(Body::from_stream(chunks))
    }

    async fn next_chunk(&mut self, keep_alive: Duration) -> Option<Bytes> {
        let started = Instant::now();
        while self.unsent.is_empty() {
            if self.is_done {
                return None;
            }

            let read = tokio::select! {
                () = self.permit.revoked() => {
                    self.fail(HttpError::ShuttingDown);
                    break;
                }
                read = self.read(true) => read,
            };
            match read {
                Ok(_) if self.unsent.is_empty() && started.elapsed() >= keep_alive => {
                    return Some(Bytes::from_static(KEEP_ALIVE_COMMENT));
                }
                Ok(_) => {}
                Err(LogError::Unreachable) if started.elapsed() < LEASE => {
                    sleep(RETRY_INTERVAL).await
                }
                Err(error) => self.fail(to_http_error(error, "response_id")),
            }
        }
        Some(self.unsent.split().freeze())
    }

    /// Ends this stream only. The response may go on.
    fn fail(&mut self, error: HttpError) {
        let error = RequestError::from(error).to_api_error();
        let mut sequence = EventSequence::starting_at(self.num_read.max(self.first));
        write_error_event(&mut self.unsent, &mut sequence, &error);
        self.permit
            .set_outcome(StatusClass::from_status(error.status.as_u16()));
        self.is_done = true;
    }
}
