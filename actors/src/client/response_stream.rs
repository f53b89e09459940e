//! A request's output stream, which continues transparently across failover and migration.
//!
//! Dropping the stream cancels the worker's sequences and releases the router reservation. A stream
//! that ends early always yields an error.

use std::pin::Pin;
use std::task::{Context, Poll};

use bytes::Bytes;
use futures::stream::BoxStream;
use futures::{Stream, StreamExt, stream};
use starling_cluster::transport::stream::{OpenedStream, RpcErrorKind, StreamError};
use starling_ids::{Incarnation, WorkerId};
use starling_metrics::Metric;
use starling_protocol::decision::RequestOutcome;
use starling_protocol::generate::{GenerateError, GenerateFrame, MigrationEvent, WorkerMessage};
use starling_protocol::routing::RequestProgress;
use tokio::time::Instant;

use super::attempt::Attempt;
use super::dispatcher::RequestDispatcher;
use super::error_classification::{is_worker_failure, to_generate_error};
use super::migration::{MigrationState, count_migration, resume_position};
use super::routing::{ReservationGuard, WorkerAssignment};
use crate::rate_limit::limiter::QuotaCharge;

/// Ordered output frames. Ends after the last choice finishes or after the first error.
pub struct GenerateStream {
    /// The worker that first accepted the request.
    pub worker: WorkerId,
    /// Incarnation of that worker's node.
    pub incarnation: Incarnation,
    /// Prefix blocks that the router expected in that worker's cache.
    pub hit_blocks: u32,
    frames: BoxStream<'static, Result<GenerateFrame, GenerateError>>,
}

impl std::fmt::Debug for GenerateStream {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "GenerateStream(from {})", self.worker)
    }
}

impl Stream for GenerateStream {
    type Item = Result<GenerateFrame, GenerateError>;

    fn poll_next(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        self.frames.poll_next_unpin(cx)
    }
}

impl GenerateStream {
    pub(super) fn new(
        opened: OpenedStream,
        routed: WorkerAssignment,
        dispatcher: RequestDispatcher,
    ) -> Self {
        let worker = routed.worker.clone();
        let incarnation = routed.incarnation;
        let hit_blocks = routed.hit_blocks;
        let num_unfinished = dispatcher.spec.choices;
        let cached_tokens_reported = vec![false; num_unfinished as usize];
        let reader = ResponseReader {
            attempt: Attempt::new(opened, routed, dispatcher.last_attempt_id()),
            migration: MigrationState::Idle,
            pause: MigrationPause::default(),
            dispatcher,
            num_unfinished,
            cached_tokens_reported,
            outcome: RequestOutcome::default(),
            failed: false,
        };
        let frames = stream::unfold(reader, |mut reader| async move {
            let item = reader.next().await?;
            Some((item, reader))
        });
        Self {
            worker,
            incarnation,
            hit_blocks,
            frames: frames.boxed(),
        }
    }

    /// Charges the output to the tenant's rate limit, if it has one.
    pub(super) fn metered(self, charge: Option<QuotaCharge>) -> Self {
        match charge {
            Some(charge) => Self {
                frames: charge.meter(self.frames),
                ..self
            },
            None => self,
        }
    }
}

impl Drop for ResponseReader {
    /// Reports the outcome of a stream that is dropped early, for example on a stop string match.
    fn drop(&mut self) {
        if self.outcome.output_tokens > 0 {
            self.finish();
        }
    }
}

/// Measures the gap between the source's last token and the target's first.
#[derive(Debug, Default)]
struct MigrationPause {
    last_token: Option<Instant>,
    /// Set from the cutover until the next token arrives.
    migrated: bool,
}

struct ResponseReader {
    attempt: Attempt,
    migration: MigrationState,
    pause: MigrationPause,
    dispatcher: RequestDispatcher,
    num_unfinished: u32,
    /// Indexed by choice.
    cached_tokens_reported: Vec<bool>,
    outcome: RequestOutcome,
    failed: bool,
}

impl ResponseReader {
    async fn next(&mut self) -> Option<Result<GenerateFrame, GenerateError>> {
        while !self.failed {
            let received = tokio::select! {
                biased;
                received = self.attempt.rx.recv() => received,
                () = self.migration.advance() => continue,
                () = migration_requested(&mut self.attempt.reservation) => {
                    if self.num_unfinished > 0 && self.attempt.has_first_token {
                        self.migration.start(&mut self.dispatcher, &self.attempt);
                    }
                    continue;
                }
            };
            let item = match received {
                // Keepalive.
                Some(Ok(bytes)) if bytes.is_empty() => continue,
                Some(Ok(bytes)) => match self.handle_message(&bytes).await {
                    Some(item) => item,
                    None => continue,
                },
                // The worker failed after every choice had finished.
                Some(Err(_)) if self.num_unfinished == 0 => break,
                Some(Err(error)) => match self.fail_over(error).await {
                    Ok(()) => continue,
                    Err(error) => Err(error),
                },
                None if self.num_unfinished == 0 => break,
                None => Err(self.worker_lost("the stream ended before all choices finished")),
            };
            if item.is_err() {
                self.failed = true;
                self.attempt.reservation = None;
            }
            return Some(item);
        }
        None
    }

    /// Handles one worker message and returns the item to yield, if any.
    async fn handle_message(
        &mut self,
        bytes: &[u8],
    ) -> Option<Result<GenerateFrame, GenerateError>> {
        let decode_error = |error| self.worker_lost(&format!("failed to decode frame: {error}"));
        match WorkerMessage::decode(bytes).map_err(decode_error) {
            Err(error) => Some(Err(error)),
            Ok(WorkerMessage::Frame(frame)) => Some(Ok(self.handle_frame(frame))),
            Ok(WorkerMessage::Migration(MigrationEvent::Requested)) => {
                if self.num_unfinished > 0 {
                    self.migration.start(&mut self.dispatcher, &self.attempt);
                }
                None
            }
            Ok(WorkerMessage::Migration(MigrationEvent::Completed)) => {
                let target = self.migration.wait_for_target().await;
                self.complete_migration(
                    target,
                    StreamError::Broken(
                        "the migration target failed to resume the request".to_owned(),
                    ),
                )
                .await
                .err()
                .map(Err)
            }
            Ok(WorkerMessage::Migration(MigrationEvent::ResumedAt(_))) => None,
        }
    }

    /// Switches to the migration target. Fails over if the target is missing or resumed at a
    /// different position.
    async fn complete_migration(
        &mut self,
        target: Option<(Attempt, Bytes)>,
        error: StreamError,
    ) -> Result<(), GenerateError> {
        let num_output_tokens = self.dispatcher.num_unfinished_output_tokens();
        match target.filter(|(_, bytes)| resume_position(bytes) == Some(num_output_tokens)) {
            Some((attempt, _)) => {
                count_migration("migrated");
                tracing::debug!(from = %self.attempt.worker, to = %attempt.worker, num_output_tokens, "request migrated");
                self.switch_to(attempt);
                self.pause.migrated = true;
                Ok(())
            }
            None => {
                count_migration("lost");
                self.fail_over(error).await
            }
        }
    }

    /// Resumes on another worker, or returns the error to report to the caller.
    async fn fail_over(&mut self, error: StreamError) -> Result<(), GenerateError> {
        // A remote engine may validate the request only after its worker accepted it. Retrying
        // cannot help.
        if let StreamError::Failed(rpc_error) = &error
            && rpc_error.kind == RpcErrorKind::Invalid
        {
            return Err(GenerateError::Invalid {
                message: rpc_error.message.clone(),
                param: rpc_error.param.clone(),
            });
        }
        if !self.attempt.has_first_token
            && is_worker_failure(&error)
            && Instant::now() < self.dispatcher.deadline
        {
            self.dispatcher.record_worker_failure(
                &self.attempt.worker,
                self.attempt.incarnation,
                self.attempt.reservation.as_ref(),
            );
        }
        // Release the failed worker's reservation before routing again.
        self.attempt.reservation = None;
        if let Some((attempt, _)) = self
            .migration
            .take_resumed_target(self.dispatcher.num_unfinished_output_tokens())
        {
            count_migration("migrated");
            self.switch_to(attempt);
            return Ok(());
        }
        match self
            .dispatcher
            .fail_over(&self.attempt.worker, &error)
            .await
        {
            Some((opened, routed)) => {
                self.switch_to(Attempt::new(
                    opened,
                    routed,
                    self.dispatcher.last_attempt_id(),
                ));
                Ok(())
            }
            None => Err(to_generate_error(&self.attempt.worker, error)),
        }
    }

    /// Switches to a new attempt. Its cached token counts are ignored for choices that already have
    /// output, since they would include this request's own blocks. That also applies if the first
    /// worker never reported a count, as remote engines do so only at the end.
    fn switch_to(&mut self, attempt: Attempt) {
        for (reported, output) in self
            .cached_tokens_reported
            .iter_mut()
            .zip(&self.dispatcher.spec.partial_outputs)
        {
            *reported |= !output.tokens.is_empty();
        }
        self.attempt = attempt;
    }

    fn handle_frame(&mut self, mut handle_frame: GenerateFrame) -> GenerateFrame {
        self.dispatcher.record_output(&handle_frame);
        // Report cached tokens at most once per choice.
        if let Some(reported) = self
            .cached_tokens_reported
            .get_mut(handle_frame.choice as usize)
            && std::mem::replace(reported, *reported || handle_frame.cached_tokens.is_some())
        {
            handle_frame.cached_tokens = None;
        }
        self.record_progress(&handle_frame);
        if handle_frame.finish.is_some() {
            self.num_unfinished = self.num_unfinished.saturating_sub(1);
            if self.num_unfinished == 0 {
                // Release the reservation now, so that the next routing decision sees the free
                // capacity.
                self.finish();
            }
        }
        handle_frame
    }

    /// Updates the outcome and reports an attempt's first token to the router.
    fn record_progress(&mut self, frame: &GenerateFrame) {
        if !frame.tokens.is_empty() {
            let previous = self.pause.last_token.replace(Instant::now());
            if std::mem::take(&mut self.pause.migrated)
                && let Some(previous) = previous
            {
                metrics::histogram!(Metric::GatewayMigrationPauseSeconds.name())
                    .record(previous.elapsed().as_secs_f64());
            }
        }
        if self.outcome.output_tokens == 0 && !frame.tokens.is_empty() {
            self.outcome.ttft_ms = elapsed_ms(self.dispatcher.started_at);
        }
        if !self.attempt.has_first_token && !frame.tokens.is_empty() {
            self.attempt.has_first_token = true;
            self.attempt
                .reservation
                .iter()
                .for_each(|reservation| reservation.report_progress(RequestProgress::Prefilled));
            self.dispatcher
                .client
                .failures
                .record_success(&self.attempt.worker, self.attempt.incarnation);
        }
        self.outcome.cached_tokens += frame.cached_tokens.unwrap_or(0);
        self.outcome.output_tokens += u32::try_from(frame.tokens.len()).unwrap_or(u32::MAX);
    }

    /// Reports the outcome and releases the reservation.
    fn finish(&mut self) {
        self.migration = MigrationState::Idle;
        if let Some(reservation) = self.attempt.reservation.take() {
            let total_ms = elapsed_ms(self.dispatcher.started_at);
            let resumed = self.dispatcher.num_failovers;
            let outcome = RequestOutcome {
                total_ms,
                resumed,
                ..self.outcome
            };
            reservation.report_progress(RequestProgress::Completed(outcome));
            self.dispatcher
                .trace
                .iter()
                .for_each(|trace| trace.set_outcome(outcome));
        }
    }

    fn worker_lost(&self, reason: &str) -> GenerateError {
        GenerateError::WorkerLost {
            worker: self.attempt.worker.clone(),
            reason: reason.to_owned(),
        }
    }
}

/// Resolves when the router requests a migration.
async fn migration_requested(reservation: &mut Option<ReservationGuard>) {
    match reservation {
        Some(reservation) => reservation.migration_requested().await,
        None => std::future::pending().await,
    }
}

fn elapsed_ms(since: Instant) -> f64 {
    since.elapsed().as_secs_f64() * 1e3
}
