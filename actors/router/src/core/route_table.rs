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

#[derive(Debug)]
pub(super) enum RouteState {
    Queued(VersionedModel, EntryId),
    Reserved(VersionedModel, ReservationId, Attempt),
}

#[derive(Debug, Default)]
pub(super) struct RouteTable {
    pub(super) states: HashMap<RouteId, RouteState>,
    pub(super) effects: VecDeque<Effect>,
    pub(super) poison: PoisonTracker,
}

impl RouteTable {
    pub(super) fn assign(
        &mut self,
        route: PendingRoute,
        router: &ModelRouter,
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

        let request = route.input.request;
        let record = if request.constraints.explain {
            router.decision_record(decision.reservation).map(Box::new)
        } else {
            None
        };
        let state = RouteState::Reserved(request.model, decision.reservation, attempt);
        self.states.insert(route.id, state);
        let assignment = Assignment {
            decision,
            record,
            queue_time,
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

    pub(super) fn reject(&mut self, id: RouteId, rejection: RouteRejection) {
        self.states.remove(&id);
        self.effects.push_back(Effect::Rejected(id, rejection));
    }
}
