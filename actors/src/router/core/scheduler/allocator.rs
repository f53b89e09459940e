//! Takes one request through the gates to a worker, and keeps the accounts while it runs.

use std::borrow::Cow;
use std::cell::OnceCell;
use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::time::Duration;

use starling_ids::{BlockHash, ModelId, RequestId, WorkerId};
use starling_kv::index::{Overlap, TierSizes};
use starling_protocol::decision::{AttemptStatus, RequestOutcome};
use starling_protocol::pass_through::MAX_CONCURRENT_EXPANSIONS;
use starling_protocol::routing::RequestProgress;

use super::gates::{self, Blocked, Standing};
use super::route::{PendingRoute, RouteInput};
use super::running::RunningRoute;
use super::waits::Waits;
use crate::router::core::context::{Context, SharedState};
use crate::router::core::decision::RoutingDecision;
use crate::router::core::effect::{Assignment, Effect, RouteRejection};
use crate::router::core::model_router::ModelRouter;
use crate::router::poison::{Attempt, EngineRun, Stage};
use crate::router::request::{Placement, ReservationId, RouteId, SchedulingRequest};
use crate::router::scheduling::ledger::{Claim, Ledger, Resources};
use crate::router::scheduling::mechanisms::{Mechanism, Mode};
use crate::router::scheduling::preemption::{Occupant, PreemptionPass, WorkerOccupancy};
use crate::router::scheduling::sessions::{self, Sessions, TurnWorkers};
use crate::router::scheduling::spare_capacity::SpareCapacity;
use crate::router::workers::saturation_thresholds::QueueReason;
use crate::router::workers::table::WorkerSlot;

/// The assumed output of a tenant's first batch lines. Many start before any has ended, so a low
/// guess would overfill the workers' memory.
const FIRST_LINE_OUTPUT_TOKENS: f64 = 1_024.0;

/// The prefix index's result for one prompt, looked up when it is first needed.
#[derive(Debug, Default)]
pub(super) struct Lookup<'a>(OnceCell<Cow<'a, [Overlap]>>);

impl<'a> Lookup<'a> {
    pub(super) fn done(overlaps: &'a [Overlap]) -> Self {
        Self(Cow::Borrowed(overlaps).into())
    }

    fn get(&self, input: &RouteInput, cx: &Context<'_>) -> &[Overlap] {
        let request = &input.request;
        let look_up = || cx.caches.overlaps(&request.hashes, request.prompt_tokens);
        self.0.get_or_init(|| look_up().into())
    }
}

/// The workers of one model version, and who holds what on them.
#[derive(Debug)]
pub(super) struct Allocator {
    pub(super) router: ModelRouter,
    pub(super) ledger: Ledger,
    pub(super) sessions: Sessions,
    pub(super) spare: SpareCapacity,
    pub(super) running: BTreeMap<RouteId, RunningRoute>,
    /// The few running routes that only render a prompt.
    renderings: BTreeSet<RouteId>,
    /// The reservation of each long prompt's first choice, unless its prefill is remote.
    first_choices: HashMap<(RequestId, BlockHash), ReservationId>,
    block_size: u32,
}

impl Allocator {
    pub(super) fn new(router: ModelRouter, spare: SpareCapacity, block_size: u32) -> Self {
        Self {
            router,
            ledger: Ledger::default(),
            sessions: Sessions::default(),
            spare,
            running: BTreeMap::new(),
            renderings: BTreeSet::new(),
            first_choices: HashMap::new(),
            block_size: block_size.max(1),
        }
    }

    /// Works out what a request needs, and which session it continues. The route must later be passed
    /// to [`Self::start`] or [`Self::abandon`].
    pub(super) fn describe(
        &mut self,
        id: RouteId,
        input: RouteInput,
        now: Duration,
    ) -> PendingRoute {
        let request = &input.request;
        let choices = request.choices.max(1);
        let account = input.account();
        let guess = match input.is_batch_line() {
            true => FIRST_LINE_OUTPUT_TOKENS,
            false => self.router.expected_output_tokens(u32::MAX),
        };
        let per_choice = self.ledger.output_tokens(&account).mean().unwrap_or(guess);
        let output_tokens = (per_choice * f64::from(choices)).min(request.max_output_tokens.into());
        let tokens = u64::from(request.prompt_tokens) + output_tokens as u64;

        let mut route = PendingRoute {
            id,
            claim: Claim {
                tenant: account,
                weight: request.weight.clamp(1, 1_000),
                priority: input.priority,
                resources: Resources {
                    sequences: choices.into(),
                    blocks: tokens.div_ceil(self.block_size.into()),
                },
            },
            preferred_workers: Vec::from_iter(self.sessions.paths.find(&request.constraints)),
            avoided_workers: Vec::new(),
            input,
            block_size: self.block_size,
            arrived_at: now,
            expected_output_tokens: output_tokens,
            turn: None,
            hold_until: Duration::ZERO,
            confinement: None,
            waits: Waits::default(),
            proposals: Vec::new(),
            next_rescore: now,
            is_prefetch_decided: false,
            is_reported_queued: false,
        };

        let request = route.scheduling_request(now);
        if route.input.is_batch_line() {
            let claim = route.claim.clone();
            route.turn = Some(self.sessions.describe_line(&request, id, claim, now));
        } else if sessions::is_tracked(&request, self.router.workers()) {
            let claim = route.claim.clone();
            let mut turn = self.sessions.identify(&request, claim, route.is_new(), now);
            if route.input.request.was_held {
                let workers = self.router.workers();
                (self.sessions).inherit_hold(&mut turn, workers, self.block_size, now);
            }
            route.turn = Some(turn);
        }
        route
    }

    /// Applies the gates. Returns the worker of a suspect or a rendering, which do not compete
    /// for capacity.
    pub(super) fn pass_gates(
        &mut self,
        route: &mut PendingRoute,
        standing: Standing,
        lookup: &Lookup<'_>,
        cx: &Context<'_>,
    ) -> Result<Option<RoutingDecision>, Blocked> {
        let verdict = gates::quarantine(route, &cx.shared.poison, self.router.workers(), cx.now);
        let interventions = &mut self.router.interventions;
        let verdict = verdict.filter(|_| route.propose(Mechanism::Quarantine, interventions));
        let isolation = verdict.transpose()?;
        let is_suspect = isolation.is_some();

        route.confinement = None;
        let verdict = gates::confinement(route, is_suspect, &cx.shared.poison, cx.now);
        let interventions = &mut self.router.interventions;
        let verdict = verdict.filter(|_| route.propose(Mechanism::Quarantine, interventions));
        route.confinement = verdict.transpose()?;

        let running = self.running.values().map(|other| &other.attempt);
        let poison = &cx.shared.poison;
        let workers = self.router.workers();
        route.avoided_workers =
            gates::workers_to_avoid(route, is_suspect, running, poison, workers);
        if !route.avoided_workers.is_empty()
            && !route.propose(Mechanism::Quarantine, &mut self.router.interventions)
        {
            route.avoided_workers.clear();
        }

        if !is_suspect
            && self.is_exempt_rendering(route)
            && let Some(decision) = self.select_renderer(route, lookup, cx)
        {
            self.router.release(decision.reservation);
            route.claim.resources = Resources::default();
            return Ok(Some(decision));
        }

        if gates::exceeds_tenant_cap(route, &self.ledger, self.router.workers())
            && route.propose(Mechanism::TenantCap, &mut self.router.interventions)
        {
            return Err(Blocked::Hold(QueueReason::TenantCap));
        }

        if let Some(isolation) = isolation {
            let placement = Placement::AwayFrom(&isolation.occupied);
            return match self.select(route, placement, lookup, cx) {
                None if !isolation.may_share => Err(Blocked::Hold(QueueReason::Isolation)),
                decision => Ok(decision),
            };
        }

        if route.input.is_batch_line() {
            route.preferred_workers = self.spare_workers(route, cx.now);
            // Held agents get the next free memory.
            if route.preferred_workers.is_empty() || standing != Standing::First {
                return Err(Blocked::Hold(QueueReason::NoSpareCapacity));
            }
        }

        if self.lacks_place(route, standing, lookup, cx)
            && route.propose(Mechanism::Sessions, &mut self.router.interventions)
        {
            return Err(Blocked::Hold(QueueReason::WorkingSetFull));
        }
        Ok(None)
    }

    /// Returns the workers that can spare what a line of a batch needs, in ascending order. If the line
    /// follows another, that is only the other's worker.
    fn spare_workers(&mut self, route: &PendingRoute, now: Duration) -> Vec<WorkerSlot> {
        let line = route.scheduling_request(now);
        let mut slots = self.router.eligible_workers(&line);
        let workers = self.router.workers();
        let sequences = route.input.request.choices.max(1);
        slots.retain(|slot| {
            let fits = |turn| self.sessions.has_headroom(turn, workers, *slot);
            self.spare.admits(workers, *slot, &line, sequences, now)
                && route.turn.as_ref().is_none_or(fits)
        });

        let added = |slot: &WorkerSlot| Some((self.spare.follower_tokens(*slot, &line)?, *slot));
        let followed = slots.iter().filter_map(added).min();
        followed.map_or(slots, |(_, slot)| vec![slot])
    }

    /// Returns whether a line may have to wait until a worker is idle, so that others should pass it.
    pub(super) fn needs_most_of_a_worker(&self, route: &PendingRoute) -> bool {
        let sizes = self
            .router
            .workers()
            .limits
            .iter()
            .map(|limits| limits.kv_blocks);
        let largest = u64::from(sizes.max().unwrap_or(0));
        largest > 0 && 2 * route.claim.resources.blocks > largest
    }

    /// Returns whether a rendering may skip the queue, so that its chat queues only once. The
    /// limit covers the media of four chats per tenant and worker.
    fn is_exempt_rendering(&self, route: &PendingRoute) -> bool {
        if !route.input.request.kind.is_rendering {
            return false;
        }

        let renderings =
            (self.renderings()).filter(|other| other.claim.tenant == route.claim.tenant);
        let num_workers = self.router.workers().occupied_slots().count();
        renderings.count() < 4 * MAX_CONCURRENT_EXPANSIONS * num_workers
    }

    fn renderings(&self) -> impl Iterator<Item = &RunningRoute> {
        self.renderings.iter().filter_map(|id| self.running.get(id))
    }

    /// Selects among the workers with the fewest renderings, which load reports do not show.
    fn select_renderer(
        &mut self,
        route: &PendingRoute,
        lookup: &Lookup<'_>,
        cx: &Context<'_>,
    ) -> Option<RoutingDecision> {
        let mut counts = BTreeMap::<WorkerId, usize>::new();
        for other in self.renderings() {
            *counts
                .entry(other.attempt.engine.worker.clone())
                .or_default() += 1;
        }

        loop {
            let busier = Vec::from_iter(counts.keys().cloned());
            if let Some(decision) = self.select(route, Placement::AwayFrom(&busier), lookup, cx) {
                return Some(decision);
            }
            let fewest = *counts.values().min()?;
            counts.retain(|_, count| *count > fewest);
        }
    }

    /// Returns whether the request is an evicted agent that must wait. If it need not, sets the workers
    /// that it should join.
    fn lacks_place(
        &mut self,
        route: &mut PendingRoute,
        mut standing: Standing,
        lookup: &Lookup<'_>,
        cx: &Context<'_>,
    ) -> bool {
        let may_be_held = route.hold_until > route.arrived_at;
        let Some(turn) = route.turn.as_mut().filter(|_| may_be_held) else {
            return false;
        };
        if !turn.is_evicted {
            let hits = lookup
                .get(&route.input, cx)
                .iter()
                .map(|overlap| overlap.total);
            let max_hit_blocks = cx.caches.precision().round_up(hits.max().unwrap_or(0));
            if !turn.has_lost_cache(max_hit_blocks) {
                return false;
            }
            turn.is_evicted = true;
            self.sessions.leave(turn, &mut self.ledger);
        }

        if cx.now >= route.hold_until {
            standing = Standing::Due;
            // No pass runs while workers are saturated, so the hold may have ended a while ago.
            if route.waits.current() == Some(QueueReason::WorkingSetFull) {
                route
                    .waits
                    .begin(QueueReason::QueueNotEmpty, route.hold_until);
            }
        }

        let may_displace = standing == Standing::Due
            || self
                .ledger
                .is_entitled(&turn.claim, self.sessions.cache_blocks());
        if standing == Standing::Behind && !may_displace {
            return true;
        }

        let holders = self.prefix_holders(route, cx.now);
        let workers = self.router.workers();
        let gate = |turn| gates::session(turn, may_displace, &holders, &self.sessions, workers);
        let Some(preferred) = route.turn.as_ref().and_then(gate) else {
            return true;
        };
        let is_steered = preferred.len() < holders.len()
            && route.propose(Mechanism::Sessions, &mut self.router.interventions);
        route.preferred_workers = if is_steered { preferred } else { Vec::new() };
        false
    }

    /// Returns the workers that could keep the request's prefix for its next turn.
    fn prefix_holders(&mut self, route: &PendingRoute, now: Duration) -> Vec<WorkerSlot> {
        if self.sessions.reside_on_prefill_workers() {
            let workers = self.router.workers();
            let constraints = &route.input.request.constraints;
            let is_holder = |slot: &WorkerSlot| {
                !workers.limits[*slot].role.can_decode()
                    && workers.is_healthy(*slot)
                    && workers.attributes(*slot).is_some_and(|worker| {
                        constraints.matches_adapter(&worker.status)
                            && constraints.matches_media(&worker.status)
                            && constraints.tolerates(&worker.labels)
                    })
            };
            let holders: Vec<_> = workers.occupied_slots().filter(is_holder).collect();
            if !holders.is_empty() {
                return holders;
            }
        }
        self.router.eligible_workers(&route.scheduling_request(now))
    }

    /// Returns the worker that runs an earlier choice of the same prompt, if it has slots for more.
    pub(super) fn first_choice_worker(&self, route: &PendingRoute) -> Option<WorkerSlot> {
        let turn = route.turn.as_ref().filter(|_| route.is_new())?;
        let reservation = self.first_choices.get(&turn.prompt_key()?)?;
        let slot = self.router.reserved_slot(*reservation)?;

        let workers = self.router.workers();
        let sequences = u64::from(workers.in_flight(slot)) + route.claim.resources.sequences;
        let fits = sequences <= u64::from(workers.limits[slot].max_num_seqs);
        (fits && workers.is_healthy(slot)).then_some(slot)
    }

    /// Reserves a worker that has capacity for the request.
    pub(super) fn reserve(
        &mut self,
        route: &PendingRoute,
        lookup: &Lookup<'_>,
        cx: &Context<'_>,
    ) -> Option<RoutingDecision> {
        let follows = |slot| {
            let line = route.scheduling_request(cx.now);
            self.spare.follower_tokens(slot, &line).is_some()
        };
        let placement = match &route.preferred_workers[..] {
            preferred if !route.input.is_batch_line() => Placement::Preferring(preferred),
            // The backlog that would rule the worker out is the prefix that this line needs.
            &[slot] if follows(slot) => Placement::On(slot),
            spare => Placement::Among(spare),
        };
        self.select(route, placement, lookup, cx)
    }

    /// Reserves a worker on which `pass` can make room for the request.
    pub(super) fn reserve_by_preemption(
        &mut self,
        route: &mut PendingRoute,
        pass: &mut PreemptionPass,
        lookup: &Lookup<'_>,
        cx: &Context<'_>,
    ) -> Option<RoutingDecision> {
        // A migrating request is running already.
        let request = route.scheduling_request(cx.now);
        let queue_time = cx.now.saturating_sub(route.arrived_at);
        if request.migration_source.is_some()
            || route.input.is_batch_line()
            || !pass.may_serve(&route.claim, queue_time)
        {
            return None;
        }

        let eligible = self.router.eligible_workers(&request);
        let (slot, victims) = pass.find_room(&route.claim, self.router.workers(), &eligible)?;
        if !route.propose(Mechanism::Preemption, &mut self.router.interventions) {
            return None;
        }

        let decision = self.select(route, Placement::On(slot), lookup, cx)?;
        let occupant = Occupant {
            id: decision.reservation,
            claim: route.claim.clone(),
            arrived_at: cx.now,
            has_started: false,
            is_preemptible: false,
        };
        pass.replace(slot, victims, occupant);
        Some(decision)
    }

    pub(super) fn select(
        &mut self,
        route: &PendingRoute,
        placement: Placement<'_>,
        lookup: &Lookup<'_>,
        cx: &Context<'_>,
    ) -> Option<RoutingDecision> {
        let counts_evictions =
            route.turn.is_some() && self.router.interventions.acts(Mechanism::Sessions);
        let eviction_risks =
            counts_evictions.then(|| self.sessions.eviction_risks(self.router.workers()));
        let request = SchedulingRequest {
            placement,
            index_precision: cx.caches.precision(),
            eviction_risks: eviction_risks.as_deref().unwrap_or_default(),
            ..route.scheduling_request(cx.now)
        };
        let overlaps = lookup.get(&route.input, cx);
        let resolve_owner = |owner| cx.caches.resolve_owner(owner);
        let decision =
            self.router
                .select_from_overlaps(&request, overlaps, resolve_owner, cx.now)?;

        let sizes = self.router.workers().tier_sizes(decision.selection.slot);
        let to_hashes = |blocks| (f64::from(blocks) / self.sessions.size_ratio(&request)) as u32;
        let sizes = TierSizes {
            device: to_hashes(sizes.device),
            offloaded: to_hashes(sizes.offloaded),
        };
        cx.caches.record_dispatch(&decision, &request, sizes);
        Some(decision)
    }

    /// Records a route's reservation in the ledger and the working sets, and tells its client.
    pub(super) fn start(
        &mut self,
        mut route: PendingRoute,
        decision: RoutingDecision,
        cx: &mut Context<'_>,
    ) {
        let workers = self.router.workers();
        let slot = decision.selection.slot;
        let mut prefill_tokens = decision.prefill_tokens;
        if route.input.is_batch_line() {
            let line = route.scheduling_request(cx.now);
            prefill_tokens = self.spare.record_line(slot, &line, prefill_tokens);
        } else {
            self.spare.start_interactive();
        }

        let prefill = workers.typical_prefill_time(prefill_tokens);
        let is_charged = route.is_queued();
        if is_charged {
            let decode = workers.min_decode_time(route.expected_output_tokens);
            self.ledger.charge(&route.claim, prefill + decode);
        }
        self.ledger.running.acquire(&route.claim);
        let is_local = decision
            .source
            .as_ref()
            .is_none_or(|source| !source.compute);
        if is_local {
            self.spare.record_prefill(workers, slot, prefill, cx.now);
        }
        let constraints = &route.input.request.constraints;
        self.sessions.paths.record(constraints, slot);

        if let Some(turn) = &mut route.turn {
            let prefill = decision.source.as_ref().filter(|source| source.compute);
            let selected = TurnWorkers {
                decode: slot,
                prefill: prefill.and_then(|source| workers.slot(&source.worker)),
            };
            self.sessions
                .start_turn(turn, selected, workers, &mut self.ledger, cx.now);
            if let Some(key) = turn.prompt_key().filter(|_| decision.source.is_none()) {
                self.first_choices
                    .entry(key)
                    .or_insert(decision.reservation);
            }
        }

        let mut attempt = new_attempt(&route, &decision, cx.now);
        cx.shared.poison.record_dispatch(&mut attempt);
        let reservation = decision.reservation;
        self.report_dispatch(&mut route, decision, cx);

        let request = route.input.request;
        let running = RunningRoute {
            reservation,
            attempt,
            claim: route.claim,
            turn: route.turn,
            arrived_at: route.arrived_at,
            prefilled_at: cx.now + prefill,
            prompt_tokens: request.prompt_tokens,
            num_choices: request.choices.max(1),
            max_output_tokens: request.max_output_tokens,
            charged_output_tokens: is_charged.then_some(route.expected_output_tokens),
            kind: request.kind,
            is_pass_through: request.constraints.pass_through,
            is_preemptible: request.is_preemptible && request.migrate_from.is_none(),
            preempted_at: None,
        };
        if running.kind.is_rendering {
            self.renderings.insert(route.id);
        }
        let previous = self.running.insert(route.id, running);
        debug_assert!(previous.is_none(), "a route holds two reservations");
    }

    /// Updates the traffic counters and the decision record, and emits the assignment.
    fn report_dispatch(
        &mut self,
        route: &mut PendingRoute,
        decision: RoutingDecision,
        cx: &mut Context<'_>,
    ) {
        let queue_time = route
            .is_queued()
            .then(|| cx.now.saturating_sub(route.arrived_at));
        route.waits.end(cx.now);
        let session_wait = route.waits.total_of(QueueReason::WorkingSetFull);

        let request = &route.input.request;
        let is_batch_line = route.input.is_batch_line();
        if !is_batch_line {
            let traffic = cx.shared.traffic_of(&request.model.name);
            if route.is_new() && request.best_effort {
                traffic.record_arrival(request.prompt_tokens);
            }
            if let Some(queue_time) = queue_time {
                traffic.queue_time.record(queue_time.as_secs_f64() * 1e3);
            }
            if !request.kind.is_rendering {
                // The index's rounding can be as long as an agent's new tokens, for which planners provision.
                let hit_blocks = cx.caches.precision().unround(decision.hit_blocks);
                traffic.record_dispatch(request.hashes.len(), hit_blocks);
            }
        }

        let modes = self.router.interventions.modes;
        route
            .proposals
            .retain(|mechanism| modes.get(*mechanism) == Mode::Observe);
        if let Some(annotations) = self
            .router
            .decision_log
            .annotations_mut(decision.reservation)
        {
            let turn = route.turn.as_mut().filter(|_| !is_batch_line);
            annotations.session =
                turn.map(|turn| turn.record_dispatch(decision.prefill_tokens, session_wait));
            annotations.kind = request.kind;
            annotations.gateway_time = request.timeouts.elapsed;
            annotations.waits = std::mem::take(&mut route.waits.totals);
            annotations.observed = std::mem::take(&mut route.proposals);
        }

        let record = (request.constraints.explain)
            .then(|| self.router.decision_record(decision.reservation));
        let summary = self.router.decision_log.summary(decision.reservation);
        let assignment = Assignment {
            decision,
            summary: Box::new(summary.unwrap_or_default()),
            record: record.flatten().map(Box::new),
            queue_time,
            session_wait,
        };
        cx.shared
            .effects
            .push_back(Effect::Routed(route.id, assignment));
    }

    /// Drops a route that never got a worker.
    pub(super) fn abandon(&mut self, route: PendingRoute) {
        if let Some(mut turn) = route.turn {
            self.sessions.leave(&mut turn, &mut self.ledger);
        }
    }

    pub(super) fn reject(
        &mut self,
        route: PendingRoute,
        rejection: RouteRejection,
        shared: &mut SharedState,
    ) {
        shared
            .effects
            .push_back(Effect::Rejected(route.id, rejection));
        self.abandon(route);
    }

    pub(super) fn record_progress(
        &mut self,
        id: RouteId,
        progress: RequestProgress,
        model: &ModelId,
        shared: &mut SharedState,
        now: Duration,
    ) {
        let Some(route) = self.running.get_mut(&id) else {
            return;
        };

        match progress {
            RequestProgress::Admitted(position) => self.router.confirm(route.reservation, position),
            RequestProgress::Prefilled => {
                route.attempt.first_token_at = Some(now);
                route.is_preemptible &= route.kind.is_preemptible_after_output();
                self.router.record_first_token(route.reservation, now);
            }
            RequestProgress::Decoding | RequestProgress::Sustained if route.kind.is_rendering => {}
            RequestProgress::Decoding => {
                shared
                    .poison
                    .record_output(&mut route.attempt, Stage::Decoding, now);
            }
            RequestProgress::Sustained => {
                shared
                    .poison
                    .record_output(&mut route.attempt, Stage::Sustained, now);
            }
            RequestProgress::Failed(failure) => {
                if failure.kind.is_loss()
                    && !self.router.interventions.is_off(Mechanism::Quarantine)
                {
                    shared.poison.record_loss(&route.attempt, failure.kind, now);
                }
                route.attempt.stage = Stage::Ended;
                self.router.record_failure(route.reservation, failure, now);
            }
            // Its empty output would distort the estimates of the tenant's requests.
            RequestProgress::Completed(_) if route.kind.is_rendering => {
                shared.poison.record_completion(&mut route.attempt, now);
            }
            RequestProgress::Completed(outcome) => {
                if outcome.is_stopped_early {
                    shared.poison.record_early_stop(&route.attempt, now);
                } else {
                    shared.poison.record_completion(&mut route.attempt, now);
                }
                if !route.is_batch_line() {
                    shared.traffic_of(model).record_completion(&outcome);
                }
                self.router.record_outcome(route.reservation, outcome, now);
                self.settle(id, &outcome);
            }
        }
    }

    /// Replaces the estimates of a request's size with its outcome.
    fn settle(&mut self, id: RouteId, outcome: &RequestOutcome) {
        let Some(route) = self.running.get_mut(&id) else {
            return;
        };

        let output_tokens = f64::from(outcome.output_tokens);
        let per_choice = output_tokens / f64::from(route.num_choices);
        self.ledger.record_output(&route.claim.tenant, per_choice);
        if let Some(charged) = route.charged_output_tokens {
            let workers = self.router.workers();
            let charged = workers.min_decode_time(charged);
            let used = workers.min_decode_time(output_tokens);
            self.ledger.correct(&route.claim, charged, used);
        }
        if let Some(turn) = &mut route.turn {
            self.sessions
                .record_outcome(turn, outcome, route.is_pass_through);
        }
    }

    /// Frees all that a running route holds.
    pub(super) fn release(&mut self, id: RouteId, cx: &mut Context<'_>) {
        let Some(route) = self.running.remove(&id) else {
            return;
        };

        self.renderings.remove(&id);
        if !route.is_batch_line() {
            self.spare.end_interactive(cx.now);
        }
        cx.shared.poison.release(&route.attempt, cx.now);
        self.ledger.running.release(&route.claim);
        self.router.release(route.reservation);
        if let Some(turn) = route.turn {
            if let Some(key) = turn.prompt_key()
                && self.first_choices.get(&key) == Some(&route.reservation)
            {
                self.first_choices.remove(&key);
            }

            let workers = self.router.workers();
            self.sessions
                .end_turn(turn, workers, self.block_size, &mut self.ledger, cx.now);
        }
    }

    pub(super) fn expire_sessions(&mut self, now: Duration) {
        self.sessions
            .expire(self.router.workers(), &mut self.ledger, now);
    }

    /// Brings the ledger up to date with outputs that have grown and workers that have left.
    pub(super) fn update_claims(&mut self, now: Duration) {
        for route in self.running.values_mut() {
            let resources = self.router.reserved_slot(route.reservation).map(|slot| {
                let step_ms = self.router.workers().columns.worker(slot).step_ms;
                route.resources(step_ms, self.block_size, now)
            });
            route.update_claim(resources.unwrap_or_default(), &mut self.ledger.running);
        }
    }

    pub(super) fn begin_preemption(&self, now: Duration) -> PreemptionPass {
        let mut holdings = self.ledger.running.clone();
        let mut workers = BTreeMap::<_, WorkerOccupancy>::new();
        for route in self.running.values() {
            let Some(slot) = self.router.reserved_slot(route.reservation) else {
                continue;
            };

            let worker = workers.entry(slot).or_default();
            let occupant = route.to_occupant(now);
            if route.is_yielding(now) {
                holdings.release(&route.claim);
                worker.leaving = worker.leaving.plus(occupant.held_on_worker());
            } else {
                worker.occupants.push(occupant);
            }
        }

        for worker in workers.values_mut() {
            worker
                .occupants
                .sort_unstable_by_key(|occupant| occupant.id);
        }
        PreemptionPass::new(
            gates::decode_capacity(self.router.workers()),
            holdings,
            workers,
        )
    }

    /// Tells the holders of `victims` to make room.
    pub(super) fn preempt(&mut self, victims: &[ReservationId], cx: &mut Context<'_>) {
        let running = self.running.iter_mut();
        for (id, route) in running.filter(|(_, route)| victims.contains(&route.reservation)) {
            route.preempted_at = Some(cx.now);
            route.is_preemptible = false;
            if let Some(annotations) = self.router.decision_log.annotations_mut(route.reservation) {
                annotations.status = AttemptStatus::Preempted;
            }
            cx.shared.effects.push_back(Effect::Preempt(*id));
        }
    }
}

fn new_attempt(route: &PendingRoute, decision: &RoutingDecision, now: Duration) -> Attempt {
    let engine_run = |worker: &WorkerId, incarnation| EngineRun {
        worker: worker.clone(),
        incarnation,
    };
    let request = &route.input.request;
    let source = decision.source.as_ref().filter(|source| source.compute);

    Attempt {
        key: route.input.key(),
        request: request.request,
        engine: engine_run(&decision.worker, decision.incarnation),
        source: source.map(|source| engine_run(&source.worker, source.incarnation)),
        is_resumed: request.is_resumed || request.is_preempted,
        has_other_tenants: request.constraints.has_other_tenants,
        trust: Default::default(),
        is_rendering: request.kind.is_rendering,
        dispatched_at: now,
        first_token_at: None,
        stage: Stage::Dispatched,
    }
}
