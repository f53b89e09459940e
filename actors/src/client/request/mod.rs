//! A request in the form in which any worker can start or continue it: the prompt, the output
//! received so far, and the weights that it is pinned to. Does no I/O.

mod fingerprint;
pub(super) mod route;
pub(super) mod weights_pin;

use std::time::{Duration, Instant};

use route::{RouteRequestBuilder, selection_key};
use starling_cluster::transport::stream::Context;
use starling_ids::{AttemptId, WorkerId};
use starling_metrics::Metric;
use starling_protocol::generate::{GenerateFrame, GenerateSpec, MigrationSource, PartialOutput};
use starling_protocol::model::{IN_PROCESS_ARCHITECTURES, ModelCard};
use starling_protocol::origin::{ResponseOrigin, WeightsId};
use starling_protocol::routing::{BlamedWorker, RouteRequest};
use weights_pin::{PinStatus, WeightsPin};

use crate::catalog::snapshot::Catalog;

/// Maximum number of times that a request discards its output and starts again.
const MAX_RESTARTS: u32 = 3;

/// What has happened to a request since its last token, or since it arrived.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Setbacks {
    /// Times that it was sent to a worker that was not full.
    pub(super) sends: u32,
    /// Attempts that a pause or a change of weights ended.
    pub(super) interruptions: u32,
    /// Attempts that failed although their engine lives.
    pub(super) errors: u32,
}

#[derive(Debug, Clone)]
pub(super) struct ResumableRequest {
    /// What the worker gets.
    pub(super) spec: GenerateSpec,
    /// What the router gets.
    pub(super) route: RouteRequest,
    pub(super) context: Context,
    pub(super) origin: ResponseOrigin,
    /// The start of the wait budget: the arrival at the gateway, plus the time spent in pauses.
    pub(super) arrived_at: Instant,
    pub(super) deadline: Instant,
    pub(super) setbacks: Setbacks,
    pub(super) num_restarts: u32,
    /// Set in the copy that [`Self::fork_for_migration`] makes.
    pub(super) migrate_from: Option<MigrationSource>,
    card: ModelCard,
    /// Whether the request may switch to other weights while it has no output. A stream that was
    /// admitted needs an interruption, because its headers may have named the version.
    may_switch_weights: bool,
}

impl ResumableRequest {
    pub(super) fn new(
        spec: GenerateSpec,
        route: RouteRequest,
        card: ModelCard,
        context: Context,
        origin: ResponseOrigin,
        now: Instant,
    ) -> Self {
        Self {
            arrived_at: now.checked_sub(route.timeouts.elapsed).unwrap_or(now),
            deadline: now + context.time_left,
            spec,
            route,
            context,
            origin,
            setbacks: Setbacks::default(),
            num_restarts: 0,
            migrate_from: None,
            card,
            may_switch_weights: true,
        }
    }

    pub(super) fn has_output(&self) -> bool {
        !self.spec.partial_outputs.is_empty()
    }

    /// Returns the number of tokens received for choices that have not finished.
    pub(super) fn num_unfinished_output_tokens(&self) -> usize {
        let outputs = &self.spec.partial_outputs;
        let unfinished = outputs.iter().filter(|output| !output.finished);
        unfinished.map(|output| output.tokens.len()).sum()
    }

    /// Records received tokens so that another worker can resume from them.
    pub(super) fn record_output(&mut self, frame: &GenerateFrame) {
        self.route.is_preemptible &= self.route.kind.is_preemptible_after_output();

        let outputs = &mut self.spec.partial_outputs;
        if outputs.is_empty() {
            outputs.resize_with(self.spec.choices as usize, PartialOutput::default);
        }
        if let Some(output) = outputs.get_mut(frame.choice as usize) {
            let token_ids = frame.tokens.iter().map(|token| token.id);
            output.tokens.extend(token_ids);
            output.finished |= frame.finish.is_some();
            self.setbacks = Setbacks::default();
        }
        // The router has now counted these failures.
        self.route.blamed.retain(|blamed| blamed.had_output);
    }

    /// Makes the output so far a part of the prompt that the router sees.
    pub(super) fn update_route(&mut self) {
        let builder = RouteRequestBuilder::new(&self.spec, &self.card);
        builder.update_for_resume(&mut self.route, &self.spec);
    }

    pub(super) fn record_admission(&mut self) {
        self.may_switch_weights = self.route.kind.is_buffered;
        self.origin.record_admission(self.weights());
    }

    pub(super) fn record_interruption(&mut self) {
        self.setbacks.interruptions += 1;
        self.may_switch_weights = true;
    }

    /// Exempts a pause from the wait budget. The client's own timeouts keep running.
    pub(super) fn record_pause(&mut self, paused: Duration) {
        self.arrived_at += paused;

        let timeouts = &mut self.route.timeouts;
        for timeout in timeouts.first_token.iter_mut().chain(&mut timeouts.total) {
            *timeout = timeout.saturating_sub(paused);
        }
        if let Some(range) = &mut timeouts.learned {
            range.min = range.min.saturating_sub(paused);
            range.max = range.max.saturating_sub(paused);
        }
    }

    /// Reports to the router that `worker` failed, so that it can count that once another has succeeded.
    pub(super) fn blame(&mut self, worker: &WorkerId, had_output: bool) {
        let blamed = &mut self.route.blamed;
        if blamed.iter().all(|blamed| blamed.worker != *worker) {
            let worker = worker.clone();
            blamed.push(BlamedWorker { worker, had_output });
        }
    }

    /// Returns whether another worker would continue the output exactly as this one would have.
    pub(super) fn resumes_exactly(&self) -> bool {
        let is_in_process = IN_PROCESS_ARCHITECTURES.contains(&self.card.architecture.as_str());
        let kind = self.route.kind;
        !kind.is_opaque() && (!kind.has_sampler_state || is_in_process)
    }

    /// Only a caller that still holds all of the output can discard it.
    pub(super) fn can_restart(&self) -> bool {
        self.route.kind.is_buffered && self.has_output() && self.num_restarts < MAX_RESTARTS
    }

    /// Discards the output of the unfinished choices if that is allowed, and returns whether it was.
    pub(super) fn try_restart(&mut self, now: Instant) -> bool {
        if !self.can_restart() {
            return false;
        }
        tracing::info!(request = %self.route.request, "cannot resume request; restarting");
        metrics::counter!(Metric::GatewayRestarts.name()).increment(1);

        let outputs = &mut self.spec.partial_outputs;
        outputs.iter_mut().for_each(|output| output.tokens.clear());
        if outputs.iter().all(|output| !output.finished) {
            outputs.clear();
        }

        self.num_restarts += 1;
        self.route.is_preemptible = false;
        // Like a failover after the first token, a restart has its own wait budget.
        self.arrived_at = now;
        true
    }

    /// Reserves `count` consecutive attempt IDs and returns the first.
    pub(super) fn reserve_attempt_ids(&mut self, count: u32) -> AttemptId {
        let first = self.context.attempt;
        self.context.attempt = AttemptId(first.0.saturating_add(count));
        first
    }

    /// Returns the copy that looks for a migration's target, with `max_sends` attempt IDs of its own.
    pub(super) fn fork_for_migration(&mut self, source: MigrationSource, max_sends: u32) -> Self {
        let mut fork = self.clone();
        fork.route.is_resumed = true;
        fork.route.migrate_from = Some(source.worker.clone());
        fork.route.blamed.clear();
        fork.migrate_from = Some(source);

        self.reserve_attempt_ids(max_sends);
        fork
    }

    /// Returns the weights that the request is pinned to.
    pub(super) fn weights(&self) -> WeightsId {
        WeightsId {
            version: self.route.model.version,
            tag: self.card.weights,
            adapter_digest: self.spec.adapter_digest.clone(),
        }
    }

    pub(super) fn switch_weights(&mut self, card: ModelCard, weights: WeightsId) {
        tracing::debug!(request = %self.route.request, ?weights, "request switches to new weights");
        metrics::counter!(Metric::GatewayRetries.name()).increment(1);

        self.spec.version = Some(weights.version);
        self.spec.adapter_digest = weights.adapter_digest;
        RouteRequestBuilder::new(&self.spec, &card).update_weights(&mut self.route, &self.spec);
        self.card = card;
    }

    pub(super) fn pin_status(&self, catalog: &Catalog) -> PinStatus {
        let route = &self.route;
        let is_unbound = self.may_switch_weights
            && !self.has_output()
            && !self.origin.is_committed_to(&self.weights());

        let pin = WeightsPin {
            model: &route.model,
            constraints: &route.constraints,
            card: &self.card,
            key: selection_key(
                route.request,
                &self.context.tenant,
                route.session.as_deref(),
            ),
            is_continuation: self.is_continuation(catalog),
            is_movable: is_unbound || self.origin.allows_changes(),
            has_output: self.has_output(),
        };
        pin.status(catalog)
    }

    /// Returns whether the response has begun on the request's weights, and needs a worker to go on.
    pub(super) fn is_continuation(&self, catalog: &Catalog) -> bool {
        // An interrupted response without output starts again wherever it can.
        let may_restart =
            self.setbacks.interruptions > 0 && !self.origin.is_committed_to(&self.weights());
        // A worker that is about to load new weights has preempted the response.
        let follows_update = self.route.is_preempted
            && self.origin.allows_changes()
            && self.is_update_running(catalog);

        !may_restart
            && !follows_update
            && self.migrate_from.is_none()
            && self
                .origin
                .weights()
                .is_some_and(|weights| weights == self.weights())
    }

    pub(super) fn is_update_running(&self, catalog: &Catalog) -> bool {
        let update = catalog.weight_update(&self.card.id);
        update.is_some_and(|update| update.is_running())
    }

    /// Returns whether an interrupted request's weights are gone. A failed worker may restart with
    /// them, but an updated one does not.
    pub(super) fn is_stranded(&self, status: &PinStatus) -> bool {
        self.setbacks.interruptions > 0 && *status == PinStatus::Replaced
    }
}
