//! Tracks whether each route (one request's routing attempt) is queued or has a worker reserved,
//! and emits an effect when it is assigned or rejected.

use std::collections::{HashMap, VecDeque};
use std::time::Duration;

use starling_ids::WorkerId;
use starling_protocol::model::VersionedModel;

use super::decision::RoutingDecision;
use super::effect::{Assignment, Effect, RouteRejection};
use super::model_router::ModelRouter;
use super::route_request::{PendingRoute, RouteId};
use crate::poison::{Attempt, EngineRun, PoisonTracker};
use crate::queue::EntryId;
use crate::request::ReservationId;
use crate::sessions::{SessionScheduler, Turn};

#[derive(Debug)]
pub(super) enum RouteState {
    /// Waiting for its session's KV memory.
    Waiting(VersionedModel),
    Queued(VersionedModel, EntryId),
    Reserved(VersionedModel, ReservationId, Attempt),
}

#[derive(Debug, Default)]
pub(super) struct RouteTable {
    pub(super) states: HashMap<RouteId, RouteState>,
    pub(super) effects: VecDeque<Effect>,
    pub(super) poison: PoisonTracker,
    pub(super) sessions: HashMap<VersionedModel, SessionScheduler<PendingRoute>>,
    /// The session turns of the reserved routes that have one.
    pub(super) turns: HashMap<RouteId, Turn>,
}

impl RouteTable {
    pub(super) fn assign(
        &mut self,
        route: PendingRoute,
        router: &mut ModelRouter,
        decision: RoutingDecision,
        queue_time: Option<Duration>,
        now: Duration,
    ) {
        let engine_run = |worker: &WorkerId, incarnation| EngineRun {
            worker: worker.clone(),
            incarnation,
        };
        let source = decision.source.as_ref();
        let attempt = Attempt {
            key: route.key(),
            request: route.input.request.request,
            engine: engine_run(&decision.worker, decision.incarnation),
            source: source.map(|source| engine_run(&source.worker, source.incarnation)),
            is_resumed: route.input.request.is_resumed || route.input.request.is_preempted,
            dispatched_at: now,
            first_token_at: None,
        };
        self.poison.record_dispatch(&attempt);

        let session_wait = route.session_wait();
        let request = route.input.request;
        if let Some(mut turn) = route.turn
            && let Some(sessions) = self.sessions.get_mut(&request.model)
        {
            sessions.start_turn(&mut turn, router.workers(), decision.selection.slot);
            let session = turn.record_dispatch(request.prompt_tokens, decision.prefill_tokens);
            router.record_session(decision.reservation, session);
            self.turns.insert(route.id, turn);
        }

        let record = if request.constraints.explain {
            router.decision_record(decision.reservation).map(Box::new)
        } else {
            None
        };
        let state = RouteState::Reserved(request.model, decision.reservation, attempt);
        let previous = self.states.insert(route.id, state);
        debug_assert!(
            !matches!(previous, Some(RouteState::Reserved(..))),
            "a route holds two reservations"
        );

        let assignment = Assignment {
            decision,
            record,
            queue_time,
            session_wait,
        };
        self.effects.push_back(Effect::Routed(route.id, assignment));
    }

    /// Returns the routes that hold any of `reservations`, in order.
    pub(super) fn holders(
        &self,
        model: &VersionedModel,
        reservations: &[ReservationId],
    ) -> Vec<RouteId> {
        let is_holder = |state: &RouteState| matches!(state, RouteState::Reserved(other, id, _) if reservations.contains(id) && other == model);
        let holders = self.states.iter().filter(|(_, state)| is_holder(state));
        let mut ids: Vec<_> = holders.map(|(id, _)| *id).collect();
        ids.sort_unstable();
        ids
    }

    /// Ends the session turn of a route that is released.
    pub(super) fn end_turn(&mut self, id: RouteId, model: &VersionedModel, now: Duration) {
        if let Some(turn) = self.turns.remove(&id)
            && let Some(sessions) = self.sessions.get_mut(model)
        {
            sessions.end_turn(turn, now);
        }
    }

    /// Forgets the sessions of the model versions that match `is_gone`, and rejects those that wait.
    pub(super) fn drop_sessions(&mut self, is_gone: impl Fn(&VersionedModel) -> bool) {
        let dropped: Vec<_> = self
            .sessions
            .extract_if(|model, _| is_gone(model))
            .collect();
        for (model, mut sessions) in dropped {
            for route in sessions.remove_waiting(|_| true) {
                self.reject(route.id, RouteRejection::ModelNotServed(model.clone()));
            }

            // The IDs in these turns would mean nothing to a later scheduler.
            let is_dropped = |state: &RouteState| matches!(state, RouteState::Reserved(other, ..) if *other == model);
            self.turns
                .retain(|id, _| !self.states.get(id).is_some_and(is_dropped));
        }
    }

    pub(super) fn reject(&mut self, id: RouteId, rejection: RouteRejection) {
        self.states.remove(&id);
        self.effects.push_back(Effect::Rejected(id, rejection));
    }
}
