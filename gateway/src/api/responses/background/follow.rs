//! Streams a background response's events from its log.

use std::convert::Infallible;
use std::time::Duration;

use axum::body::Body;
use axum::response::Response;
use bytes::{Bytes, BytesMut};
use futures::stream;
use tokio::time::{Instant, sleep};

use super::job::LEASE;
use super::progress::ResponseState;
use super::transcript::Cursor;
use crate::admit::admission::AdmissionPermit;
use crate::api::responses::encoder::write_error_event;
use crate::api::responses::output_item::EventSequence;
use crate::api::responses::storage::to_http_error;
use crate::error::{HttpError, RequestError};
use crate::generate::sse::event_stream_response;
use crate::metrics::StatusClass;
use starling_response_store::{LogError, LogHandle, LogReader, Selection};

const RETRY_INTERVAL: Duration = Duration::from_millis(100);
/// Events are decoded until a chunk has this size, because they take many times their stored form.
const CHUNK_BYTES: usize = 64 << 10;

enum ReadError {
    /// The read can be repeated.
    Unreachable,
    Final(HttpError),
}

pub(crate) struct EventFollower {
    reader: LogReader,
    state: ResponseState,
    cursor: Cursor,
    /// The sequence number of the first event that the client wants.
    first: usize,
    unsent: BytesMut,
    is_done: bool,
    permit: AdmissionPermit,
}

impl EventFollower {
    pub(crate) fn new(log: &LogHandle, first: usize, permit: AdmissionPermit) -> Self {
        Self {
            reader: log.reader(Selection::Output),
            state: ResponseState::default(),
            cursor: Cursor::default(),
            first,
            unsent: BytesMut::new(),
            is_done: false,
            permit,
        }
    }

    /// Reads up to the first events. Returns false if the response has none.
    ///
    /// Clients resume when a gateway has just failed, which is when its copies are hardest to reach.
    /// So these reads are repeated for as long as those of a running stream.
    pub(crate) async fn has_events(&mut self) -> Result<bool, HttpError> {
        let started = Instant::now();
        while self.state.transcript.num_events() == 0 && self.reader.has_more() {
            match self.read(false).await {
                Ok(()) => {}
                Err(ReadError::Unreachable) if started.elapsed() < LEASE => {
                    sleep(RETRY_INTERVAL).await
                }
                Err(ReadError::Unreachable) => return Err(HttpError::StoreUnreachable),
                Err(ReadError::Final(error)) => return Err(error),
            }
        }
        Ok(self.state.transcript.num_events() > 0)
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
        self.decode_events();
        while self.unsent.is_empty() {
            if self.is_done {
                return None;
            }

            let read = tokio::select! {
                () = self.permit.revoked() => Err(ReadError::Final(HttpError::ShuttingDown)),
                read = self.read(true) => read,
            };
            match read {
                Ok(()) => {
                    self.decode_events();
                    if self.unsent.is_empty() && !self.is_done && started.elapsed() >= keep_alive {
                        self.write_keep_alive();
                    }
                }
                Err(ReadError::Unreachable) if started.elapsed() < LEASE => {
                    sleep(RETRY_INTERVAL).await
                }
                Err(ReadError::Unreachable) => self.fail(HttpError::StoreUnreachable),
                Err(ReadError::Final(error)) => self.fail(error),
            }
        }
        Some(self.unsent.split().freeze())
    }

    /// Reads one page into the transcript.
    async fn read(&mut self, follows: bool) -> Result<(), ReadError> {
        let values = match self.reader.next_page(follows).await {
            Ok(values) => values,
            // If the log has been compacted, its transcript continues the one that was read.
            Err(LogError::Conflict) => {
                self.reader.rewind();
                return Ok(());
            }
            Err(LogError::Unreachable) => return Err(ReadError::Unreachable),
            Err(error) => return Err(ReadError::Final(to_http_error(error, "response_id"))),
        };

        for (section, value) in values {
            let read = self.state.read(section, value);
            read.map_err(|_| ReadError::Final(HttpError::EventsDiscarded))?;
        }
        let bytes = self.state.document.len() + self.state.transcript.heap_bytes();
        self.permit.set_memory(bytes).map_err(ReadError::Final)
    }

    /// Fills the next chunk from the transcript.
    fn decode_events(&mut self) {
        let transcript = &self.state.transcript;
        while !self.is_done && self.unsent.len() < CHUNK_BYTES {
            if !transcript.write_next(&mut self.cursor, &mut self.unsent) {
                if self.reader.is_ended() && !self.reader.has_more() {
                    self.is_done = true;
                    self.permit.set_outcome(StatusClass::Ok);
                }
                break;
            }
            if self.cursor.number() <= self.first {
                self.unsent.clear();
            }
        }
    }

    /// Writes an event, because clients that time the gaps between events never see a comment. It
    /// repeats the last sequence number, so that a client still resumes at the right event.
    fn write_keep_alive(&mut self) {
        let last = self.cursor.number().max(self.first).saturating_sub(1);
        EventSequence::starting_at(last).event(&mut self.unsent, "keepalive");
    }

    /// Ends this stream only. The response may go on.
    fn fail(&mut self, error: HttpError) {
        let error = RequestError::from(error).to_api_error();
        let mut sequence = EventSequence::starting_at(self.cursor.number().max(self.first));
        write_error_event(&mut self.unsent, &mut sequence, &error);
        self.permit
            .set_outcome(StatusClass::from_status(error.status.as_u16()));
        self.is_done = true;
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::Ordering;

    use starling_response_store::single_copy::{SingleCopy, new_log};
    use starling_response_store::{Position, Section};

    use super::*;
    use crate::Limits;
    use crate::admit::admission::AdmissionController;
    use crate::metrics::Route;

    #[tokio::test(start_paused = true)]
    async fn first_read_fails_only_if_the_store_stays_unreachable() {
        let logs = SingleCopy::new(1 << 20);
        let log = new_log(&logs, "a");
        let mut writer = log.writer(Position::default());
        writer.begin();
        writer.push(Section::Document, Bytes::from_static(b"{}"));
        writer.commit();
        writer.flush().await.unwrap();
        let admission = AdmissionController::new(&Limits::default());

        for (num_failures, expected) in
            [(3, Ok(false)), (u64::MAX, Err(HttpError::StoreUnreachable))]
        {
            logs.num_failing_reads.store(num_failures, Ordering::SeqCst);
            let permit = admission.begin_request(Route::StoredResponses);
            let mut follower = EventFollower::new(&log, 0, permit);
            assert_eq!(follower.has_events().await, expected);
        }
    }
}
