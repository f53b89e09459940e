//! Tracks whether each route (one request's routing attempt) is queued or has a worker reserved,
//! and emits an effect when it is assigned or rejected.

use std::collections::{HashMap, VecDeque};
use std::time::Duration;

use starling_protocol::model::VersionedModel;

use super::decision::RoutingDecision;
use super::effect::{Assignment, Effect, RouteRejection};
use super::model_router::ModelRouter;
use super::route_request::{PendingRoute, RouteId};
use crate::queue::EntryId;
use crate::request::ReservationId;

#[derive(Debug, PartialEq, Eq)]
pub(super) enum RouteState {
    Queued(VersionedModel, EntryId),
    Reserved(VersionedModel, ReservationId),
}

#[derive(Debug, Default)]
pub(super) struct RouteTable {
    pub(super) states: HashMap<RouteId, RouteState>,
    pub(super) effects: VecDeque<Effect>,
}

impl RouteTable {
    pub(super) fn assign(
        &mut self,
        route: PendingRoute,
        router: &ModelRouter,
        decision: RoutingDecision,
        queue_time: Option<Duration>,
    ) {
        let request = route.input.request;
        let record = if request.constraints.explain {
            router.decision_record(decision.reservation).map(Box::new)
        } else {
            None
        };
        let state = RouteState::Reserved(request.model, decision.reservation);
        self.states.insert(route.id, state);
        let assignment = Assignment {
            decision,
            record,
            queue_time,
        };
        self.effects.push_back(Effect::Routed(route.id, assignment));
    }

    pub(super) fn reject(&mut self, id: RouteId, rejection: RouteRejection) {
        self.states.remove(&id);
        self.effects.push_back(Effect::Rejected(id, rejection));
    }
}
