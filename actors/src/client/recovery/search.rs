//! The search for a worker that accepts a request.
//!
//! Call [`Search::begin`], perform each [`Step`] and pass its [`Outcome`] to [`Search::next`] until a
//! worker accepts or the search gives up. Then call [`Search::succeed`] or [`Search::fail`].
//!
//! A search has *rounds*. A round asks the router for a worker and sends the request there, until
//! three workers have refused it. Up to 16 more may be full, changing or restarting, which only shows that the
//! router's view was stale. After a round without success, the search waits if [something is about
//! to change](Search::end_round), and otherwise gives up.
//!
//! A pause or a change of weights is no failure: the request waits for a paused worker, and follows
//! new weights if its response allows that.

use std::hash::{Hash, Hasher};
use std::time::{Duration, Instant};

use starling_cluster::transport::stream::{RpcError, RpcErrorKind, StreamError};
use starling_ids::{Incarnation, WorkerId};
use starling_metrics::Metric;
pub(crate) use starling_protocol::attempt_log::AttemptPurpose as Purpose;
use starling_protocol::generate::GenerateError;
use starling_protocol::routing::{CONSTRAINTS_PARAM, ClientTimeouts};
use twox_hash::XxHash3_64;

use super::Surroundings;
use super::error_classification::{
    self, AttemptHistory, is_interruption, is_rejected, is_worker_failure, to_generate_error,
};
use crate::catalog::snapshot::{Catalog, MODEL_WAIT_TIMEOUT};
use crate::client::request::ResumableRequest;
use crate::client::request::weights_pin::PinStatus;

/// Maximum number of sends between two tokens. Sends to full workers do not count, because a request
/// may wait for capacity until its deadline.
pub(crate) const MAX_SENDS: u32 = 128;
/// Workers tried in one round.
const MAX_ATTEMPTS: u32 = 3;
/// Maximum number of full, changing or restarting workers in one round that do not count
/// toward [`MAX_ATTEMPTS`].
const MAX_REQUEUES: u32 = 16;
pub(crate) const MAX_SENDS_PER_ROUND: u32 = MAX_ATTEMPTS + MAX_REQUEUES;

/// Maximum number of resubmissions of a queued request whose router shard has failed.
const MAX_RESUBMITS: u32 = 20;
/// Slightly longer than a shard's restart, which takes about 100 ms.
const RESUBMIT_DELAY: Duration = Duration::from_millis(150);
/// Gives a worker time to notice that its engine has paused or changed.
const INTERRUPTION_DELAY: Duration = Duration::from_millis(100);

/// This node gets no event when a router or a worker has caught up with its catalog, or has capacity
/// again. So a wait between rounds also ends after a backoff, which doubles up to the maximum.
const FIRST_BACKOFF: Duration = Duration::from_millis(100);
const MAX_BACKOFF: Duration = Duration::from_secs(1);
/// How long a failover waits for a worker. Covers an actor's restart, which takes seconds.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(15);

/// How long a search waits for paused workers, unless their own pause deadline ends the wait.
const PAUSE_TIMEOUT: Duration = Duration::from_secs(600);
/// How much later than the first worker the others report a resume: a health check, and gossip.
const RESUME_SPREAD: Duration = Duration::from_secs(2);
/// The message that wakes a sleeping worker can be lost, so it is repeated.
const WAKE_INTERVAL: Duration = Duration::from_secs(1);

/// The failure that ended the last attempt.
#[derive(Debug)]
pub(crate) struct Cause {
    pub(super) worker: WorkerId,
    pub(super) error: StreamError,
}

impl Cause {
    pub(super) fn into_error(self, request: &ResumableRequest) -> GenerateError {
        let Self { worker, error } = self;
        if is_worker_failure(&error) {
            tracing::warn!(request = %request.route.request, %worker, error = error_classification::describe(&error), "request failed on its worker");
        }
        to_generate_error(&worker, error)
    }
}

/// What to do next.
#[derive(Debug, PartialEq)]
pub(crate) enum Step {
    /// Send the request to the worker that its router shard selects.
    AskShard,
    /// Send it to a worker that this node selects.
    SelectLocally(Candidates),
    Sleep(Duration),
    /// Wait until the catalog changes, or at most until the given time.
    Wait(Instant, WaitReason),
    GiveUp(GenerateError),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Candidates {
    /// No router shard responds.
    Routable,
    /// Only workers that the router no longer uses have the response's weights.
    Draining,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum WaitReason {
    /// The workers are paused or asleep.
    Pause,
    /// One worker has resumed, and the others are about to.
    OthersResuming,
    NoWorker,
    Overload,
}

impl WaitReason {
    /// Describes what the request waits for, as shown in its record.
    pub(crate) fn label(self) -> &'static str {
        match self {
            Self::Pause | Self::OthersResuming => "a paused or sleeping engine",
            Self::NoWorker => "a worker to become available",
            Self::Overload => "an overloaded worker",
        }
    }

    pub(crate) fn is_pause(self) -> bool {
        matches!(self, Self::Pause | Self::OthersResuming)
    }

    /// Returns whether to wake a sleeping worker, if the model has one.
    pub(crate) fn wakes_sleeper(self) -> bool {
        matches!(self, Self::Pause | Self::NoWorker)
    }
}

/// How a step ended, other than with a worker's acceptance.
#[derive(Debug)]
pub(crate) enum Outcome {
    /// The router, or this node in its place, has no worker for the request.
    NotRouted(RpcError),
    /// No router shard returned a decision.
    NoShard,
    /// The shard failed, or gave up the model, while the request was queued.
    QueueEntryLost {
        /// Whether the request has waited for KV memory.
        was_held: bool,
    },
    /// [`QueueWatch`] decided that the request must leave the queue.
    LeftQueue,
    Refused(Refusal),
    /// A sleep or a wait has ended.
    Woken,
}

/// A send that its worker did not accept.
#[derive(Debug)]
pub(crate) struct Refusal {
    pub(crate) worker: WorkerId,
    pub(crate) incarnation: Incarnation,
    pub(crate) is_from_shard: bool,
    pub(crate) error: StreamError,
}

/// What a search is waiting for.
#[derive(Debug)]
enum State {
    /// Nothing, or only the end of a sleep.
    Ready,
    /// The restart of the router shard, within a round.
    Resubmitting,
    /// The end of a pause.
    Paused {
        since: Instant,
        /// Set once the first worker has resumed.
        spread_deadline: Option<Instant>,
    },
    /// The end of a backoff, or a change of the model's workers.
    BackingOff {
        until: Instant,
        reason: WaitReason,
        workers_digest: u64,
    },
    /// A link to one of the model's nodes. Holds the error to report if none comes.
    Reconnecting(GenerateError),
}

#[derive(Debug, Default)]
struct Round {
    history: AttemptHistory,
    num_attempts: u32,
    num_requeues: u32,
    /// Since the router was first asked for the current attempt.
    num_resubmits: u32,
    /// Whether nodes have disagreed about a worker's state, which gossip will settle.
    saw_stale_state: bool,
}

#[derive(Debug)]
pub(crate) struct Search {
    purpose: Purpose,
    cause: Option<Cause>,
    state: State,
    round: Round,
    started_at: Instant,
    /// The start of the current attempt's wait budget.
    waiting_since: Instant,
    backoff: Duration,
    failover_deadline: Instant,
    gossip_deadline: Option<Instant>,
    pause_deadline: Option<Instant>,
}

impl Search {
    pub(crate) fn new(purpose: Purpose, cause: Option<Cause>, now: Instant) -> Self {
        Self {
            purpose,
            cause,
            state: State::Ready,
            round: Round::default(),
            started_at: now,
            waiting_since: now,
            backoff: FIRST_BACKOFF,
            failover_deadline: now + FAILOVER_TIMEOUT,
            gossip_deadline: None,
            pause_deadline: None,
        }
    }

    pub(crate) fn begin(
        &mut self,
        request: &mut ResumableRequest,
        around: Surroundings<'_>,
    ) -> Step {
        match self.purpose {
            Purpose::Start => {
                let tenant = &request.context.tenant;
                around.failures.record_request(tenant, around.now);
            }
            Purpose::Failover | Purpose::Interruption => request.route.is_resumed = true,
            Purpose::Preemption => {
                request.route.is_resumed = false;
                request.route.is_preempted = true;
            }
            Purpose::SecondOpinion => {
                // The earlier output may be what the engine rejected.
                request.try_restart(around.now);
                request.route.allow_queueing = false;
            }
            Purpose::Restart | Purpose::Migration => {}
        }
        if self.purpose.is_resumption() && !request.resumes_exactly() {
            request.try_restart(around.now);
        }

        if self.purpose == Purpose::Interruption && request.setbacks.interruptions > 1 {
            return Step::Sleep(INTERRUPTION_DELAY);
        }
        self.begin_round(request, around)
    }

    pub(crate) fn next(
        &mut self,
        outcome: Outcome,
        request: &mut ResumableRequest,
        around: Surroundings<'_>,
    ) -> Step {
        match outcome {
            Outcome::Woken => self.wake(request, around),
            Outcome::Refused(refusal) => self.handle_refusal(refusal, request, around),
            Outcome::NotRouted(rejection) => {
                // If this node knows an eligible worker, its catalog and the router's differ.
                self.round.saw_stale_state |= rejection.param.as_deref() == Some(CONSTRAINTS_PARAM)
                    && request.route.exclude.is_empty()
                    && eligible_decoders(request, around.catalog).next().is_some();
                self.round.history.record_router_rejection(rejection);
                self.end_round(request, around)
            }
            Outcome::LeftQueue => {
                self.round.saw_stale_state = true;
                let rejection = RpcError::unavailable("the workers are updating; retry");
                self.next(Outcome::NotRouted(rejection), request, around)
            }
            Outcome::QueueEntryLost { was_held } => {
                request.route.was_held |= was_held;
                self.resubmit(request, around)
            }
            // The shard that lost the request has yet to restart.
            Outcome::NoShard if self.round.num_resubmits > 0 => self.resubmit(request, around),
            Outcome::NoShard => self.select_locally(request, around),
        }
    }

    /// Returns whether the current round has sent the request before.
    pub(crate) fn is_retry(&self) -> bool {
        self.round.num_attempts + self.round.num_requeues > 0
    }

    /// Ends a search whose request a worker has accepted.
    pub(crate) fn succeed(&self, request: &mut ResumableRequest) {
        self.count_failover("resumed");
        request.setbacks.sends += 1;
        request.record_admission();

        let route = &mut request.route;
        route.is_preempted = false;
        // From now on, the request must be able to queue for a failover or a migration.
        route.allow_queueing = true;
        route.best_effort = false;
        route.timeouts = ClientTimeouts::default();
    }

    /// Ends a search that gave up with `error` or met the deadline. Returns the error to report.
    pub(crate) fn fail(
        &mut self,
        error: GenerateError,
        request: &ResumableRequest,
    ) -> GenerateError {
        self.count_failover("failed");
        let is_quarantined = matches!(error, GenerateError::Quarantined(_));
        // What ended the last attempt is more informative than the lack of a next one.
        match self.cause.take() {
            Some(cause) if !is_quarantined || self.purpose == Purpose::SecondOpinion => {
                cause.into_error(request)
            }
            _ => error,
        }
    }

    pub(crate) fn purpose(&self) -> Purpose {
        self.purpose
    }

    fn count_failover(&self, outcome: &'static str) {
        if matches!(self.purpose, Purpose::Failover | Purpose::Interruption) {
            metrics::counter!(Metric::GatewayFailovers.name(), "outcome" => outcome).increment(1);
        }
    }

    fn begin_round(&mut self, request: &mut ResumableRequest, around: Surroundings<'_>) -> Step {
        let mut status = request.pin_status(around.catalog);
        if !self.purpose.has_one_round() {
            if status == PinStatus::Paused {
                return self.wait_in_pause(None, request, around);
            }
            if let PinStatus::Moved(card, weights) = status {
                request.switch_weights(*card, weights);
                status = PinStatus::Routable;
            }
        }

        self.round = Round::default();
        let history = &mut self.round.history;
        let last_worker = self.cause.as_ref().map(|cause| cause.worker.clone());
        match self.purpose {
            // The router avoids a failed worker, but may return to it once it has restarted.
            Purpose::Failover => history.failed.extend(last_worker),
            Purpose::SecondOpinion => history.exclude.extend(last_worker),
            // A worker that interrupts again has not noticed its engine's state, and the router would
            // keep choosing it for its cache.
            Purpose::Interruption if request.setbacks.interruptions > 1 => {
                let has_other = |last: &WorkerId| {
                    eligible_decoders(request, around.catalog).any(|other| other != last)
                };
                history.exclude.extend(last_worker.filter(has_other));
            }
            _ => history.exclude.extend(request.route.migrate_from.clone()),
        }
        request.update_route();
        self.begin_attempt(&status, request, around)
    }

    fn begin_attempt(
        &mut self,
        status: &PinStatus,
        request: &mut ResumableRequest,
        around: Surroundings<'_>,
    ) -> Step {
        if request.setbacks.sends >= MAX_SENDS {
            let reason = format!("no worker could serve the request in {MAX_SENDS} tries; retry");
            return Step::GiveUp(GenerateError::Unavailable(reason));
        }

        let route = &mut request.route;
        route.exclude.clone_from(&self.round.history.exclude);
        route.failed.clone_from(&self.round.history.failed);
        route.was_held = false;
        self.round.num_resubmits = 0;
        if *status == PinStatus::Draining {
            return Step::SelectLocally(Candidates::Draining);
        }

        // Attempts before the first token share one wait budget. Each later one has its own.
        self.waiting_since = if request.has_output() {
            around.now
        } else {
            request.arrived_at
        };
        self.ask_shard(request, around.now)
    }

    fn ask_shard(&self, request: &mut ResumableRequest, now: Instant) -> Step {
        request.route.timeouts.elapsed = now - self.waiting_since;
        Step::AskShard
    }

    /// Waits for the shard to restart. The request was queued because the workers are saturated, so
    /// routing all such requests locally would overload them.
    fn resubmit(&mut self, request: &mut ResumableRequest, around: Surroundings<'_>) -> Step {
        let is_superseded = around.catalog.is_superseded(&request.route.model);
        if is_superseded || self.round.num_resubmits == MAX_RESUBMITS {
            return self.select_locally(request, around);
        }

        self.round.num_resubmits += 1;
        self.state = State::Resubmitting;
        Step::Sleep(RESUBMIT_DELAY)
    }

    fn select_locally(&mut self, request: &mut ResumableRequest, around: Surroundings<'_>) -> Step {
        let fingerprint = request.route.fingerprint;
        if around.failures.is_suspect(fingerprint, around.now) {
            let rejection = RpcError::unavailable(
                "this request was running when several engines failed, and no router responds that could isolate it; retry later",
            );
            return self.next(Outcome::NotRouted(rejection), request, around);
        }

        metrics::counter!(Metric::RouterFallbacks.name()).increment(1);
        Step::SelectLocally(Candidates::Routable)
    }

    fn handle_refusal(
        &mut self,
        refusal: Refusal,
        request: &mut ResumableRequest,
        around: Surroundings<'_>,
    ) -> Step {
        let Refusal { worker, error, .. } = refusal;
        let Surroundings { now, failures, .. } = around;
        let is_full = is_rejected(&error, RpcErrorKind::Overloaded);
        request.setbacks.sends += u32::from(!is_full);
        if is_worker_failure(&error) {
            failures.record_failure(&worker, refusal.incarnation, now);
            request.blame(&worker, false);
        }

        let round = &mut self.round;
        let is_interrupted = is_interruption(&error);
        let may_requeue = round.num_requeues < MAX_REQUEUES;
        // The successor of a draining worker may be missing from this node's catalog too.
        round.saw_stale_state |= is_interrupted || is_rejected(&error, RpcErrorKind::Draining);
        if is_interrupted && (round.history.exclude.contains(&worker) || !may_requeue) {
            return self.end_round(request, around);
        }

        // If a router shard picked a worker that is full, changed or restarting, its view was stale. That is no
        // reason to give the request fewer attempts.
        let is_down = is_rejected(&error, RpcErrorKind::Unavailable)
            && !is_interrupted
            && !round.history.exclude.contains(&worker);
        if (is_interrupted || ((is_full || is_down) && refusal.is_from_shard)) && may_requeue {
            round.num_requeues += 1;
        } else {
            round.num_attempts += 1;
        }

        tracing::debug!(request = %request.route.request, %worker, %error, "failed to dispatch request to worker");
        if let Err(error) = round.history.record_worker_error(&worker, error) {
            return self.give_up_or_restart(error, request, around);
        }

        let may_retry = match round.num_attempts {
            0 if !is_down => true,
            ..MAX_ATTEMPTS => failures.try_acquire_retry(&request.context.tenant, now),
            _ => false,
        };
        if !may_retry {
            return self.end_round(request, around);
        }
        self.begin_attempt(&request.pin_status(around.catalog), request, around)
    }

    /// Handles an error that a retry of the same request would meet again.
    fn give_up_or_restart(
        &mut self,
        error: GenerateError,
        request: &mut ResumableRequest,
        around: Surroundings<'_>,
    ) -> Step {
        // A worker that cannot continue the output may well accept the prompt alone.
        let is_invalid = matches!(error, GenerateError::Invalid { .. });
        if is_invalid && self.purpose.is_resumption() && request.try_restart(around.now) {
            return self.begin_round(request, around);
        }
        Step::GiveUp(error)
    }

    /// Decides whether another round may succeed where this one failed.
    fn end_round(&mut self, request: &mut ResumableRequest, around: Surroundings<'_>) -> Step {
        let Surroundings { now, catalog, .. } = around;
        let error = std::mem::take(&mut self.round.history).into_error();
        let reason = match error {
            GenerateError::Unavailable(_) => WaitReason::NoWorker,
            GenerateError::Overloaded { .. } => WaitReason::Overload,
            _ => return Step::GiveUp(error),
        };
        let status = request.pin_status(catalog);
        if self.purpose.has_one_round() || request.is_stranded(&status) {
            return Step::GiveUp(error);
        }

        // The workers have paused or changed weights during the round. The other nodes may not know
        // yet, so the wait for gossip starts afresh.
        if status.is_changing() && now < *self.pause_deadline.get_or_insert(now + PAUSE_TIMEOUT) {
            self.gossip_deadline = None;
            return self.begin_round(request, around);
        }

        // The catalog may still list the only replica that was awake, or the only node that served a
        // listed server, although it has failed.
        let model = &request.spec.model;
        let has_spare =
            || catalog.sleepers(model).next().is_some() || catalog.standby_models.contains(model);
        // A best-effort request that waited would keep its batch from sending one that may queue.
        let awaits_drain = status == PinStatus::Draining && !request.route.best_effort;
        let awaits_gossip = self.round.saw_stale_state
            || awaits_drain
            || (reason == WaitReason::NoWorker && has_spare());
        if awaits_gossip && now < *self.gossip_deadline.get_or_insert(now + MODEL_WAIT_TIMEOUT) {
            return self.back_off(reason, request, around);
        }

        // A preempted request gave up its place for another, so it waits as long as there is no capacity.
        if self.purpose == Purpose::Preemption && reason == WaitReason::Overload {
            self.failover_deadline = now + FAILOVER_TIMEOUT;
        }
        if self.purpose.is_resumption() && now < self.failover_deadline {
            (self.gossip_deadline, self.pause_deadline) = (None, None);
            return self.back_off(reason, request, around);
        }

        if self.purpose == Purpose::Start
            && reason == WaitReason::NoWorker
            && let Some(wait) = self.wait_for_reconnection(request, around)
        {
            self.state = State::Reconnecting(error);
            return wait;
        }
        Step::GiveUp(error)
    }

    fn back_off(
        &mut self,
        reason: WaitReason,
        request: &ResumableRequest,
        around: Surroundings<'_>,
    ) -> Step {
        let until = around.now + self.backoff;
        self.backoff = MAX_BACKOFF.min(self.backoff * 2);
        self.state = State::BackingOff {
            until,
            reason,
            workers_digest: digest_workers(request, around.catalog),
        };
        Step::Wait(until, reason)
    }

    /// Returns a wait if all of the model's workers are unreachable, but none is known to be down.
    fn wait_for_reconnection(
        &self,
        request: &ResumableRequest,
        around: Surroundings<'_>,
    ) -> Option<Step> {
        let until = self.started_at + MODEL_WAIT_TIMEOUT;
        let is_pending = around.catalog.is_pending(&request.spec.model);
        (is_pending && around.now < until).then_some(Step::Wait(until, WaitReason::NoWorker))
    }

    fn wait_in_pause(
        &mut self,
        spread_deadline: Option<Instant>,
        request: &ResumableRequest,
        around: Surroundings<'_>,
    ) -> Step {
        let now = around.now;
        let deadline = *self.pause_deadline.get_or_insert(now + PAUSE_TIMEOUT);
        if now >= deadline && spread_deadline.is_none() {
            let reason = format!("the workers did not resume within {PAUSE_TIMEOUT:?}");
            return Step::GiveUp(GenerateError::Unavailable(reason));
        }

        let mut until = spread_deadline.unwrap_or(deadline);
        let mut sleepers = around.catalog.sleepers(&request.spec.model);
        if sleepers.next().is_some() {
            until = until.min(now + WAKE_INTERVAL);
        }
        self.gossip_deadline = None;
        self.backoff = FIRST_BACKOFF;
        self.state = State::Paused {
            since: now,
            spread_deadline,
        };
        let reason = spread_deadline.map_or(WaitReason::Pause, |_| WaitReason::OthersResuming);
        Step::Wait(until, reason)
    }

    fn wake(&mut self, request: &mut ResumableRequest, around: Surroundings<'_>) -> Step {
        let Surroundings { now, catalog, .. } = around;
        match std::mem::replace(&mut self.state, State::Ready) {
            State::Ready => {}
            State::Resubmitting => return self.ask_shard(request, now),
            State::Paused {
                since,
                spread_deadline,
            } => {
                request.record_pause(now - since);
                // A trainer resumes all engines together, but their workers notice at different
                // times. Without this wait, the first would get every rollout.
                let spread_deadline = spread_deadline.unwrap_or(now + RESUME_SPREAD);
                let awaits_others = request.origin.allows_changes()
                    && now < spread_deadline
                    && catalog
                        .paused_versions(&request.spec.model)
                        .next()
                        .is_some()
                    && request.pin_status(catalog) != PinStatus::Paused;
                if awaits_others {
                    return self.wait_in_pause(Some(spread_deadline), request, around);
                }
            }
            state @ State::BackingOff {
                until,
                reason,
                workers_digest,
            } => {
                if workers_digest != digest_workers(request, catalog) {
                    self.backoff = FIRST_BACKOFF;
                } else if now < until {
                    self.state = state;
                    return Step::Wait(until, reason);
                }
            }
            State::Reconnecting(error) => {
                if let Some(wait) = self.wait_for_reconnection(request, around) {
                    self.state = State::Reconnecting(error);
                    return wait;
                }
                let tenant = &request.context.tenant;
                if !catalog.models.contains_key(&request.route.model)
                    || !around.failures.try_acquire_retry(tenant, now)
                {
                    return Step::GiveUp(error);
                }
            }
        }
        self.begin_round(request, around)
    }
}

/// Decides when a request leaves the router's queue, where it would wait in vain if its workers have
/// paused, begun to drain, changed weights or gone.
#[derive(Debug, Default)]
pub(crate) struct QueueWatch {
    /// Set while the model has workers, but none that is eligible.
    pub(crate) leave_at: Option<Instant>,
}

impl QueueWatch {
    /// To be called when the catalog changes, and at [`Self::leave_at`].
    pub(crate) fn must_leave(
        &mut self,
        request: &ResumableRequest,
        around: Surroundings<'_>,
    ) -> bool {
        let status = request.pin_status(around.catalog);
        if status.is_changing() || status == PinStatus::Draining || request.is_stranded(&status) {
            return true;
        }

        // An unloaded adapter looks the same as a worker that is about to restart.
        let lacks_worker = status != PinStatus::Routable
            && around.catalog.models.contains_key(&request.route.model);
        self.leave_at =
            lacks_worker.then(|| self.leave_at.unwrap_or(around.now + FAILOVER_TIMEOUT));
        self.leave_at.is_some_and(|at| around.now >= at)
    }
}

fn eligible_decoders<'a>(
    request: &'a ResumableRequest,
    catalog: &'a Catalog,
) -> impl Iterator<Item = &'a WorkerId> {
    let model = catalog.models.get(&request.route.model);
    let workers = model.into_iter().flat_map(|model| &model.workers);
    let allows = request.route.constraints.matcher();
    workers
        .filter(move |worker| worker.role.can_decode() && allows(&worker.id, &worker.attributes))
        .map(|worker| &worker.id)
}

/// Changes when the request's model gains or loses a routable worker. Most changes of a large
/// cluster's catalog concern other models, and must not use up the request's sends.
fn digest_workers(request: &ResumableRequest, catalog: &Catalog) -> u64 {
    let mut hasher = XxHash3_64::new();
    for (version, model) in catalog.versions(&request.spec.model) {
        for worker in &model.workers {
            (version, &worker.id, worker.incarnation, worker.suspect).hash(&mut hasher);
        }
    }
    hasher.finish()
}
