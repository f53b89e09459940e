//! The client side of live request migration.
//!
//! The client opens a stream to a target worker while the source worker keeps generating. The
//! source stream stays open until it reports the cutover, the point at which the target takes over.
//! A request has at most one migration in progress.

use std::time::Duration;

use futures::future::BoxFuture;
use starling_cluster::transport::stream::StreamError;
use starling_ids::WorkerId;
use starling_metrics::Metric;
use starling_protocol::generate::{GenerateError, MigrationEvent, MigrationSource, WorkerMessage};
use tokio::time::timeout;

use super::attempt::{Attempt, recv};
use super::dispatcher::RequestDispatcher;
use super::recovery::search::{MAX_SENDS_PER_ROUND, Purpose, Search};

const TARGET_SEARCH_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Default)]
pub(super) enum MigrationState {
    /// No migration is in progress.
    #[default]
    Idle,
    /// The request is being routed and sent to a target.
    Searching(BoxFuture<'static, Option<Attempt>>),
    /// The target accepted the request and sends no output before the cutover.
    AwaitingCutover(Box<Attempt>),
    /// The target sent its first message. Holds the output position at which it resumed, if any.
    Resumed(Box<Attempt>, Option<usize>),
}

impl MigrationState {
    /// Starts to search for a target.
    pub(super) fn start(dispatcher: &mut RequestDispatcher, attempt: &Attempt) -> Self {
        let source = MigrationSource {
            worker: attempt.state.worker.clone(),
            incarnation: attempt.state.incarnation,
            attempt: attempt.id,
        };
        let request = &mut dispatcher.request;
        let request = request.fork_for_migration(source, MAX_SENDS_PER_ROUND);
        let mut fork = RequestDispatcher::new(
            dispatcher.client.clone(),
            request,
            dispatcher.trace.clone(),
            dispatcher.attempts.clone(),
        );

        Self::Searching(Box::pin(async move {
            let mut search = Search::new(Purpose::Migration, None, fork.started_at.into_std());
            let found = timeout(TARGET_SEARCH_TIMEOUT, fork.find_worker(&mut search)).await;
            let request = fork.request.route.request;
            let log = |error: &GenerateError| tracing::debug!(%request, %error, "no migration target available");
            found.ok()?.inspect_err(log).ok()
        }))
    }

    /// Drives the migration by one step, or stays pending if there is nothing to do. Cancel safe.
    pub(super) async fn advance(&mut self) {
        match self {
            Self::Idle | Self::Resumed(..) => std::future::pending().await,
            Self::Searching(search) => match search.await {
                Some(target) => *self = Self::AwaitingCutover(Box::new(target)),
                None => {
                    count_migration("no_target");
                    *self = Self::Idle;
                }
            },
            Self::AwaitingCutover(attempt) => match recv(&mut attempt.rx).await {
                Some(Ok(bytes)) if bytes.is_empty() => {}
                Some(Ok(bytes)) => {
                    let position = match WorkerMessage::decode(&bytes) {
                        // The target is draining and requests another migration. Ignore this for
                        // now: it repeats the request after the cutover.
                        Ok(WorkerMessage::Migration(MigrationEvent::Requested)) => return,
                        Ok(WorkerMessage::Migration(MigrationEvent::ResumedAt(position))) => {
                            Some(position as usize)
                        }
                        _ => None,
                    };

                    if let Self::AwaitingCutover(attempt) = std::mem::take(self) {
                        *self = Self::Resumed(attempt, position);
                    }
                }
                closed => {
                    let error = closed.and_then(Result::err);
                    if let Some(error) = &error {
                        attempt.recorder.record_failure(error);
                    }
                    record_rejection(&attempt.state.worker, error.as_ref());
                    *self = Self::Idle;
                }
            },
        }
    }

    /// Waits until the target has sent its first message or failed.
    pub(super) async fn wait_for_target(&mut self) {
        while matches!(self, Self::Searching(_) | Self::AwaitingCutover(_)) {
            self.advance().await;
        }
    }

    /// Ends the migration. Returns the target if it resumed at exactly `num_output_tokens`.
    pub(super) fn take_resumed_target(&mut self, num_output_tokens: usize) -> Option<Attempt> {
        match std::mem::take(self) {
            Self::Resumed(target, position) if position == Some(num_output_tokens) => Some(*target),
            _ => None,
        }
    }
}

fn record_rejection(worker: &WorkerId, error: Option<&StreamError>) {
    count_migration("rejected");
    let error = error.map_or_else(|| "stream closed".to_owned(), ToString::to_string);
    tracing::info!(%worker, error, "migration target rejected the request; continuing on the source");
}

pub(super) fn count_migration(outcome: &'static str) {
    metrics::counter!(Metric::GatewayMigrations.name(), "outcome" => outcome).increment(1);
}
