//! Generates one background response into its log.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use axum::response::Response;
use bytes::{Bytes, BytesMut};
use futures::StreamExt;
use serde::{Deserialize, Serialize};
use starling_protocol::generate::GenerateError;
use tokio::time::{Instant, sleep, timeout};

use super::progress::{ProgressEncoder, push_snapshot};
use super::terminate::{Ending, is_cancelled, terminate};
use super::transcript::{Cursor, Transcript};
use crate::admit::auth::identity::Caller;
use crate::api::responses::encoder::{NUM_QUEUED_EVENTS, ResponseContext};
use crate::error::{ApiError, HttpError, RequestError};
use crate::generate::sse::split_events;
use crate::http::request_record::{Interruption, RecordHandle};
use crate::http::routing_headers::RoutingHeaders;
use starling_response_store::{LogError, LogWriter, Section};

/// How often an idle job shows that it is alive, and learns that it was canceled.
const HEARTBEAT_INTERVAL: Duration = Duration::from_secs(1);
/// A job that has not written for this long counts as lost, even if its node is a member.
pub(super) const LEASE: Duration = Duration::from_secs(30);
/// Events gather for this long, because each append costs a round trip to another gateway.
const BATCH_INTERVAL: Duration = Duration::from_millis(25);
/// A job that writes this much at once is behind, and does not wait.
const LARGE_BATCH_BYTES: usize = 16 << 10;
pub(super) const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// What another gateway needs to run the request again. The input items are stored separately.
#[derive(Serialize, Deserialize)]
pub(super) struct SavedRequest {
    pub(super) body: Bytes,
    pub(super) caller: Caller,
    pub(super) routing: RoutingHeaders,
    pub(super) priority: Option<i32>,
    pub(super) trace_parent: Option<String>,
    pub(super) baggage: String,
    pub(super) created_s: u64,
}

/// Why a job ends before its response does.
#[derive(derive_more::From)]
pub(super) enum JobError {
    #[from]
    Log(LogError),
    Request(ApiError),
}

impl From<RequestError> for JobError {
    fn from(error: RequestError) -> Self {
        Self::Request(error.to_api_error())
    }
}

pub(super) struct Job {
    pub(super) writer: LogWriter,
    transcript: Transcript,
    progress: ProgressEncoder,
    record: RecordHandle,
}

impl Job {
    /// `transcript` has the events in the log.
    pub(super) fn new(writer: LogWriter, transcript: Transcript, record: RecordHandle) -> Self {
        Self {
            writer,
            transcript,
            progress: ProgressEncoder::default(),
            record,
        }
    }

    /// Notes that the log is committed. Unless [`Self::finish`] ends the response, another gateway
    /// will, and counts its usage from the start.
    pub(super) fn expect_successor(&self) {
        (self.record).update(|summary| summary.is_left_to_successor = true);
    }

    /// Runs `work` while it keeps the log.
    pub(super) async fn keep_alive<T>(
        &mut self,
        work: impl Future<Output = T>,
    ) -> Result<T, LogError> {
        let mut work = pin!(work);
        loop {
            match timeout(HEARTBEAT_INTERVAL, &mut work).await {
                Ok(output) => return Ok(output),
                Err(_) => self.flush().await?,
            }
        }
    }

    /// Writes the events of `response` until it ends.
    pub(super) async fn write_events(
        &mut self,
        response: Response,
        context: &Arc<ResponseContext>,
    ) -> Result<(), JobError> {
        if let Some(error) = response.extensions().get::<ApiError>() {
            return Err(JobError::Request(error.clone()));
        }
        let mut chunks = response.into_body().into_data_stream();
        self.writer
            .push(Section::Document, context.in_progress_document());

        // The replay of an earlier writer's frames must produce its events again.
        let num_logged = self.transcript.num_events();
        let mut replay = Cursor::default();
        let mut logged = BytesMut::new();
        for _ in 0..NUM_QUEUED_EVENTS {
            self.transcript.write_next(&mut replay, &mut logged);
        }

        while let Some(Ok(chunk)) = self.keep_alive(chunks.next()).await? {
            let mut events = split_events(&chunk);
            while replay.number() < num_logged
                && let Some(event) = events.next()
            {
                logged.clear();
                self.transcript.write_next(&mut replay, &mut logged);
                if logged != event {
                    return Err(not_resumable());
                }
            }
            let events = self.transcript.append(events);

            if let Some(finished) = context.finished.get() {
                self.writer.begin_summary();
                finished.push_output(&mut self.writer);
                let document = finished.document.clone();
                push_snapshot(&mut self.writer, document, &self.transcript);
                self.writer.end();
                return Ok(self.flush().await?);
            }

            let frames = (context.recorder.as_ref()).and_then(|recorder| recorder.take_unsaved());
            if frames.is_some() || !events.is_empty() {
                let progress = self.progress.encode(events, frames);
                self.writer.push(Section::Progress, progress);
            }
            self.flush().await?;
            if chunk.len() < LARGE_BATCH_BYTES {
                sleep(BATCH_INTERVAL).await;
            }
        }
        Err(not_resumable())
    }

    /// Ends the response if `result` leaves it to this job.
    pub(super) async fn finish(mut self, result: Result<(), JobError>) {
        let record = std::mem::take(&mut self.record);
        let count_usage = || record.update(|summary| summary.is_left_to_successor = false);
        let error = match result {
            Ok(()) | Err(JobError::Log(LogError::NotFound)) => return count_usage(),
            // The response was canceled, or has another writer.
            Err(JobError::Log(LogError::Conflict)) => {
                if is_cancelled(&self.writer.log).await {
                    count_usage();
                }
                return;
            }
            // It will get another writer.
            Err(JobError::Log(error @ LogError::Unreachable)) => {
                return tracing::warn!(%error, "gave up a background response");
            }
            Err(JobError::Log(LogError::Full)) => {
                RequestError::from(HttpError::StoreOutgrown).to_api_error()
            }
            Err(JobError::Request(error)) => error,
        };

        tracing::warn!(code = error.code, "background response failed");
        record.update(|summary| summary.interruption = Some(Interruption::from(&error)));
        // A job that was fenced while it waited must not end its successor's response.
        let failed = async {
            self.writer.reclaim().await?;
            terminate(self.writer, Ending::Failed(&error)).await
        };
        match failed.await {
            Ok(()) | Err(LogError::NotFound) => count_usage(),
            Err(LogError::Conflict) => {}
            Err(error) => tracing::warn!(%error, "failed to end a background response"),
        }
    }

    /// Appends the pending entries, and retries while a gateway that stores them is replaced.
    pub(super) async fn flush(&mut self) -> Result<(), LogError> {
        let deadline = Instant::now() + LEASE;
        loop {
            match self.writer.flush().await {
                Err(LogError::Unreachable) if Instant::now() < deadline => {
                    sleep(RETRY_INTERVAL).await
                }
                result => return result,
            }
        }
    }
}

pub(super) fn not_resumable() -> JobError {
    RequestError::from(HttpError::NotResumable).into()
}

pub(super) fn encode(value: &impl Serialize) -> Result<Bytes, RequestError> {
    let encoded = rmp_serde::to_vec_named(value);
    Ok(encoded
        .map_err(|error| GenerateError::Internal(error.to_string()))?
        .into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use starling_response_store::single_copy::{SingleCopy, new_log, start, values};
    use starling_response_store::{Position, Selection};

    #[tokio::test]
    async fn fenced_job_does_not_fail_the_response_of_its_successor() {
        let log = new_log(&SingleCopy::new(1 << 20), "a");
        let job = Job::new(
            start(&log, b"0").await.unwrap(),
            Transcript::default(),
            RecordHandle::default(),
        );
        let mut successor = log.claim().await.unwrap();

        job.finish(Err(not_resumable())).await;

        successor.push(Section::Event, "1".into());
        successor.end();
        successor.flush().await.unwrap();
        assert_eq!(values(&log, Selection::All).await.unwrap(), ["0", "1"]);
    }

    #[tokio::test]
    async fn response_that_fills_the_store_ends_as_failed() {
        let log = new_log(&SingleCopy::new(4 << 10), "a");
        let mut writer = log.writer(Position::default());
        writer.begin();
        writer.commit();
        let mut job = Job::new(writer, Transcript::default(), RecordHandle::default());
        let filler = Bytes::from(vec![0; 256 << 10]);
        let error = loop {
            if let Err(error) = job.flush().await {
                break error;
            }
            job.writer.push(Section::Request, filler.clone());
            job.writer.commit();
        };
        assert_eq!(error, LogError::Full);

        job.finish(Err(error.into())).await;

        let documents = values(&log, Selection::Only(Section::Document)).await;
        let document: serde_json::Value = serde_json::from_slice(&documents.unwrap()[0]).unwrap();
        assert_eq!(document["status"], "failed");
    }
}
