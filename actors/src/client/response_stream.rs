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
use starling_protocol::decision::RequestOutcome;
use starling_protocol::generate::{GenerateError, GenerateFrame, MigrationEvent, WorkerMessage};
use starling_protocol::routing::RequestProgress;
use starling_protocol::session::TurnEnding;
use tokio::time::Instant;

use super::attempt::{Attempt, recv};
use super::cached_tokens::CachedTokens;
use super::dispatcher::RequestDispatcher;
use super::migration::{MigrationState, count_migration};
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
        charge: Option<QuotaCharge>,
    ) -> Self {
        let worker = attempt.worker.clone();
        let incarnation = attempt.incarnation;
        let hit_blocks = attempt.hit_blocks;
        let reader = ResponseReader::new(attempt, dispatcher);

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
    /// A command that arrived during a migration, to carry out if that fails. Routers and workers
    /// send a preemption only once.
    deferred_command: Option<ShardCommand>,
    pause: MigrationPause,
    dispatcher: RequestDispatcher,
    num_unfinished: u32,
    choices: Vec<ChoiceProgress>,
    outcome: RequestOutcome,
    failed: bool,
}

impl ResponseReader {
    fn new(attempt: Attempt, dispatcher: RequestDispatcher) -> Self {
        let num_unfinished = dispatcher.spec.choices;
        let outcome = RequestOutcome {
            // Zero for a pass-through request, until the engine reports its usage.
            prompt_tokens: u32::try_from(dispatcher.spec.prompt.len()).unwrap_or(u32::MAX),
            ..RequestOutcome::default()
        };
        Self {
            attempt,
            migration: MigrationState::Idle,
            deferred_command: None,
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
            if matches!(self.migration, MigrationState::Idle)
                && let Some(command) = self.deferred_command.take()
                && let Err(error) = Box::pin(self.handle_command(command)).await
            {
                self.failed = true;
                return Some(Err(error));
            }

            let received = tokio::select! {
                biased;
                received = recv(&mut self.attempt.rx) => received,
                () = self.migration.advance() => continue,
                command = next_command(&mut self.attempt.reservation) => {
                    let Err(error) = Box::pin(self.handle_command(command)).await else {
                        continue;
                    };
                    self.failed = true;
                    return Some(Err(error));
                }
            };

            let item = match received {
                // Keepalive.
                Some(Ok(bytes)) if bytes.is_empty() => {
                    self.record_pause_if_any();
                    match Box::pin(self.leave_stalled_engine()).await {
                        Ok(()) => continue,
                        Err(error) => Err(error),
                    }
                }
                Some(Ok(bytes)) => match self.handle_message(&bytes).await {
                    Some(item) => item,
                    None => continue,
                },
                // The worker failed after every choice had finished.
                Some(Err(_)) if self.num_unfinished == 0 => break,
                // Rare paths are boxed to keep the per-frame future small.
                Some(Err(error)) => match Box::pin(self.fail_over(error)).await {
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

    /// Fails over if the engine has stalled and another worker can take the request.
    async fn leave_stalled_engine(&mut self) -> Result<(), GenerateError> {
        match self.dispatcher.check_stall(&self.attempt) {
            Some(error) if self.num_unfinished > 0 => {
                self.attempt.rx = None;
                self.fail_over(error).await
            }
            _ => Ok(()),
        }
    }

    /// Keeps the gateway's stream idle timeout from ending a stream whose engine is paused.
    fn record_pause_if_any(&self) {
        let catalog = self.dispatcher.client.catalog_cache.catalog();
        if catalog
            .paused_workers()
            .any(|worker| worker.id == self.attempt.worker)
        {
            self.dispatcher.origin.record_pause();
        }
    }

    /// Fails if the response's headers, or another sub-request's output, are of other weights.
    fn commit_weights(&self) -> Result<(), GenerateError> {
        let dispatcher = &self.dispatcher;
        if self.attempt.has_first_token || dispatcher.origin.commit(dispatcher.weights()) {
            return Ok(());
        }

        let reason = "the weights changed after the response had begun; retry";
        Err(GenerateError::Unavailable(reason.to_owned()))
    }

    async fn handle_command(&mut self, command: ShardCommand) -> Result<(), GenerateError> {
        match command {
            ShardCommand::Migrate if self.attempt.has_first_token => {
                self.migration.start(&mut self.dispatcher, &self.attempt);
            }
            // The shard sent the command before it learned of the first token.
            ShardCommand::Preempt if !self.dispatcher.route_request.is_preemptible => {}
            // A migration makes room too, but only if it succeeds.
            ShardCommand::Preempt if !matches!(self.migration, MigrationState::Idle) => {
                self.deferred_command = Some(ShardCommand::Preempt);
            }
            ShardCommand::Preempt => {
                self.attempt.rx = None;
                if let Some(reservation) = self.attempt.reservation.take() {
                    reservation.release().await;
                }
                self.dispatcher.record_attempt_end(&self.attempt);
                let attempt = self.dispatcher.requeue().await?;
                self.switch_to(attempt);
            }
            ShardCommand::Migrate => {}
        }
        Ok(())
    }

    /// Handles one worker message and returns the item to yield, if any.
    async fn handle_message(
        &mut self,
        bytes: &[u8],
    ) -> Option<Result<GenerateFrame, GenerateError>> {
        let decode_error = |error| self.worker_lost(&format!("failed to decode frame: {error}"));
        match WorkerMessage::decode(bytes).map_err(decode_error) {
            Err(error) => Some(Err(error)),
            Ok(WorkerMessage::Frame(frame)) => {
                Some(self.commit_weights().map(|()| self.handle_frame(frame)))
            }
            Ok(WorkerMessage::Migration(MigrationEvent::Requested)) => {
                if self.num_unfinished > 0 {
                    self.migration.start(&mut self.dispatcher, &self.attempt);
                }
                None
            }
            Ok(WorkerMessage::Migration(MigrationEvent::Completed)) => {
                Box::pin(self.complete_migration()).await.err().map(Err)
            }
            Ok(WorkerMessage::Migration(MigrationEvent::Preempted)) if self.num_unfinished > 0 => {
                let preempted = Box::pin(self.handle_command(ShardCommand::Preempt));
                preempted.await.err().map(Err)
            }
            Ok(WorkerMessage::Migration(
                MigrationEvent::ResumedAt(_) | MigrationEvent::Preempted,
            )) => None,
        }
    }

    /// Switches to the migration target. Fails over if the target is missing or resumed at a
    /// different position.
    async fn complete_migration(&mut self) -> Result<(), GenerateError> {
        self.migration.wait_for_target().await;
        let num_output_tokens = self.dispatcher.num_unfinished_output_tokens();
        let Some(target) = self.migration.take_resumed_target(num_output_tokens) else {
            count_migration("lost");
            let reason = "the migration target failed to resume the request";
            // The source has done nothing wrong.
            let error = RpcError::new(RpcErrorKind::Draining, reason);
            return self.fail_over(StreamError::Failed(error)).await;
        };
        count_migration("migrated");
        tracing::debug!(from = %self.attempt.worker, to = %target.worker, num_output_tokens, "request migrated");
        self.dispatcher.record_attempt_end(&self.attempt);
        self.switch_to(target);
        self.pause.migrated = true;
        Ok(())
    }

    /// Resumes on another worker, or returns the error to report to the caller.
    async fn fail_over(&mut self, error: StreamError) -> Result<(), GenerateError> {
        self.dispatcher
            .record_failure(&mut self.attempt, &error)
            .await;

        let num_output_tokens = self.dispatcher.num_unfinished_output_tokens();
        if let Some(attempt) = self.migration.take_resumed_target(num_output_tokens) {
            count_migration("migrated");
            self.switch_to(attempt);
            return Ok(());
        }

        let attempt = self.dispatcher.fail_over(&self.attempt, error).await?;
        self.switch_to(attempt);
        Ok(())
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
        self.deferred_command = None;
    }

    fn handle_frame(&mut self, mut frame: GenerateFrame) -> GenerateFrame {
        self.dispatcher.record_output(&frame);
        if let Some(choice) = self.choices.get_mut(frame.choice as usize) {
            if choice.num_restarts < self.dispatcher.num_restarts {
                choice.num_restarts = self.dispatcher.num_restarts;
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
                self.dispatcher.ending.record(TurnEnding::ToolCall);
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
        if !self.attempt.has_first_token {
            self.attempt.has_first_token = true;
            if let Some(reservation) = &self.attempt.reservation {
                reservation.report_progress(RequestProgress::Prefilled);
            }
            // The frontend of a failing engine still renders.
            if !self.dispatcher.spec.codec.is_rendering() {
                let failures = &self.dispatcher.client.failures;
                failures.record_success(&self.attempt.worker, self.attempt.incarnation);
            }
        }

        // A frame that discards earlier output has at least one new token.
        let num_tokens = frame.num_new_tokens().max(1).unsigned_abs();
        if let Some(progress) = self.attempt.output.record(num_tokens, now)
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
        self.deferred_command = None;
        if let Some(reservation) = self.attempt.reservation.take() {
            let outcome = RequestOutcome {
                total_ms: elapsed_ms(self.dispatcher.started_at),
                resumed: self.dispatcher.num_failovers,
                cached_tokens: self.choices.iter().map(|each| each.cached.count()).sum(),
                is_stopped_early: self.num_unfinished > 0,
                ending: self.dispatcher.ending.get(),
                ..self.outcome
            };
            reservation.report_progress(RequestProgress::Completed(outcome));
            if let Some(trace) = &self.dispatcher.trace {
                trace.set_outcome(outcome);
            }
        }
    }

    fn worker_lost(&self, reason: &str) -> GenerateError {
        tracing::warn!(worker = %self.attempt.worker, reason, "request failed on its worker");
        GenerateError::WorkerLost {
            worker: self.attempt.worker.clone(),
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
    use crate::client::routing::request::RouteRequestBuilder;
    use crate::tests::harness::{HANG_TIMEOUT, TestModel, TestNode, prompt, spec};

    const NUM_TOKENS: u32 = 8;

    async fn start_reader(node: &TestNode) -> Box<ResponseReader> {
        let client = node.node.client();
        let card = client.models().remove(0).card;
        let call = node.call(spec(prompt(1, 20), NUM_TOKENS), HANG_TIMEOUT);
        let builder = RouteRequestBuilder::new(&call.spec, &card);

        let mut dispatcher = RequestDispatcher::new(
            client.inner.clone(),
            builder.build(&call),
            builder,
            card,
            call.spec,
            Context::new(call.request, HANG_TIMEOUT),
            Instant::now() + HANG_TIMEOUT,
        );
        let attempt = Box::pin(dispatcher.dispatch()).await.unwrap();
        Box::new(ResponseReader::new(attempt, dispatcher))
    }

    #[tokio::test(flavor = "multi_thread")]
    async fn preemption_during_a_migration_takes_effect_when_that_fails() {
        let model = TestModel::new();
        model.gate.hold_after(1);
        let node = TestNode::start_ready("a", model.clone(), 1).await;
        let mut reader = Box::pin(start_reader(&node)).await;
        let mut num_tokens = reader.next().await.unwrap().unwrap().tokens.len();
        let first_attempt = reader.attempt.id;

        reader.migration = MigrationState::Searching(Box::pin(async { None }));
        let preempted = Box::pin(reader.handle_command(ShardCommand::Preempt));
        preempted.await.unwrap();
        assert_eq!(reader.attempt.id, first_attempt);

        reader.migration.advance().await;
        model.gate.open();
        while let Some(frame) = reader.next().await {
            num_tokens += frame.unwrap().tokens.len();
        }

        assert_ne!(reader.attempt.id, first_attempt);
        assert_eq!(num_tokens, NUM_TOKENS as usize);
        drop(reader);
        node.shutdown().await;
    }
}
