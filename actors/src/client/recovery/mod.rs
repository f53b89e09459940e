//! Decides every retry, failover, migration and wait of a request. Does no I/O: the
//! [dispatcher](super::dispatcher) and the [response stream](super::response_stream) report what
//! happened, and carry out the decisions.
//!
//! ```text
//!                         accepted              migration wanted
//! Failed ◀─── Searching ───────────▶ Running ◀──────────────────▶ Migrating
//!      gave up    ▲                     │        failed, or done       │
//!                 └─────────────────────┴──────────────────────────────┘
//!                        attempt failed, interrupted or preempted
//! ```
//!
//! [`Recovery::handle`] decides while a worker has the request. When none has, it returns a
//! [`Search`], which decides until one accepts it.
//!
//! Another worker resumes from the prompt and the tokens received so far. Sampling depends only on
//! the seed and the position, so the output is unchanged. Where that does not hold, a request whose
//! caller still holds all of its output starts again, at most three times.
//!
//! # How often a request can be sent
//!
//! Between two of its tokens, or before the first, a request is sent to workers at most
//! [`MAX_SENDS`](search::MAX_SENDS) times. That leaves out sends that a full worker refuses at once,
//! and the one round with which each migration looks for its target. Most sends never reach an
//! engine. Those that a worker accepts have lower limits, to which the three restarts add:
//!
//! | The attempt ended because | It is followed by another |
//! |---|---|
//! | Its engine was lost or stalled | Twice in a row, unless an attempt reached eight tokens in between. Twice in all without a router |
//! | It failed in another way, or its migration broke off | Twice in a row without a new token |
//! | Any of these | 16 times in all |
//! | Its engine called the request invalid | Once |
//! | Its engine paused or changed weights | 50 times in a row without a new token |
//! | It was preempted | Any number of times |
//!
//! The gateway may prepare a request that has failed in another way, and submit it as a new one.
//! `gateway/src/api/pipeline/attempts.rs` has those limits.

pub(super) mod error_classification;
pub(super) mod failure_tracker;
mod retry_budgets;
pub(super) mod search;
mod stall;
#[cfg(test)]
mod tests;

use std::time::Instant;

use error_classification::{
    can_fail_over, failure_kind, is_interruption, is_media_refused, is_prefill_failure,
    is_worker_failure,
};
use failure_tracker::FailureTracker;
use search::{Cause, Purpose, Search};
use starling_cluster::transport::stream::StreamError;
use starling_ids::{Incarnation, WorkerId};
use starling_metrics::Metric;
use starling_protocol::generate::GenerateError;
use starling_protocol::routing::{AttemptFailure, FailureKind};

use super::output_progress::OutputProgress;
use super::request::ResumableRequest;
use crate::catalog::snapshot::Catalog;

/// Limits consecutive failovers without progress: a new token or, for lost engines, an attempt that
/// was decoding. The two count separately, so that hitting a worker that has just died does not use
/// up the retries of a crash's bystander.
const MAX_FAILOVERS_WITHOUT_PROGRESS: u32 = 2;
/// Limits failovers after engine failures when no router shard tracks poison requests.
const MAX_UNTRACKED_LOSSES: u32 = 2;
/// Limits all failovers, in case a request fails on every engine after some output.
const MAX_FAILOVERS: u32 = 16;
/// Limits consecutive interruptions without a new token.
const MAX_INTERRUPTIONS: u32 = 50;

/// What a decision depends on besides the request.
#[derive(Clone, Copy)]
pub(super) struct Surroundings<'a> {
    pub(super) now: Instant,
    pub(super) catalog: &'a Catalog,
    /// The retry budgets and failures that all of this node's requests share.
    pub(super) failures: &'a FailureTracker,
}

/// Where an accepted attempt runs, and how far it has come.
#[derive(Debug)]
pub(super) struct AttemptState {
    pub(super) worker: WorkerId,
    pub(super) incarnation: Incarnation,
    /// The worker that supplies the prompt's KV blocks.
    pub(super) source: Option<WorkerId>,
    pub(super) output: OutputProgress,
    /// Whether the attempt continues earlier output.
    pub(super) is_resumed: bool,
    /// Whether a router shard selected the worker, and so learns of a crash.
    pub(super) is_from_shard: bool,
}

impl AttemptState {
    /// Returns the worker that caused `error`, which may be the prefill worker.
    fn failed_worker(&self, error: &StreamError) -> &WorkerId {
        let source = self.source.as_ref().filter(|_| is_prefill_failure(error));
        source.unwrap_or(&self.worker)
    }
}

/// Something that happens to a request that a worker has accepted.
#[derive(Debug)]
pub(super) enum Event {
    /// The router or the worker wants the request on another worker.
    MigrationWanted,
    /// No target took the request, which still runs on its worker.
    MigrationFailed,
    /// The router or the worker needs the request's place.
    Preempted,
    /// The attempt has ended, and [`Recovery::record_failure`] has counted it.
    Failed(StreamError),
}

#[derive(Debug)]
pub(super) enum Decision {
    /// Keep reading from the worker.
    Continue,
    /// Keep reading, and look for a migration's target meanwhile.
    Migrate,
    /// Leave the worker, and find the next one.
    Search(Box<Search>),
    Fail(GenerateError),
}

#[derive(Debug, Clone, Copy, Default)]
enum Phase {
    #[default]
    Running,
    Migrating,
    /// A migration frees capacity too, but only if it succeeds. Routers and workers send a preemption
    /// only once, so it has to be remembered.
    MigratingBeforePreemption,
}

/// The recovery state of one request.
#[derive(Debug, Default)]
pub(super) struct Recovery {
    phase: Phase,
    num_failovers: u32,
    /// Engines lost since an attempt was last decoding.
    recent_losses: u32,
    /// Engines lost by attempts that no router shard knew of.
    untracked_losses: u32,
    /// Whether an engine has called the request invalid.
    was_rejected: bool,
}

impl Recovery {
    pub(super) fn num_failovers(&self) -> u32 {
        self.num_failovers
    }

    pub(super) fn handle(
        &mut self,
        event: Event,
        attempt: &AttemptState,
        request: &mut ResumableRequest,
        around: Surroundings<'_>,
    ) -> Decision {
        match (event, self.phase) {
            // An engine cannot continue a pass-through request, so it has nowhere to migrate to.
            (Event::MigrationWanted, Phase::Running) if !request.spec.codec.is_pass_through() => {
                self.phase = Phase::Migrating;
                Decision::Migrate
            }
            (Event::MigrationWanted, _) => Decision::Continue,

            (Event::MigrationFailed, Phase::MigratingBeforePreemption) => {
                self.phase = Phase::Running;
                self.handle(Event::Preempted, attempt, request, around)
            }
            (Event::MigrationFailed, _) => {
                self.phase = Phase::Running;
                Decision::Continue
            }

            // The shard sent the command before it learned of the first token.
            (Event::Preempted, _) if !request.route.is_preemptible => Decision::Continue,
            (Event::Preempted, Phase::Running) => {
                self.record_end(attempt);
                // A request that loses its work at each preemption might never finish.
                request.route.is_preemptible &= request.route.kind.is_resumable();
                Decision::Search(Box::new(Search::new(Purpose::Preemption, None, around.now)))
            }
            (Event::Preempted, _) => {
                self.phase = Phase::MigratingBeforePreemption;
                Decision::Continue
            }

            (Event::Failed(error), _) => {
                let purpose = self.plan_recovery(attempt, &error, request, around);
                let worker = attempt.failed_worker(&error).clone();
                let cause = Cause { worker, error };
                match purpose {
                    Some(purpose) => {
                        Decision::Search(Box::new(Search::new(purpose, Some(cause), around.now)))
                    }
                    None => Decision::Fail(cause.into_error(request)),
                }
            }
        }
    }

    /// Records that the request has left the worker of `attempt`.
    pub(super) fn record_end(&mut self, attempt: &AttemptState) {
        self.phase = Phase::Running;
        // An attempt that was decoding shows that the request did not cause the earlier losses.
        if attempt.output.is_decoding() {
            self.recent_losses = 0;
        }
    }

    /// Counts a failed attempt, and returns the report for the router.
    pub(super) fn record_failure(
        &mut self,
        attempt: &AttemptState,
        error: &StreamError,
        request: &mut ResumableRequest,
        around: Surroundings<'_>,
    ) -> Option<AttemptFailure> {
        self.record_end(attempt);
        // Past the deadline, a worker is right to end the stream.
        let kind = failure_kind(error).filter(|_| around.now < request.deadline);
        let is_retryable = can_resume(request, error);
        if is_retryable && (kind.is_some() || is_prefill_failure(error)) {
            request.blame(attempt.failed_worker(error), attempt.output.has_begun());
        }

        let kind = kind?;
        if is_worker_failure(error) && !attempt.output.has_begun() {
            let failures = around.failures;
            failures.record_failure(&attempt.worker, attempt.incarnation, around.now);
        }
        self.untracked_losses += u32::from(kind.is_loss() && !attempt.is_from_shard);
        Some(AttemptFailure { kind, is_retryable })
    }

    /// Returns the error with which to leave a stalled engine. A request that could not fail over
    /// stays, because the engine may resume.
    pub(super) fn check_stall(
        &self,
        attempt: &AttemptState,
        request: &ResumableRequest,
        catalog: &Catalog,
    ) -> Option<StreamError> {
        let model = catalog.models.get(&request.route.model)?;
        let error = stall::find_avoidable_stall(attempt, model, &request.route.constraints)?;

        let has_failovers_left = self.num_failovers < MAX_FAILOVERS
            && self.untracked_losses < MAX_UNTRACKED_LOSSES
            && (self.recent_losses < MAX_FAILOVERS_WITHOUT_PROGRESS
                || attempt.output.is_decoding());
        (has_failovers_left && can_resume(request, &error)).then_some(error)
    }

    /// Returns how the request goes on after `error`, or `None` if it must fail.
    fn plan_recovery(
        &mut self,
        attempt: &AttemptState,
        error: &StreamError,
        request: &mut ResumableRequest,
        around: Surroundings<'_>,
    ) -> Option<Purpose> {
        // The engine may have failed to reproduce the earlier output.
        let has_failed_to_resume =
            attempt.is_resumed && !can_fail_over(error) && around.now < request.deadline;
        if has_failed_to_resume && request.try_restart(around.now) {
            return Some(Purpose::Restart);
        }
        if !can_resume(request, error) {
            return None;
        }

        let kind = failure_kind(error);
        if is_interruption(error) {
            request.record_interruption();
            if request.setbacks.interruptions <= MAX_INTERRUPTIONS {
                return Some(Purpose::Interruption);
            }
        } else if kind == Some(FailureKind::Invalid) {
            let is_first = !std::mem::replace(&mut self.was_rejected, true);
            let (failures, tenant) = (around.failures, &request.context.tenant);
            let may_retry = is_first && failures.try_acquire_rejection_retry(tenant, around.now);
            return may_retry.then_some(Purpose::SecondOpinion);
        } else if self.try_count_failover(kind, request, around) {
            let worker = attempt.failed_worker(error);
            tracing::info!(request = %request.route.request, %worker, error = error_classification::describe(error), "worker lost; failing over request");
            return Some(Purpose::Failover);
        }

        metrics::counter!(Metric::GatewayFailovers.name(), "outcome" => "exhausted").increment(1);
        None
    }

    /// Counts a failover and returns whether it is within the limits.
    fn try_count_failover(
        &mut self,
        kind: Option<FailureKind>,
        request: &mut ResumableRequest,
        around: Surroundings<'_>,
    ) -> bool {
        if kind.is_some_and(FailureKind::is_loss) {
            self.recent_losses += 1;
        } else {
            request.setbacks.errors += 1;
        }
        self.num_failovers += 1;

        let may_be_poison = self.recent_losses > MAX_FAILOVERS_WITHOUT_PROGRESS
            || self.untracked_losses > MAX_UNTRACKED_LOSSES;
        if may_be_poison {
            let fingerprint = request.route.fingerprint;
            around.failures.record_suspect(fingerprint, around.now);
        }
        !may_be_poison
            && request.setbacks.errors <= MAX_FAILOVERS_WITHOUT_PROGRESS
            && self.num_failovers <= MAX_FAILOVERS
    }
}

/// Returns whether another worker could continue `request` after `error`.
fn can_resume(request: &ResumableRequest, error: &StreamError) -> bool {
    if is_media_refused(error) {
        // Before any output, the gateway falls back to pass-through instead.
        return request.num_unfinished_output_tokens() > 0;
    }

    let would_restart = request.route.kind.is_opaque() && request.has_output();
    (!would_restart || request.can_restart())
        && (can_fail_over(error) || failure_kind(error) == Some(FailureKind::Invalid))
}
