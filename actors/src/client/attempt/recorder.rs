//! Writes what happens to one attempt into the request's [`AttemptLog`].

use starling_cluster::transport::stream::StreamError;
use starling_ids::NodeId;
use starling_protocol::attempt_log::{
    AttemptEntry, AttemptLog, AttemptPurpose, AttemptRecord, add_wait, without_details,
};
use starling_protocol::decision::AttemptStatus;
use starling_protocol::generate::{GenerateError, GenerateFrame};
use starling_protocol::routing::RouteReply;
use tokio::time::Instant;

use crate::client::recovery::error_classification::{INVALID_REQUEST, describe};

/// Bounds a record, because an engine's error may be a whole stack trace.
const MAX_REASON_CHARS: usize = 300;

/// Dropping it ends the attempt as stopped, unless it has ended.
#[derive(Debug, Default)]
pub(crate) struct AttemptRecorder {
    entry: AttemptEntry,
    /// What the attempt is waiting for, and since when.
    wait: Option<(&'static str, Instant)>,
}

impl AttemptRecorder {
    pub(crate) fn begin(log: &AttemptLog, purpose: AttemptPurpose) -> Self {
        Self {
            entry: log.begin(purpose, Instant::now().into_std()),
            wait: None,
        }
    }

    /// Counts the time until the attempt's next event as a wait for `reason`.
    pub(crate) fn wait_for(&mut self, reason: &'static str) {
        self.end_wait();
        self.wait = Some((reason, Instant::now()));
    }

    /// Takes the summary out of `reply`. It has the router's own account of the current wait.
    pub(crate) fn record_route(&mut self, router: Option<NodeId>, reply: &mut RouteReply) {
        self.wait.take_if(|_| router.is_some());
        self.end_wait();
        self.update(|attempt, now_ms| {
            attempt.router = router;
            attempt.route = std::mem::take(&mut reply.summary);
            attempt.worker = Some(reply.worker.clone());
            attempt.hit_blocks = reply.hit_blocks;
            attempt.source.clone_from(&reply.source);
            attempt.sent_ms = Some(now_ms);
        });
    }

    /// Takes what only the record needs out of a worker's `frame`.
    pub(crate) fn record_frame(&self, frame: &mut GenerateFrame, is_first_output: bool) {
        let worker_wait_ms = frame.worker_wait_ms.take();
        let has_cached_tokens = frame.cached_tokens.is_some();
        if !is_first_output && worker_wait_ms.is_none() && !has_cached_tokens {
            return;
        }

        self.update(|attempt, now_ms| {
            attempt.worker_wait_ms = attempt.worker_wait_ms.or(worker_wait_ms);
            attempt.reports_cached_tokens |= has_cached_tokens;
            if is_first_output {
                attempt.first_output_ms = Some(now_ms);
            }
        });
    }

    /// Ends the attempt, unless it has ended.
    pub(crate) fn end(&mut self, status: AttemptStatus, reason: Option<&str>) {
        self.end_wait();
        let reason = reason.map(|reason| format!("{reason:.MAX_REASON_CHARS$}"));
        self.update(|attempt, now_ms| attempt.end(status, reason, now_ms));
    }

    /// Ends an attempt that its worker refused or did not complete.
    pub(crate) fn record_failure(&mut self, error: &StreamError) {
        self.end(AttemptStatus::Failed, Some(&describe(error)));
    }

    /// Ends an attempt whose request has been given up.
    pub(crate) fn record_error(&mut self, error: &GenerateError) {
        let reason = match error {
            GenerateError::Invalid { .. } => INVALID_REQUEST.to_owned(),
            GenerateError::WorkerLost { reason, .. }
            | GenerateError::Unavailable(reason)
            | GenerateError::Internal(reason) => without_details(reason).to_owned(),
            error => error.to_string(),
        };
        self.end(AttemptStatus::Failed, Some(&reason));
    }

    fn end_wait(&mut self) {
        if let Some((reason, since)) = self.wait.take() {
            self.update(|attempt, _| add_wait(&mut attempt.waits, reason, since.elapsed()));
        }
    }

    fn update(&self, update: impl FnOnce(&mut AttemptRecord, f64)) {
        self.entry.update(Instant::now().into_std(), update);
    }
}

impl Drop for AttemptRecorder {
    fn drop(&mut self) {
        self.end(AttemptStatus::Stopped, None);
    }
}
