//! Dispatches one request to a worker, with retries and mid-stream failover.
//!
//! A rejected or undeliverable request is retried immediately on another worker, subject to the
//! tenant's retry budget. If a worker fails mid-stream, another resumes from the prompt and the
//! tokens received so far. Sampling depends only on the seed and position, so the output is
//! unchanged. A preempted request resumes in the same way.
//! If that is impossible, a request whose caller still holds all of its output starts again.
//!
//! A pause or a change of weights is no failure, and uses up no retries. The request waits for a
//! paused worker, and switches to new weights if its response has no output or allows changes.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{Either, select};
use serde::Serialize;
use starling_cluster::limits::upload_time;
use starling_cluster::transport::stream::{
    Context, OpenedStream, RpcError, RpcErrorKind, StreamError,
};
use starling_ids::{AttemptId, Incarnation, WorkerId};
use starling_metrics::Metric;
use starling_protocol::decision_trace::DecisionTrace;
use starling_protocol::disagg::KvSource;
use starling_protocol::endpoints;
use starling_protocol::generate::{
    AdmissionAck, GenerateError, GenerateFrame, GenerateSpec, MigrationSource, PartialOutput,
};
use starling_protocol::model::{IN_PROCESS_ARCHITECTURES, ModelCard};
use starling_protocol::origin::{ResponseOrigin, WeightsId};
use starling_protocol::routing::{
    AttemptFailure, BlamedWorker, CONSTRAINTS_PARAM, ClientTimeouts, FailureKind, RequestProgress,
    RouteReply, RouteRequest,
};
use starling_protocol::session::SharedTurnEnding;
use tokio::time::{Instant, sleep, timeout, timeout_at};

use super::attempt::{Attempt, OutputProgress};
use super::recovery::error_classification::{
    AttemptHistory, failure_kind, is_interruption, is_media_refused, is_prefill_failure,
    is_rejected, is_worker_failure, to_generate_error,
};
use super::recovery::weights_pin::{PinStatus, WeightsPin};
use super::routing::request::{RouteRequestBuilder, selection_key};
use super::routing::{ReservationGuard, WorkerAssignment, assign_locally, route};
use super::stall::find_avoidable_stall;
use super::state::ClientState;
use crate::catalog::cache::MODEL_WAIT_TIMEOUT;

/// Maximum number of workers tried per dispatch.
const MAX_ATTEMPTS: u32 = 3;

/// How many times an overloaded worker may send the request back to the router queue before such
/// rejections count toward `MAX_ATTEMPTS`.
const MAX_REQUEUES: u32 = 16;

/// Workers accept or reject between engine steps, so a longer delay indicates a hung worker.
const ACCEPT_TIMEOUT: Duration = Duration::from_secs(10);

/// Limits consecutive failovers without progress: a new token or, for lost engines, an attempt that
/// was decoding. The two count separately, so that hitting a worker that has just died does not use
/// up the retries of a crash's bystander.
const MAX_FAILOVERS_WITHOUT_PROGRESS: u32 = 2;
/// Limits failovers after engine failures when no router shard tracks poison requests.
const MAX_UNTRACKED_LOSSES: u32 = 2;
/// Limits all failovers, in case a request fails on every engine after some output.
const MAX_FAILOVERS: u32 = 16;
/// Limits how often a request discards its output.
const MAX_RESTARTS: u32 = 3;

/// How long a failover waits for a worker. Covers an actor restart, which takes seconds.
const FAILOVER_TIMEOUT: Duration = Duration::from_secs(15);
const FAILOVER_RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// Limits consecutive interruptions without a new token.
const MAX_INTERRUPTIONS: u32 = 50;
/// How long a dispatch waits for paused workers, unless their own pause deadline ends the wait.
const PAUSE_TIMEOUT: Duration = Duration::from_secs(600);
/// How much later than the first worker the others report a resume: a health check, and gossip.
const RESUME_SPREAD: Duration = Duration::from_secs(2);
/// The shortest time between two checks of the catalog by a waiting request.
const CATALOG_POLL_INTERVAL: Duration = Duration::from_millis(100);

/// Approximate encoded size of a request, excluding the prompt.
const REQUEST_OVERHEAD_BYTES: usize = 512;

/// The state needed to send a request and later resume it on another worker.
#[derive(Debug)]
pub(super) struct RequestDispatcher {
    pub(super) client: Arc<ClientState>,
    pub(super) route_request: RouteRequest,
    route_builder: RouteRequestBuilder,
    card: ModelCard,
    pub(super) spec: GenerateSpec,
    pub(super) context: Context,
    pub(super) deadline: Instant,
    /// When the request arrived at the gateway, plus the time that it has waited for paused workers.
    pub(super) arrived_at: Instant,
    pub(super) started_at: Instant,
    pub(super) num_failovers: u32,
    pub(super) trace: Option<DecisionTrace>,
    pub(super) ending: SharedTurnEnding,
    pub(super) origin: ResponseOrigin,
    /// Whether the request may switch to other weights while it has no output. A stream that was
    /// admitted needs an interruption, because its headers may have named the version.
    may_switch_weights: bool,
    /// Whether the last dispatch failed because nodes disagreed about a worker's state.
    saw_stale_state: bool,
    interruptions_without_progress: u32,
    errors_without_progress: u32,
    losses_without_progress: u32,
    num_untracked_losses: u32,
    pub(super) num_restarts: u32,
    /// Whether an engine has called the request invalid.
    was_rejected: bool,
    /// The worker to migrate from. Set only by [`Self::fork_for_migration`].
    migrate_from: Option<MigrationSource>,
}

/// Borrowed form of [`starling_protocol::generate::WorkerRequest`], with the same encoding.
#[derive(Serialize)]
struct WorkerRequestRef<'a> {
    spec: &'a GenerateSpec,
    worker: &'a WorkerId,
    incarnation: Incarnation,
    source: Option<&'a KvSource>,
    migrate_from: Option<&'a MigrationSource>,
    supports_migration: bool,
    is_continuation: bool,
}

impl RequestDispatcher {
    pub(super) fn new(
        client: Arc<ClientState>,
        route_request: RouteRequest,
        route_builder: RouteRequestBuilder,
        card: ModelCard,
        spec: GenerateSpec,
        context: Context,
        deadline: Instant,
    ) -> Self {
        Self {
            client,
            route_request,
            route_builder,
            card,
            spec,
            context,
            deadline,
            arrived_at: Instant::now(),
            started_at: Instant::now(),
            num_failovers: 0,
            trace: None,
            ending: SharedTurnEnding::default(),
            origin: ResponseOrigin::default(),
            may_switch_weights: true,
            saw_stale_state: false,
            interruptions_without_progress: 0,
            errors_without_progress: 0,
            losses_without_progress: 0,
            num_untracked_losses: 0,
            num_restarts: 0,
            was_rejected: false,
            migrate_from: None,
        }
    }

    /// Finds a worker that accepts the request before its deadline and returns the open stream.
    pub(super) async fn dispatch(&mut self) -> Result<Attempt, GenerateError> {
        self.client.failures.record_request(&self.context.tenant);
        let dispatched = timeout_at(self.deadline, self.dispatch_or_wait()).await;
        let dispatched = dispatched.map_err(|_| GenerateError::Deadline)??;
        // Best-effort requests are rejected instead of queued. Once accepted, a request must be
        // able to queue for failover or migration.
        self.route_request.best_effort = false;
        self.route_request.timeouts = ClientTimeouts::default();
        Ok(dispatched)
    }

    /// Dispatches the request. If all of the model's workers are unreachable, waits briefly for
    /// their nodes to reconnect.
    async fn dispatch_or_wait(&mut self) -> Result<Attempt, GenerateError> {
        let wait_deadline = Instant::now() + MODEL_WAIT_TIMEOUT;
        loop {
            let dispatched = self.dispatch_across_changes(None).await;
            let is_unavailable = matches!(dispatched, Err(GenerateError::Unavailable(_)));
            let catalog_cache = &self.client.catalog_cache;
            if !is_unavailable
                || !catalog_cache.catalog().is_pending(&self.spec.model)
                || Instant::now() >= wait_deadline
            {
                return dispatched;
            }
            catalog_cache
                .wait_for_model(&self.spec.model, wait_deadline)
                .await;
            let catalog = catalog_cache.catalog();
            if !catalog.models.contains_key(&self.route_request.model)
                || !self.client.failures.try_acquire_retry(&self.context.tenant)
            {
                return dispatched;
            }
        }
    }

    /// Dispatches the request, waiting out pauses and following changes of weights.
    async fn dispatch_across_changes(
        &mut self,
        failed: Option<&WorkerId>,
    ) -> Result<Attempt, GenerateError> {
        let mut gossip_deadline = None;
        let pause_deadline = Instant::now() + PAUSE_TIMEOUT;
        loop {
            match self.pin_status() {
                PinStatus::Paused if Instant::now() < pause_deadline => {
                    gossip_deadline = None;
                    self.wake_worker().await;
                    self.sleep_during_pause().await;
                    self.wait_for_other_workers().await;
                    continue;
                }
                PinStatus::Paused => {
                    let reason = format!("the workers did not resume within {PAUSE_TIMEOUT:?}");
                    return Err(GenerateError::Unavailable(reason));
                }
                PinStatus::Moved(card, weights) => {
                    self.switch_weights(*card, weights);
                }
                PinStatus::Routable
                | PinStatus::Draining
                | PinStatus::Replaced
                | PinStatus::Missing => {}
            }

            let mut history = AttemptHistory::default();
            history.failed.extend(failed.cloned());
            let dispatched = self.dispatch_with_retries(history).await;
            // The catalog may still list the only replica that was awake, although it has failed.
            if matches!(dispatched, Err(GenerateError::Unavailable(_))) {
                self.wake_worker().await;
            }

            let is_transient = matches!(
                dispatched,
                Err(GenerateError::Unavailable(_) | GenerateError::Overloaded { .. })
            );
            // A best-effort request that waited would keep its batch from sending one that may queue.
            let awaits_drain = || !self.route_request.best_effort && self.needs_draining_worker();
            let has_changed = || self.saw_stale_state || self.must_reroute() || awaits_drain();
            if !is_transient || !has_changed() || self.is_stranded() {
                return dispatched;
            }

            // Each change that the catalog shows gets its own time to reach the other nodes.
            if self.must_reroute() && Instant::now() < pause_deadline {
                gossip_deadline = None;
                continue;
            }
            if Instant::now() >= *gossip_deadline.get_or_insert(Instant::now() + MODEL_WAIT_TIMEOUT)
            {
                return dispatched;
            }
            sleep(CATALOG_POLL_INTERVAL).await;
        }
    }

    async fn wake_worker(&mut self) {
        let request = Some(&self.route_request);
        self.saw_stale_state |= self.client.activator.wake(&self.spec.model, request).await;
    }

    /// A trainer resumes all engines together, but their workers notice at different times. Without
    /// this wait, the first would get every rollout.
    async fn wait_for_other_workers(&mut self) {
        let deadline = Instant::now() + RESUME_SPREAD;
        while self.origin.allows_changes() && Instant::now() < deadline {
            let catalog = self.client.catalog_cache.catalog();
            let is_any_paused = catalog.paused_versions(&self.card.id).next().is_some();
            if !is_any_paused || self.pin_status() == PinStatus::Paused {
                return;
            }
            self.sleep_during_pause().await;
        }
    }

    /// Waits for one poll interval without spending the wait budget.
    async fn sleep_during_pause(&mut self) {
        self.origin.record_pause();
        let since = Instant::now();
        sleep(CATALOG_POLL_INTERVAL).await;
        let paused = since.elapsed();
        self.arrived_at += paused;

        // The client's own timeouts keep running.
        let timeouts = &mut self.route_request.timeouts;
        for timeout in timeouts.first_token.iter_mut().chain(&mut timeouts.total) {
            *timeout = timeout.saturating_sub(paused);
        }
        if let Some(range) = &mut timeouts.learned {
            range.min = range.min.saturating_sub(paused);
            range.max = range.max.saturating_sub(paused);
        }
    }

    fn pin_status(&self) -> PinStatus {
        let request = &self.route_request;
        let is_unbound = self.may_switch_weights
            && self.spec.partial_outputs.is_empty()
            && !self.origin.is_committed_to(&self.weights());

        let pin = WeightsPin {
            model: &request.model,
            constraints: &request.constraints,
            card: &self.card,
            key: selection_key(
                request.request,
                &self.context.tenant,
                request.session.as_deref(),
            ),
            is_continuation: self.is_continuation(),
            is_movable: is_unbound || self.origin.allows_changes(),
            has_output: !self.spec.partial_outputs.is_empty(),
        };
        pin.status(&self.client.catalog_cache.catalog())
    }

    /// Returns whether the response has begun on the request's weights, and needs a worker to go on.
    fn is_continuation(&self) -> bool {
        // An interrupted response without output starts again wherever it can.
        let may_restart = self.interruptions_without_progress > 0
            && !self.origin.is_committed_to(&self.weights());
        // A worker that is about to load new weights has preempted the response.
        let follows_update = self.route_request.is_preempted
            && self.origin.allows_changes()
            && self.is_update_running();

        !may_restart
            && !follows_update
            && self.migrate_from.is_none()
            && self
                .origin
                .weights()
                .is_some_and(|weights| weights == self.weights())
    }

    pub(super) fn is_update_running(&self) -> bool {
        let catalog = self.client.catalog_cache.catalog();
        let update = catalog.weight_update(&self.card.id);
        update.is_some_and(|update| update.is_running())
    }

    /// Returns whether the last workers that can continue the response are draining.
    fn needs_draining_worker(&self) -> bool {
        self.is_continuation() && self.pin_status() == PinStatus::Draining
    }

    /// Returns whether routing for the current weights is futile because of a change.
    fn must_reroute(&self) -> bool {
        matches!(self.pin_status(), PinStatus::Paused | PinStatus::Moved(..))
    }

    /// Returns whether an interrupted request's weights are gone. A failed worker may restart with
    /// them, but an updated one does not.
    fn is_stranded(&self) -> bool {
        self.interruptions_without_progress > 0 && self.pin_status() == PinStatus::Replaced
    }

    /// Returns the weights that the request is pinned to.
    pub(super) fn weights(&self) -> WeightsId {
        WeightsId {
            version: self.route_request.model.version,
            tag: self.card.weights,
            adapter_digest: self.spec.adapter_digest.clone(),
        }
    }

    fn switch_weights(&mut self, card: ModelCard, weights: WeightsId) {
        tracing::debug!(request = %self.route_request.request, ?weights, "request switches to new weights");
        metrics::counter!(Metric::GatewayRetries.name()).increment(1);

        self.spec.version = Some(weights.version);
        self.spec.adapter_digest = weights.adapter_digest;
        self.route_builder = RouteRequestBuilder::new(&self.spec, &card);
        self.route_builder
            .update_weights(&mut self.route_request, &self.spec);
        self.card = card;
    }

    /// Selects a worker, but leaves the router's queue if the eligible workers pause or change.
    async fn route_until_changed(&mut self) -> Result<WorkerAssignment, RpcError> {
        if self.needs_draining_worker() {
            let catalog = self.client.catalog_cache.catalog();
            return assign_locally(&self.client, &catalog.draining, &self.route_request);
        }

        // Attempts before the first token share one wait budget. Each later one has its own.
        let now = Instant::now();
        let has_output = !self.spec.partial_outputs.is_empty();
        let waiting_since = if has_output { now } else { self.arrived_at };
        self.route_request.timeouts.elapsed = now - waiting_since;

        let routed = {
            let routing = pin!(route(
                &self.client,
                &self.route_request,
                &self.spec,
                &self.context
            ));
            let changed = pin!(self.workers_changed());
            match select(routing, changed).await {
                Either::Left((routed, _)) => Some(routed),
                Either::Right(_) => None,
            }
        };

        self.saw_stale_state |= match &routed {
            Some(Ok(_)) => false,
            // The router's catalog is ahead of this node's, or behind it.
            Some(Err(rejection)) => {
                rejection.param.as_deref() == Some(CONSTRAINTS_PARAM)
                    && self.route_request.exclude.is_empty()
                    && self.has_eligible_decoder()
            }
            None => true,
        };
        routed.unwrap_or_else(|| Err(RpcError::unavailable("the workers are updating; retry")))
    }

    /// Completes when the request's eligible workers pause, drain, change weights or are gone.
    async fn workers_changed(&self) {
        // Most requests are routed sooner, and so never subscribe.
        sleep(CATALOG_POLL_INTERVAL).await;
        let mut changes = self.client.catalog_cache.watch();
        let mut give_up_at = None;

        while !(self.must_reroute() || self.is_stranded() || self.needs_draining_worker()) {
            // An unloaded adapter looks the same as a worker that is about to restart.
            give_up_at = (self.has_only_ineligible_workers())
                .then(|| give_up_at.unwrap_or_else(|| Instant::now() + FAILOVER_TIMEOUT));

            // The cache that sends the changes lives as long as the client.
            if let Some(at) = give_up_at {
                if Instant::now() >= at {
                    return;
                }
                timeout_at(at, changes.changed()).await.ok();
            } else {
                changes.changed().await.ok();
            }

            // Each change wakes every queued request, so a burst of changes gets one check.
            sleep(CATALOG_POLL_INTERVAL).await;
            changes.mark_unchanged();
        }
    }

    fn has_only_ineligible_workers(&self) -> bool {
        let request = &self.route_request;
        let catalog = self.client.catalog_cache.catalog();
        let model = catalog.models.get(&request.model);
        model.is_some_and(|model| !model.has_eligible_worker(&request.constraints))
    }

    fn has_eligible_decoder(&self) -> bool {
        let request = &self.route_request;
        let catalog = self.client.catalog_cache.catalog();
        let model = catalog.models.get(&request.model);
        let mut workers = model.into_iter().flat_map(|model| &model.workers);
        let allows = request.constraints.matcher();
        workers.any(|worker| worker.role.can_decode() && allows(&worker.id, &worker.attributes))
    }

    /// Records received tokens so that another worker can resume from them.
    pub(super) fn record_output(&mut self, frame: &GenerateFrame) {
        self.route_request.is_preemptible &= self.route_request.kind.is_preemptible_after_output();

        let outputs = &mut self.spec.partial_outputs;
        if outputs.is_empty() {
            outputs.resize_with(self.spec.choices as usize, PartialOutput::default);
        }
        if let Some(output) = outputs.get_mut(frame.choice as usize) {
            let token_ids = frame.tokens.iter().map(|token| token.id);
            output.tokens.extend(token_ids);
            output.finished |= frame.finish.is_some();
            self.errors_without_progress = 0;
            self.interruptions_without_progress = 0;
        }
        // The router has now counted these failures.
        self.route_request.blamed.retain(|blamed| blamed.had_output);
    }

    /// An attempt that was decoding shows that the request did not cause the earlier losses.
    pub(super) fn record_attempt_end(&mut self, attempt: &Attempt) {
        if attempt.output.is_decoding() {
            self.losses_without_progress = 0;
        }
    }

    /// Reports a failed attempt to the router and releases its reservation.
    pub(super) async fn record_failure(&mut self, attempt: &mut Attempt, error: &StreamError) {
        let kind = failure_kind(error).filter(|_| Instant::now() < self.deadline);
        let is_retryable = self.can_resume(error);
        let reservation = attempt.reservation.take();
        self.record_attempt_end(attempt);

        if let Some(kind) = kind {
            if is_worker_failure(error) && !attempt.has_first_token {
                let failures = &self.client.failures;
                failures.record_failure(&attempt.worker, attempt.incarnation);
            }
            if let Some(reservation) = &reservation {
                let failure = AttemptFailure { kind, is_retryable };
                reservation.report_progress(RequestProgress::Failed(failure));
            }
            let is_tracked = reservation
                .as_ref()
                .is_some_and(ReservationGuard::is_from_shard);
            self.num_untracked_losses += u32::from(kind.is_loss() && !is_tracked);
        }
        if is_retryable && (kind.is_some() || is_prefill_failure(error)) {
            self.blame(failed_worker(attempt, error), attempt.has_first_token);
        }

        if let Some(reservation) = reservation {
            reservation.release().await;
        }
    }

    fn blame(&mut self, worker: &WorkerId, had_output: bool) {
        let blamed = &mut self.route_request.blamed;
        if blamed.iter().all(|blamed| blamed.worker != *worker) {
            let worker = worker.clone();
            blamed.push(BlamedWorker { worker, had_output });
        }
    }

    /// Returns whether another worker could continue the request after `error`.
    fn can_resume(&self, error: &StreamError) -> bool {
        if is_media_refused(error) {
            // Before any output, the gateway falls back to pass-through instead.
            return self.num_unfinished_output_tokens() > 0;
        }

        let would_restart =
            self.route_request.kind.is_opaque() && !self.spec.partial_outputs.is_empty();
        (!would_restart || self.can_restart())
            && (can_fail_over(error) || failure_kind(error) == Some(FailureKind::Invalid))
    }

    /// Returns the error with which to leave a stalled engine. A request that could not fail over
    /// stays, because the engine may resume.
    pub(super) fn check_stall(&self, attempt: &Attempt) -> Option<StreamError> {
        let catalog = self.client.catalog_cache.catalog();
        let model = catalog.models.get(&self.route_request.model)?;
        let error = find_avoidable_stall(attempt, model, &self.route_request.constraints)?;

        let has_failovers_left = self.num_failovers < MAX_FAILOVERS
            && self.num_untracked_losses < MAX_UNTRACKED_LOSSES
            && (self.losses_without_progress < MAX_FAILOVERS_WITHOUT_PROGRESS
                || attempt.output.is_decoding());
        (has_failovers_left && self.can_resume(&error)).then_some(error)
    }

    fn can_restart(&self) -> bool {
        self.route_request.kind.is_buffered
            && !self.spec.partial_outputs.is_empty()
            && self.num_restarts < MAX_RESTARTS
    }

    /// Discards the output of the unfinished choices if that is allowed, and returns whether it was.
    fn try_restart(&mut self) -> bool {
        if !self.can_restart() {
            return false;
        }
        tracing::info!(request = %self.route_request.request, "cannot resume request; restarting");
        metrics::counter!(Metric::GatewayRestarts.name()).increment(1);

        let outputs = &mut self.spec.partial_outputs;
        outputs.iter_mut().for_each(|output| output.tokens.clear());
        if outputs.iter().all(|output| !output.finished) {
            outputs.clear();
        }

        self.num_restarts += 1;
        self.route_request.is_preemptible = false;
        // Like a failover after the first token, a restart has its own wait budget.
        self.arrived_at = Instant::now();
        true
    }

    /// Resumes the request after `attempt` failed, or returns the error to report to the caller.
    pub(super) async fn fail_over(
        &mut self,
        attempt: &Attempt,
        error: StreamError,
    ) -> Result<Attempt, GenerateError> {
        let worker = failed_worker(attempt, &error);
        let request = self.route_request.request;
        // The engine may have failed to reproduce the earlier output.
        let has_failed_to_resume =
            attempt.is_resumed && !can_fail_over(&error) && Instant::now() < self.deadline;
        let resumed = match failure_kind(&error) {
            _ if has_failed_to_resume && self.try_restart() => Some(self.resume(None).await),
            _ if !self.can_resume(&error) => None,
            _ if is_interruption(&error) => self.resume_interrupted().await,
            Some(FailureKind::Invalid) => self.retry_rejected(worker).await.map(Ok),
            kind if self.try_count_failover(kind) => {
                tracing::info!(%request, %worker, %error, "worker lost; failing over request");
                self.route_request.is_resumed = true;
                let resumed = self.resume(Some(worker)).await;
                count_failover(resumed.as_ref().map_or("failed", |_| "resumed"));
                Some(resumed)
            }
            _ => {
                count_failover("exhausted");
                None
            }
        };

        match resumed {
            Some(resumed @ (Ok(_) | Err(GenerateError::Quarantined(_)))) => resumed,
            _ => {
                if is_worker_failure(&error) {
                    tracing::warn!(%request, %worker, %error, "request failed on its worker");
                }
                Err(to_generate_error(worker, error))
            }
        }
    }

    /// Resumes the request on any worker with its weights, including the one that interrupted it.
    async fn resume_interrupted(&mut self) -> Option<Result<Attempt, GenerateError>> {
        self.interruptions_without_progress += 1;
        if self.interruptions_without_progress > MAX_INTERRUPTIONS {
            count_failover("exhausted");
            return None;
        }
        if self.interruptions_without_progress > 1 {
            // The worker has yet to notice its engine's change.
            sleep(CATALOG_POLL_INTERVAL).await;
        }

        tracing::debug!(request = %self.route_request.request, "request interrupted; resuming");
        self.route_request.is_resumed = true;
        self.may_switch_weights = true;
        let resumed = self.resume(None).await;
        count_failover(resumed.as_ref().map_or("failed", |_| "resumed"));
        Some(resumed)
    }

    /// Counts a failover and returns whether it is within the limits.
    fn try_count_failover(&mut self, kind: Option<FailureKind>) -> bool {
        if kind.is_some_and(FailureKind::is_loss) {
            self.losses_without_progress += 1;
        } else {
            self.errors_without_progress += 1;
        }
        self.num_failovers += 1;

        let may_be_poison = self.losses_without_progress > MAX_FAILOVERS_WITHOUT_PROGRESS
            || self.num_untracked_losses > MAX_UNTRACKED_LOSSES;
        if may_be_poison {
            let fingerprint = self.route_request.fingerprint;
            self.client.failures.record_suspect(fingerprint);
        }
        !may_be_poison
            && self.errors_without_progress <= MAX_FAILOVERS_WITHOUT_PROGRESS
            && self.num_failovers <= MAX_FAILOVERS
    }

    /// Sends a request that an engine has called invalid to one other worker. Only that tells a bad
    /// request from a misconfigured engine.
    async fn retry_rejected(&mut self, worker: &WorkerId) -> Option<Attempt> {
        let tenant = &self.context.tenant;
        if std::mem::replace(&mut self.was_rejected, true)
            || !self.client.failures.try_acquire_rejection_retry(tenant)
        {
            return None;
        }

        self.try_restart();
        self.route_request.allow_queueing = false;
        let history = AttemptHistory::excluding(Some(worker));
        let dispatched = timeout_at(self.deadline, self.dispatch_with_retries(history)).await;
        self.route_request.allow_queueing = true;
        dispatched.ok()?.ok()
    }

    /// Queues a preempted request again.
    pub(super) async fn requeue(&mut self) -> Result<Attempt, GenerateError> {
        self.route_request.is_resumed = false;
        self.route_request.is_preempted = true;
        // A request that loses its work at each preemption might never finish.
        self.route_request.is_preemptible &= self.route_request.kind.is_resumable();
        let resumed = self.resume(None).await;
        self.route_request.is_preempted = false;
        resumed
    }

    /// Dispatches the request until a worker accepts it. [`FAILOVER_TIMEOUT`] limits the retries, but
    /// not a wait in the router's queue, nor a preempted request's wait for capacity.
    async fn resume(&mut self, failed: Option<&WorkerId>) -> Result<Attempt, GenerateError> {
        let is_in_process = IN_PROCESS_ARCHITECTURES.contains(&self.card.architecture.as_str());
        let kind = self.route_request.kind;
        if kind.is_opaque() || (kind.has_sampler_state && !is_in_process) {
            self.try_restart();
        }

        let deadline = self.deadline;
        let mut retry_until = Instant::now() + FAILOVER_TIMEOUT;
        let resume = async {
            loop {
                match self.dispatch_across_changes(failed).await {
                    Err(GenerateError::Overloaded { .. }) if self.route_request.is_preempted => {
                        retry_until = Instant::now() + FAILOVER_TIMEOUT;
                    }
                    Err(GenerateError::Unavailable(_) | GenerateError::Overloaded { .. })
                        if Instant::now() < retry_until && !self.is_stranded() => {}
                    Err(GenerateError::Invalid { .. }) if self.try_restart() => {}
                    dispatched => return dispatched,
                }
                sleep(FAILOVER_RETRY_INTERVAL).await;
            }
        };
        let resumed = timeout_at(deadline, resume).await;
        resumed.unwrap_or(Err(GenerateError::Deadline))
    }

    /// Creates a dispatcher for the migration target and reserves a range of attempt IDs for it.
    pub(super) fn fork_for_migration(&mut self, migrate_from: MigrationSource) -> Self {
        let fork = Self {
            client: self.client.clone(),
            route_request: RouteRequest {
                is_resumed: true,
                migrate_from: Some(migrate_from.worker.clone()),
                blamed: Vec::new(),
                ..self.route_request.clone()
            },
            spec: self.spec.clone(),
            context: self.context.clone(),
            migrate_from: Some(migrate_from),
            trace: self.trace.clone(),
            ending: self.ending.clone(),
            origin: self.origin.clone(),
            card: self.card.clone(),
            ..*self
        };
        self.reserve_attempt_ids(MAX_ATTEMPTS + MAX_REQUEUES);
        fork
    }

    pub(super) async fn open_migration_target(mut self) -> Option<Attempt> {
        let history = AttemptHistory::excluding(self.route_request.migrate_from.as_ref());
        let dispatched = self.dispatch_with_retries(history).await;
        if let Err(error) = &dispatched {
            tracing::debug!(request = %self.route_request.request, %error, "no migration target available");
        }
        dispatched.ok()
    }

    /// Reserves `count` consecutive attempt IDs and returns the first.
    fn reserve_attempt_ids(&mut self, count: u32) -> AttemptId {
        let first = self.context.attempt;
        self.context.attempt = AttemptId(first.0.saturating_add(count));
        first
    }

    /// Returns the number of tokens received for choices that have not finished.
    pub(super) fn num_unfinished_output_tokens(&self) -> usize {
        let outputs = &self.spec.partial_outputs;
        let unfinished = outputs.iter().filter(|output| !output.finished);
        unfinished.map(|output| output.tokens.len()).sum()
    }

    async fn dispatch_with_retries(
        &mut self,
        mut history: AttemptHistory,
    ) -> Result<Attempt, GenerateError> {
        let mut attempt = 0;
        let mut num_requeues = 0;
        self.saw_stale_state = false;
        self.route_builder
            .update_for_resume(&mut self.route_request, &self.spec);

        while attempt < MAX_ATTEMPTS {
            if attempt > 0 && !self.client.failures.try_acquire_retry(&self.context.tenant) {
                break;
            }

            self.context.time_left = self.deadline.saturating_duration_since(Instant::now());
            self.route_request.exclude.clone_from(&history.exclude);
            self.route_request.failed.clone_from(&history.failed);
            let WorkerAssignment { reply, reservation } = match self.route_until_changed().await {
                Ok(assignment) => assignment,
                Err(rejection) => {
                    history.record_router_rejection(rejection);
                    break;
                }
            };

            let worker = &reply.worker;
            // A request must not migrate to its own source.
            if self.route_request.migrate_from.as_ref() == Some(worker) {
                break;
            }
            if attempt + num_requeues > 0 {
                metrics::counter!(Metric::GatewayRetries.name()).increment(1);
            }

            // The request may have waited in the router's queue.
            self.context.time_left = self.deadline.saturating_duration_since(Instant::now());
            let opened = self.open(&reply).await;
            let id = self.reserve_attempt_ids(1);
            let error = match opened {
                Ok(opened) => return Ok(self.start_attempt(id, opened, reply, reservation)),
                // The stream's own timer can fire before the caller's.
                Err(_) if Instant::now() >= self.deadline => return Err(GenerateError::Deadline),
                Err(error) => error,
            };

            if is_worker_failure(&error) {
                reservation.report_progress(RequestProgress::Failed(AttemptFailure {
                    kind: FailureKind::Error,
                    is_retryable: true,
                }));
                self.client
                    .failures
                    .record_failure(worker, reply.incarnation);
                self.blame(worker, false);
            }

            let is_interrupted = is_interruption(&error);
            // The successor of a draining worker may be missing from this node's catalog too.
            self.saw_stale_state |= is_interrupted || is_rejected(&error, RpcErrorKind::Draining);
            if is_interrupted && (history.exclude.contains(worker) || num_requeues == MAX_REQUEUES)
            {
                break;
            }

            // If a router shard picked an overloaded or changed worker, its view was stale. Queue at
            // the router again without using up an attempt.
            let is_overloaded =
                reservation.is_from_shard() && is_rejected(&error, RpcErrorKind::Overloaded);
            if (is_interrupted || is_overloaded) && num_requeues < MAX_REQUEUES {
                num_requeues += 1;
            } else {
                attempt += 1;
            }

            // Release the reservation before routing again.
            drop(reservation);
            tracing::debug!(request = %self.route_request.request, %worker, %error, "failed to dispatch request to worker");
            history.record_worker_error(worker, error)?;
        }

        Err(history.into_error())
    }

    /// Records that a worker accepted the request and reports the admission to the router.
    fn start_attempt(
        &mut self,
        id: AttemptId,
        opened: OpenedStream,
        routed: RouteReply,
        reservation: ReservationGuard,
    ) -> Attempt {
        self.pin_revision(&routed.worker);
        self.may_switch_weights = self.route_request.kind.is_buffered;
        self.origin.record_admission(self.weights());

        let predicted_cached_tokens = self.predict_cached_tokens(&routed).unwrap_or(0);
        if let (Some(trace), Some(record)) = (&self.trace, routed.record) {
            trace.push(record);
        }
        // The position in the engine's admission order matches the request to load reports.
        if let Ok(accepted) = starling_codec::decode::<AdmissionAck>(&opened.reply)
            && let Some(position) = accepted.position
        {
            reservation.report_progress(RequestProgress::Admitted(position));
        }

        // The whole request was sent when the stream was opened, so close the sending half.
        opened.tx.end();
        Attempt {
            rx: Some(opened.rx),
            worker: routed.worker,
            incarnation: routed.incarnation,
            id,
            source: routed.source.map(|source| source.worker),
            hit_blocks: routed.hit_blocks,
            predicted_cached_tokens,
            reservation: Some(reservation),
            has_first_token: false,
            output: OutputProgress::default(),
            is_resumed: self.num_unfinished_output_tokens() > 0,
        }
    }

    /// Converts the router's prefix match to tokens. Returns `None` without a match, or if the
    /// worker publishes no KV events: an approximate match may have been evicted.
    fn predict_cached_tokens(&self, routed: &RouteReply) -> Option<u32> {
        if routed.hit_blocks == 0 || self.spec.codec.is_pass_through() {
            return None;
        }
        let catalog = self.client.catalog_cache.catalog();
        let model = catalog.models.get(&self.route_request.model)?;
        let index = model
            .workers
            .binary_search_by(|other| other.id.cmp(&routed.worker))
            .ok()?;
        let block_size = model.card.block_size;
        // An engine always computes the last prompt token, to get its logits.
        let max_tokens = self.route_request.prompt_tokens.saturating_sub(1);
        let blocks = routed.hit_blocks.min(max_tokens.checked_div(block_size)?);
        (!model.workers[index].status().kv_events_disabled).then_some(blocks * block_size)
    }

    /// Restricts failover and migration to workers with the same revision label as `worker`.
    /// Matching on the model card is not enough, because two revisions of a custom model may have
    /// identical cards.
    fn pin_revision(&mut self, worker: &WorkerId) {
        // Unlike the catalog, service discovery also lists a worker that has just begun to drain.
        let snapshot = self.client.catalog_cache.mesh().snapshot();
        if let Some(node) = snapshot.node(&worker.node)
            && node.record.is_complete()
        {
            let constraints = &mut self.route_request.constraints;
            constraints.pin_revision(&node.record.labels);
        }
    }

    async fn open(&self, routed: &RouteReply) -> Result<OpenedStream, StreamError> {
        let is_migration = self.migrate_from.is_some();
        let request = WorkerRequestRef {
            spec: &self.spec,
            worker: &routed.worker,
            incarnation: routed.incarnation,
            source: routed.source.as_ref().filter(|_| !is_migration),
            migrate_from: self.migrate_from.as_ref(),
            supports_migration: true,
            is_continuation: self.is_continuation(),
        };
        // Preallocate for the worst case of five bytes per token.
        let mut body = Vec::with_capacity(REQUEST_OVERHEAD_BYTES + 5 * self.spec.prompt.len());
        rmp_serde::encode::write(&mut body, &request)
            .map_err(|error| StreamError::Broken(error.to_string()))?;

        let endpoint = endpoints::worker_generate(routed.worker.index);
        let mesh = self.client.catalog_cache.mesh();
        let node = &routed.worker.node;
        let context = self.context.clone();
        let limit = ACCEPT_TIMEOUT + upload_time(body.len());
        let opening = mesh.open(node, routed.incarnation, &endpoint, context, body.into());
        timeout(limit, opening)
            .await
            .map_err(|_| StreamError::Deadline)?
    }
}

/// Returns the worker that caused `error`, which may be the attempt's prefill worker.
fn failed_worker<'a>(attempt: &'a Attempt, error: &StreamError) -> &'a WorkerId {
    let source = attempt
        .source
        .as_ref()
        .filter(|_| is_prefill_failure(error));
    source.unwrap_or(&attempt.worker)
}

/// Returns whether `error` means that the worker is lost or unavailable.
fn can_fail_over(error: &StreamError) -> bool {
    match error {
        StreamError::Broken(_) | StreamError::Inactive(_) | StreamError::Connect { .. } => true,
        StreamError::Failed(rpc_error) => {
            // A remote engine may report overload only after its worker accepted the request.
            let is_worker_unavailable = matches!(
                rpc_error.kind,
                RpcErrorKind::Unavailable | RpcErrorKind::Draining | RpcErrorKind::StaleIncarnation
            );
            is_worker_unavailable || rpc_error.kind == RpcErrorKind::Overloaded
        }
        _ => false,
    }
}

fn count_failover(outcome: &'static str) {
    metrics::counter!(Metric::GatewayFailovers.name(), "outcome" => outcome).increment(1);
}
