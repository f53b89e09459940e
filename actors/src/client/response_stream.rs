//! A request's output stream, which continues transparently across failover, migration and
//! preemption.
//!
//! Dropping the stream cancels the worker's sequences and releases the router reservation. A stream
//! that ends early always yields an error.

use std::pin::Pin;
use std::task::{Context, Poll};

use futures::stream::BoxStream;
use futures::{Stream, StreamExt, stream};
use starling_cluster::transport::stream::{RpcError, RpcErrorKind, StreamError};
use starling_ids::{Incarnation, WorkerId};
use starling_metrics::Metric;
use starling_protocol::attempt_log::without_details;
use starling_protocol::decision::{AttemptStatus, RequestOutcome};
use starling_protocol::generate::{GenerateError, GenerateFrame, MigrationEvent, WorkerMessage};
use starling_protocol::routing::RequestProgress;
use starling_protocol::session::{SharedTurnEnding, TurnEnding};
use tokio::time::Instant;

use super::attempt::{Attempt, recv};
use super::cached_tokens::CachedTokens;
use super::dispatcher::RequestDispatcher;
use super::migration::{MigrationState, count_migration};
use super::recovery::{Decision, Event, Recovery};
use super::routing::{ReservationGuard, ShardCommand};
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
    /// Waits for the first frame without consuming it.
    pub(super) async fn wait_for_output(mut self) -> Result<Self, GenerateError> {
        let first = self.frames.next().await.transpose()?;
        self.frames = stream::iter(first.map(Ok)).chain(self.frames).boxed();
        Ok(self)
    }

    /// Streams the output of `attempt`, charging it to the tenant's rate limit if there is one.
    pub(super) fn new(
        attempt: Attempt,
        dispatcher: RequestDispatcher,
        ending: SharedTurnEnding,
        charge: Option<QuotaCharge>,
    ) -> Self {
        let worker = attempt.state.worker.clone();
        let incarnation = attempt.state.incarnation;
        let hit_blocks = attempt.hit_blocks;
        let reader = ResponseReader::new(attempt, dispatcher, ending);

        // Box the reader, because `unfold` moves its state on every frame.
        let frames = stream::unfold(Box::new(reader), |mut reader| async move {
            let item = reader.next().await?;
            Some((item, reader))
        });

        Self {
            worker,
            incarnation,
            hit_blocks,
            frames: match charge {
                Some(charge) => charge.meter(frames.boxed()),
                None => frames.boxed(),
            },
        }
    }
}

impl Drop for ResponseReader {
    /// Reports the outcome of a stream that is dropped at its last frame, or earlier at a stop string.
    fn drop(&mut self) {
        if self.outcome.output_tokens > 0 || self.num_unfinished == 0 {
            self.finish();
        }
    }
}

/// Measures the pause that a migration causes: the gap between the old worker's last token and the
/// new worker's first.
#[derive(Debug, Default)]
struct MigrationPause {
    last_token: Option<Instant>,
    /// Set from the switch to the new worker until its first token arrives.
    migrated: bool,
}

/// What the caller has received of one choice.
#[derive(Debug, Clone, Default)]
struct ChoiceProgress {
    cached: CachedTokens,
    num_tokens: u32,
    /// The number of the request's restarts at the last frame.
    num_restarts: u32,
}

struct ResponseReader {
    attempt: Attempt,
    migration: MigrationState,
    recovery: Recovery,
    ending: SharedTurnEnding,
    pause: MigrationPause,
    dispatcher: RequestDispatcher,
    num_unfinished: u32,
    choices: Vec<ChoiceProgress>,
    outcome: RequestOutcome,
    failed: bool,
}

impl ResponseReader {
    fn new(attempt: Attempt, dispatcher: RequestDispatcher, ending: SharedTurnEnding) -> Self {
        let num_unfinished = dispatcher.request.spec.choices;
        let outcome = RequestOutcome {
            // Zero for a pass-through request, until the engine reports its usage.
            prompt_tokens: u32::try_from(dispatcher.request.spec.prompt.len()).unwrap_or(u32::MAX),
            ..RequestOutcome::default()
        };
        Self {
            attempt,
            migration: MigrationState::Idle,
            recovery: Recovery::default(),
            ending,
            pause: MigrationPause::default(),
            dispatcher,
            num_unfinished,
            choices: vec![ChoiceProgress::default(); num_unfinished as usize],
            outcome,
            failed: false,
        }
    }

    async fn next(&mut self) -> Option<Result<GenerateFrame, GenerateError>> {
        // Reported only now, because the caller may have found a tool call in the last frame.
        if self.num_unfinished == 0 {
            self.finish();
        }

        while !self.failed {
            let handled = tokio::select! {
                biased;
                received = recv(&mut self.attempt.rx) => match received {
                    Some(Ok(bytes)) if bytes.is_empty() => Box::pin(self.handle_keepalive()).await,
                    Some(Ok(bytes)) => match WorkerMessage::decode(&bytes) {
                        Ok(WorkerMessage::Frame(frame)) => match self.commit_weights() {
                            Ok(()) => return Some(Ok(self.handle_frame(frame))),
                            Err(error) => Err(error),
                        },
                        // Rare paths are boxed to keep the per-frame future small.
                        Ok(WorkerMessage::Migration(event)) => {
                            Box::pin(self.handle_migration_event(event)).await
                        }
                        Err(error) => {
                            Err(self.worker_lost(&format!("failed to decode frame: {error}")))
                        }
                    },
                    // A worker may also fail after every choice has finished.
                    Some(Err(_)) | None if self.num_unfinished == 0 => break,
                    Some(Err(error)) => Box::pin(self.fail_over(error)).await,
                    None => Err(self.worker_lost("the stream ended before all choices finished")),
                },
                () = self.migration.advance() => match self.migration {
                    MigrationState::Idle => Box::pin(self.recover(Event::MigrationFailed)).await,
                    _ => Ok(()),
                },
                command = next_command(&mut self.attempt.reservation) => {
                    Box::pin(self.handle_command(command)).await
                }
            };

            if let Err(error) = handled {
                self.failed = true;
                self.attempt.recorder.record_error(&error);
                self.attempt.reservation = None;
                return Some(Err(error));
            }
        }
        None
    }

    /// Carries out what [`Recovery`] decides about `event`.
    async fn recover(&mut self, event: Event) -> Result<(), GenerateError> {
        let RequestDispatcher {
            client, request, ..
        } = &mut self.dispatcher;
        let attempt = &self.attempt.state;

        match client.decide(|around| self.recovery.handle(event, attempt, request, around)) {
            Decision::Continue => {}
            Decision::Migrate => {
                self.migration = MigrationState::start(&mut self.dispatcher, &self.attempt);
            }
            Decision::Search(mut search) => {
                // A failed attempt has ended already.
                self.attempt.recorder.end(AttemptStatus::Preempted, None);
                self.attempt.close().await;
                let attempt = self.dispatcher.find_worker(&mut search).await?;
                self.switch_to(attempt);
            }
            Decision::Fail(error) => return Err(error),
        }
        Ok(())
    }

    /// A keepalive means that the worker lives but has no output, so its engine may be paused or
    /// stalled.
    async fn handle_keepalive(&mut self) -> Result<(), GenerateError> {
        let catalog = self.dispatcher.client.catalog_cache.catalog();
        let (attempt, request) = (&self.attempt.state, &self.dispatcher.request);
        // Keeps the gateway's stream idle timeout from ending the stream.
        if catalog
            .paused_workers()
            .any(|worker| worker.id == attempt.worker)
        {
            request.origin.record_pause();
        }

        match self.recovery.check_stall(attempt, request, &catalog) {
            Some(error) if self.num_unfinished > 0 => self.fail_over(error).await,
            _ => Ok(()),
        }
    }

    /// Fails if the response's headers, or another sub-request's output, are of other weights.
    fn commit_weights(&self) -> Result<(), GenerateError> {
        let request = &self.dispatcher.request;
        if self.attempt.state.output.has_begun() || request.origin.commit(request.weights()) {
            return Ok(());
        }

        let reason = "the weights changed after the response had begun; retry";
        Err(GenerateError::Unavailable(reason.to_owned()))
    }

    async fn handle_command(&mut self, command: ShardCommand) -> Result<(), GenerateError> {
        match command {
            // A request without output has no blocks to move.
            ShardCommand::Migrate if !self.attempt.state.output.has_begun() => Ok(()),
            ShardCommand::Migrate => self.recover(Event::MigrationWanted).await,
            ShardCommand::Preempt => self.recover(Event::Preempted).await,
        }
    }

    async fn handle_migration_event(&mut self, event: MigrationEvent) -> Result<(), GenerateError> {
        match event {
            MigrationEvent::Completed => self.complete_migration().await,
            MigrationEvent::ResumedAt(_) => Ok(()),
            _ if self.num_unfinished == 0 => Ok(()),
            MigrationEvent::Requested => self.recover(Event::MigrationWanted).await,
            MigrationEvent::Preempted => self.recover(Event::Preempted).await,
        }
    }

    /// Switches to the migration target. Fails over if the target is missing or resumed at a
    /// different position.
    async fn complete_migration(&mut self) -> Result<(), GenerateError> {
        self.migration.wait_for_target().await;
        let num_output_tokens = self.dispatcher.request.num_unfinished_output_tokens();
        let Some(target) = self.migration.take_resumed_target(num_output_tokens) else {
            count_migration("lost");
            let reason = "the migration target failed to resume the request";
            // The source has done nothing wrong.
            let error = RpcError::new(RpcErrorKind::Draining, reason);
            return self.fail_over(StreamError::Failed(error)).await;
        };
        count_migration("migrated");
        tracing::debug!(from = %self.attempt.state.worker, to = %target.state.worker, num_output_tokens, "request migrated");
        self.recovery.record_end(&self.attempt.state);
        let reason = Some("the request migrated");
        self.attempt.recorder.end(AttemptStatus::Stopped, reason);
        self.switch_to(target);
        self.pause.migrated = true;
        Ok(())
    }

    /// Resumes on another worker, or returns the error to report to the caller.
    async fn fail_over(&mut self, error: StreamError) -> Result<(), GenerateError> {
        self.attempt.recorder.record_failure(&error);
        let RequestDispatcher {
            client, request, ..
        } = &mut self.dispatcher;
        let (recovery, attempt) = (&mut self.recovery, &self.attempt.state);
        let failure =
            client.decide(|around| recovery.record_failure(attempt, &error, request, around));
        if let (Some(failure), Some(reservation)) = (failure, &self.attempt.reservation) {
            reservation.report_progress(RequestProgress::Failed(failure));
        }
        self.attempt.close().await;

        let num_output_tokens = self.dispatcher.request.num_unfinished_output_tokens();
        if let Some(attempt) = self.migration.take_resumed_target(num_output_tokens) {
            count_migration("migrated");
            self.switch_to(attempt);
            return Ok(());
        }

        self.recover(Event::Failed(error)).await
    }

    /// Switches to a new worker's stream. For choices that already have output, that worker's
    /// `cached_tokens` is ignored, because it could count blocks that this request computed itself.
    /// This holds even if the previous worker reported no count, as remote engines report it only
    /// at the end. The other choices may find their own prefill, so they count at most what was
    /// predicted before it.
    fn switch_to(&mut self, attempt: Attempt) {
        for choice in &mut self.choices {
            if choice.num_tokens > 0 {
                choice.cached.ignore_reports();
            } else {
                choice.cached.limit_to(self.attempt.predicted_cached_tokens);
            }
        }
        self.attempt = attempt;
    }

    fn handle_frame(&mut self, mut frame: GenerateFrame) -> GenerateFrame {
        let is_first_output = frame.has_output() && !self.attempt.state.output.has_begun();
        self.attempt
            .recorder
            .record_frame(&mut frame, is_first_output);
        self.dispatcher.request.record_output(&frame);
        if let Some(choice) = self.choices.get_mut(frame.choice as usize) {
            if choice.num_restarts < self.dispatcher.request.num_restarts {
                choice.num_restarts = self.dispatcher.request.num_restarts;
                frame.discarded_tokens = Some(choice.num_tokens);
            }
            let new_tokens = frame.num_new_tokens();
            choice.num_tokens = choice.num_tokens.saturating_add_signed(new_tokens);
            let predicted = self.attempt.predicted_cached_tokens;
            choice.cached.apply(&mut frame, predicted);
        }
        self.record_progress(&frame);
        if frame.finish.is_some() {
            self.num_unfinished = self.num_unfinished.saturating_sub(1);
            if self.num_unfinished == 0 {
                self.attempt.recorder.end(AttemptStatus::Completed, None);
            }
        }
        frame
    }

    /// Updates the outcome and reports an attempt's first token to the router.
    fn record_progress(&mut self, frame: &GenerateFrame) {
        if !frame.has_output() {
            return;
        }

        if let Some(output) = &frame.parsed {
            self.outcome.prompt_tokens = output.prompt_tokens.unwrap_or(self.outcome.prompt_tokens);
            // A gateway that buffers for a slow client sees the call after the outcome is reported.
            if !output.tool_calls.is_empty() {
                self.ending.record(TurnEnding::ToolCall);
            }
        }

        let now = Instant::now();
        let previous = self.pause.last_token.replace(now);
        if std::mem::take(&mut self.pause.migrated)
            && let Some(previous) = previous
        {
            metrics::histogram!(Metric::GatewayMigrationPauseSeconds.name())
                .record(previous.elapsed().as_secs_f64());
        }

        if self.outcome.output_tokens == 0 {
            self.outcome.ttft_ms = elapsed_ms(self.dispatcher.started_at);
        }
        if !self.attempt.state.output.has_begun() {
            if let Some(reservation) = &self.attempt.reservation {
                reservation.report_progress(RequestProgress::Prefilled);
            }
            // The frontend of a failing engine still renders.
            if !self.dispatcher.request.spec.codec.is_rendering() {
                let failures = &self.dispatcher.client.failures;
                failures.record_success(&self.attempt.state.worker, self.attempt.state.incarnation);
            }
        }

        // A frame that discards earlier output has at least one new token.
        let num_tokens = frame.num_new_tokens().max(1).unsigned_abs();
        if let Some(progress) = self.attempt.state.output.record(num_tokens, now.into_std())
            && let Some(reservation) = &self.attempt.reservation
        {
            reservation.report_progress(progress);
        }

        self.outcome.output_tokens = self
            .outcome
            .output_tokens
            .saturating_add_signed(frame.num_new_tokens());
    }

    /// Reports the outcome and releases the reservation.
    fn finish(&mut self) {
        self.migration = MigrationState::Idle;
        if let Some(reservation) = self.attempt.reservation.take() {
            let outcome = RequestOutcome {
                total_ms: elapsed_ms(self.dispatcher.started_at),
                resumed: self.recovery.num_failovers(),
                cached_tokens: self.choices.iter().map(|each| each.cached.count()).sum(),
                is_stopped_early: self.num_unfinished > 0,
                ending: self.ending.get(),
                ..self.outcome
            };
            reservation.report_progress(RequestProgress::Completed(outcome));
            if let Some(trace) = &self.dispatcher.trace {
                trace.set_outcome(outcome);
            }
        }
    }

    fn worker_lost(&self, reason: &str) -> GenerateError {
        tracing::warn!(worker = %self.attempt.state.worker, reason = without_details(reason), "request failed on its worker");
        GenerateError::WorkerLost {
            worker: self.attempt.state.worker.clone(),
            reason: reason.to_owned(),
        }
    }
}

/// Resolves when the router sends a command.
async fn next_command(reservation: &mut Option<ReservationGuard>) -> ShardCommand {
    match reservation {
        Some(reservation) => reservation.next_command().await,
        None => std::future::pending().await,
    }
}

fn elapsed_ms(since: Instant) -> f64 {
    since.elapsed().as_secs_f64() * 1e3
}

#[cfg(test)]
mod tests {
    use starling_cluster::transport::stream::Context;

    use super::*;
    use crate::client::recovery::search::{Purpose, Search};
    use crate::client::request::ResumableRequest;
    use crate::client::request::route::RouteRequestBuilder;
    use crate::tests::harness::{HANG_TIMEOUT, TestModel, TestNode, prompt, spec};

    const NUM_TOKENS: u32 = 8;

    async fn start_reader(node: &TestNode) -> Box<ResponseReader> {
        let client = node.node.client();
        let card = client.models().remove(0).card;
        let call = node.call(spec(prompt(1, 20), NUM_TOKENS), HANG_TIMEOUT);
        let route = RouteRequestBuilder::new(&call.spec, &card).build(&call);
        let context = Context::new(call.request, HANG_TIMEOUT);
        let now = Instant::now().into_std();
        let request = ResumableRequest::new(call.spec, route, card, context, call.origin, now);

        let mut dispatcher =
            RequestDispatcher::new(client.inner.clone(), request, None, call.attempts);
        let mut search = Search::new(Purpose::Start, None, now);
        let attempt = Box::pin(dispatcher.find_worker(&mut search)).await.unwrap();
        Box::new(ResponseReader::new(attempt, dispatcher, call.ending))
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn preemption_during_a_migration_takes_effect_when_that_fails() {
        let model = TestModel::new();
        model.gate.hold_after(1);
        let node = TestNode::start_ready("a", model.clone(), 1).await;
        let mut reader = Box::pin(start_reader(&node)).await;
        let mut num_tokens = reader.next().await.unwrap().unwrap().tokens.len();
        let first_attempt = reader.attempt.id;

        let migrating = Box::pin(reader.handle_command(ShardCommand::Migrate));
        migrating.await.unwrap();
        reader.migration = MigrationState::Searching(Box::pin(async { None }));
        let preempted = Box::pin(reader.handle_command(ShardCommand::Preempt));
        preempted.await.unwrap();
        assert_eq!(reader.attempt.id, first_attempt);

        reader.migration.advance().await;
        let failed = Box::pin(reader.recover(Event::MigrationFailed));
        model.gate.open();
        failed.await.unwrap();
        while let Some(frame) = reader.next().await {
            num_tokens += frame.unwrap().tokens.len();
        }

        assert_ne!(reader.attempt.id, first_attempt);
        assert_eq!(num_tokens, NUM_TOKENS as usize);
        drop(reader);
        node.shutdown().await;
    }
}
