//! The client side of live request migration.
//!
//! The client opens a stream to a target while the source keeps generating. The source stream stays
//! open until it reports the cutover. A request has at most one migration in progress.

use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use starling_cluster::transport::stream::StreamError;
use starling_ids::WorkerId;
use starling_metrics::Metric;
use starling_protocol::generate::{MigrationEvent, MigrationSource, WorkerMessage};
use tokio::time::timeout;

use super::attempt::Attempt;
use super::dispatcher::RequestDispatcher;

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
    /// The target resumed the request. Holds the target's first message.
    Resumed(Box<Attempt>, Bytes),
}

impl MigrationState {
    /// Starts searching for a target unless a migration is already in progress.
    pub(super) fn start(&mut self, dispatcher: &mut RequestDispatcher, attempt: &Attempt) {
        if !matches!(self, Self::Idle) {
            return;
        }
        let source = MigrationSource {
            worker: attempt.worker.clone(),
            incarnation: attempt.incarnation,
            attempt: attempt.id,
        };
        let fork = dispatcher.fork_for_migration(source);
        *self = Self::Searching(Box::pin(async move {
            timeout(TARGET_SEARCH_TIMEOUT, fork.open_migration_target())
                .await
                .ok()
                .flatten()
        }));
    }

    /// Drives the migration by one step, or stays pending if there is nothing to do. Cancel safe.
    pub(super) async fn advance(&mut self) {
        match self {
            Self::Idle | Self::Resumed(..) => std::future::pending().await,
            Self::Searching(search) => {
                let target = search.await;
                if target.is_none() {
                    count_migration("no_target");
                }
                *self = target.map_or(Self::Idle, |attempt| {
                    Self::AwaitingCutover(Box::new(attempt))
                });
            }
            Self::AwaitingCutover(attempt) => match attempt.rx.recv().await {
                Some(Ok(bytes)) if bytes.is_empty() => {}
                // The target is draining too. It repeats the event after the cutover.
                Some(Ok(bytes))
                    if matches!(
                        WorkerMessage::decode(&bytes),
                        Ok(WorkerMessage::Migration(MigrationEvent::Requested))
                    ) => {}
                Some(Ok(bytes)) => {
                    if let Self::AwaitingCutover(attempt) = std::mem::take(self) {
                        *self = Self::Resumed(attempt, bytes);
                    }
                }
                closed => {
                    record_rejection(&attempt.worker, closed.and_then(Result::err).as_ref());
                    *self = Self::Idle;
                }
            },
        }
    }

    /// Waits for the target's first message after the cutover. Returns `None` if the target failed.
    pub(super) async fn wait_for_target(&mut self) -> Option<(Attempt, Bytes)> {
        loop {
            match std::mem::take(self) {
                Self::Idle => return None,
                Self::Resumed(attempt, bytes) => return Some((*attempt, bytes)),
                pending => {
                    *self = pending;
                    self.advance().await;
                }
            }
        }
    }

    /// After a source failure, returns the target if it already resumed at exactly
    /// `num_output_tokens`.
    pub(super) fn take_resumed_target(
        &mut self,
        num_output_tokens: usize,
    ) -> Option<(Attempt, Bytes)> {
        match std::mem::take(self) {
            Self::Resumed(attempt, bytes) if resume_position(&bytes) == Some(num_output_tokens) => {
                Some((*attempt, bytes))
            }
            _ => None,
        }
    }
}

/// Returns the output position if `bytes` encodes a `ResumedAt` event.
pub(super) fn resume_position(bytes: &[u8]) -> Option<usize> {
    match WorkerMessage::decode(bytes) {
        Ok(WorkerMessage::Migration(MigrationEvent::ResumedAt(num_output_tokens))) => {
            Some(num_output_tokens as usize)
        }
        _ => None,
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
