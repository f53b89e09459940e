//! One pass over the queue, which dispatches whatever can run.
//!
//! A worker is selected at dispatch rather than on arrival, with current cache contents and load.

use std::collections::HashSet;
use std::time::Duration;

use super::allocator::{Allocator, Lookup};
use super::gates::{Blocked, Standing};
use super::route::PendingRoute;
use crate::router::core::context::Context;
use crate::router::core::decision::RoutingDecision;
use crate::router::core::effect::Effect;
use crate::router::integer_hash::mix;
use crate::router::request::{RouteId, SchedulingRequest};
use crate::router::scheduling::preemption::PreemptionPass;
use crate::router::scheduling::queue::{Cursor, FairQueue, Flow, LOOKAHEAD, Lane, QueueOrder};
use crate::router::workers::saturation_thresholds::QueueReason;

/// The interval at which to call `RouterCore::tick_queues` while requests are queued. It is about one
/// engine step, so no request is rescored more often.
pub const QUEUE_TICK_INTERVAL: Duration = Duration::from_millis(10);

/// One in this many dispatches goes to the oldest request, whatever its priority, if that has waited
/// for [`AGING_THRESHOLD`].
pub(super) const AGING_INTERVAL: u64 = 8;
const AGING_THRESHOLD: Duration = Duration::from_secs(5);

/// Before a dispatch, this many requests are rescored at the head of the flow, and as many elsewhere.
pub(super) const RESCORE_WINDOW: usize = 12;

/// Returns the lane of a request that was in `current`, and now waits for `reason`.
pub(super) fn lane_for(route: &PendingRoute, reason: QueueReason, current: Lane) -> Lane {
    match reason {
        QueueReason::WorkingSetFull => Lane::Session,
        QueueReason::Isolation | QueueReason::Untested => Lane::Isolation,
        _ if route.input.is_batch_line() => Lane::Batch,
        _ if current == Lane::Session => Lane::Session,
        _ => Lane::Capacity,
    }
}

/// Returns the standing of an agent that is not among the held ones.
pub(super) fn standing_of_newcomer(queue: &FairQueue<PendingRoute>, tenant: &str) -> Standing {
    if !queue.may_hold(tenant) {
        Standing::Due
    } else if queue.lane(Lane::Session).len() == 0 {
        Standing::First
    } else {
        Standing::Behind
    }
}

pub(super) struct DispatchPass<'a, 'cx> {
    queue: &'a mut FairQueue<PendingRoute>,
    allocator: &'a mut Allocator,
    /// Set if the pass makes room instead of using free capacity.
    preemption: Option<&'a mut PreemptionPass>,
    cx: &'a mut Context<'cx>,
    cursor: Cursor,
    /// The groups whose workers are all saturated. They stay so for the rest of the pass.
    saturated_groups: HashSet<u64>,
    /// The groups in which an agent stays held. Later agents must not take the room that it needs.
    held_groups: HashSet<u64>,
    /// Requests that did not fit although a smaller one would have.
    num_misfits: usize,
    /// The flows whose other requests would be held like one that has been tried.
    blocked_flows: HashSet<Flow>,
}

impl<'a, 'cx> DispatchPass<'a, 'cx> {
    pub(super) fn new(
        queue: &'a mut FairQueue<PendingRoute>,
        allocator: &'a mut Allocator,
        preemption: Option<&'a mut PreemptionPass>,
        cx: &'a mut Context<'cx>,
    ) -> Self {
        Self {
            cursor: Cursor::new(queue, &allocator.ledger),
            saturated_groups: HashSet::new(),
            held_groups: HashSet::new(),
            num_misfits: 0,
            blocked_flows: HashSet::new(),
            queue,
            allocator,
            preemption,
            cx,
        }
    }

    /// Runs the pass. `num_dispatched` counts the dispatches of all passes.
    pub(super) fn run(mut self, num_dispatched: &mut u64) {
        let mut needs_rescore = self.preemption.is_none();
        while (self.preemption.is_some() || self.allocator.router.has_capacity(self.cx.now))
            && let Some(flow) = self.cursor.current_flow(self.queue, &self.allocator.ledger)
        {
            if self.is_blocked(&flow) {
                self.cursor.skip_current_flow();
                continue;
            }
            if flow.lane == Lane::Capacity && needs_rescore {
                self.rescore(&flow, *num_dispatched);
                needs_rescore = false;
            }
            let Some(in_turn) = self.next_in(&flow) else {
                self.cursor.skip_current_flow();
                continue;
            };

            let id = self.next_by_age(*num_dispatched).unwrap_or(in_turn);
            match self.allocate(id) {
                Ok(decision) => {
                    self.dispatch(id, decision, &flow);
                    *num_dispatched += 1;
                    needs_rescore = self.preemption.is_none();
                }
                Err(Blocked::Hold(reason)) => self.hold(id, reason),
                Err(Blocked::Refuse(rejection)) => {
                    if let Some(entry) = self.queue.remove(id) {
                        self.allocator
                            .reject(entry.payload, rejection, self.cx.shared);
                    }
                }
            }
        }
    }

    /// Returns the flow's first request whose client is likely to stay. If there is none, the last one
    /// has the best chance.
    fn next_in(&mut self, flow: &Flow) -> Option<RouteId> {
        let mut others = self
            .queue
            .flow(flow)
            .filter(|id| !self.cursor.has_skipped(*id));
        let head = others.next()?;
        if flow.lane != Lane::Capacity {
            return Some(head);
        }

        let mut objections = self
            .queue
            .get(head)?
            .budget
            .objections(self.cx.now)
            .peekable();
        if objections.peek().is_none() {
            return Some(head);
        }

        let promising = (others.clone().take(LOOKAHEAD)).find(|id| self.is_promising(*id));
        let alternative = promising.or_else(|| others.next_back());
        drop(others);
        let Some(alternative) = alternative else {
            return Some(head);
        };

        let route = self.queue.payload_mut(head)?;
        let mut next = head;
        for mechanism in objections {
            if route.propose(mechanism, &mut self.allocator.router.interventions) {
                next = alternative;
            }
        }
        Some(next)
    }

    fn is_blocked(&self, flow: &Flow) -> bool {
        self.blocked_flows.contains(flow) || self.saturated_groups.contains(&flow.group)
    }

    /// Returns whether no acting mechanism expects the request's client to leave.
    fn is_promising(&self, id: RouteId) -> bool {
        let acts = |mechanism| self.allocator.router.interventions.acts(mechanism);
        let entry = self.queue.get(id);
        entry.is_some_and(|entry| !entry.budget.objections(self.cx.now).any(acts))
    }

    /// Returns the oldest request if the next dispatch is reserved for aging.
    fn next_by_age(&self, num_dispatched: u64) -> Option<RouteId> {
        if self.preemption.is_some() || !(num_dispatched + 1).is_multiple_of(AGING_INTERVAL) {
            return None;
        }

        let waiting =
            [Lane::Capacity, Lane::Session].map(|lane| self.queue.lane(lane).take(LOOKAHEAD));
        let overdue = waiting.into_iter().flatten().filter_map(|id| {
            let entry = self.queue.get(id)?;
            let is_overdue = self.cx.now >= entry.ready_at().saturating_add(AGING_THRESHOLD);
            let is_untried = !self.is_blocked(&entry.flow) && !self.cursor.has_skipped(id);
            (is_overdue && is_untried && self.is_promising(id)).then_some((entry.ready_at(), id))
        });
        overdue.min().map(|(_, id)| id)
    }

    fn allocate(&mut self, id: RouteId) -> Result<RoutingDecision, Blocked> {
        let standing = match self.queue.get(id).map(|entry| &entry.flow) {
            Some(flow) if flow.lane != Lane::Session => {
                standing_of_newcomer(self.queue, &flow.tenant)
            }
            Some(flow) if !self.held_groups.contains(&flow.group) => Standing::First,
            _ => Standing::Behind,
        };
        let route =
            (self.queue.payload_mut(id)).ok_or(Blocked::Hold(QueueReason::QueueNotEmpty))?;

        let lookup = Lookup::default();
        let allocator = &mut *self.allocator;
        let isolated = allocator.pass_gates(route, standing, &lookup, self.cx)?;
        let decision = isolated.or_else(|| match &mut self.preemption {
            Some(pass) => allocator.reserve_by_preemption(route, pass, &lookup, self.cx),
            None => allocator.reserve(route, &lookup, self.cx),
        });
        decision.ok_or_else(|| Blocked::Hold(allocator.router.queue_reason()))
    }

    /// Starts a request in the turn of `current`, which is its own flow unless aging chose it.
    fn dispatch(&mut self, id: RouteId, decision: RoutingDecision, current: &Flow) {
        let Some(entry) = self.queue.remove(id) else {
            return;
        };

        let mut route = entry.payload;
        if entry.flow == *current && !entry.is_resumed {
            self.allocator.ledger.advance_to(&route.claim);
        }
        // Aging would be pointless if the requests that it passed over could preempt this one.
        route.input.request.is_preemptible &= entry.flow.priority <= current.priority;
        self.allocator.start(route, decision, self.cx);
    }

    /// Leaves a request in the queue, and passes over those that are blocked for the same reason.
    fn hold(&mut self, id: RouteId, reason: QueueReason) {
        let now = self.cx.now;
        let Some(entry) = self.queue.get(id) else {
            return self.cursor.skip_current_flow();
        };
        let flow = entry.flow.clone();
        let lane = lane_for(&entry.payload, reason, flow.lane);
        if lane == Lane::Session && lane != flow.lane && entry.payload.is_reported_queued {
            self.cx.shared.effects.push_back(Effect::Held(id));
        }

        let blocks_flow = match reason {
            // The request leaves this flow.
            _ if lane != flow.lane => false,
            QueueReason::Isolation | QueueReason::Untested => false,
            QueueReason::TenantCap => true,
            _ if lane == Lane::Session => {
                self.held_groups.insert(flow.group);
                true
            }
            _ if self.preemption.is_some() => true,
            _ if lane == Lane::Batch => !self.allocator.needs_most_of_a_worker(&entry.payload),
            // Other tenants of the group may use more workers.
            _ if entry.payload.confinement.is_some() => true,
            _ => {
                // A smaller request may still fit.
                let smallest = SchedulingRequest {
                    overdue: true,
                    num_choices: 1,
                    prompt_tokens: 1,
                    ..entry.payload.scheduling_request(now)
                };
                let is_full = !self.allocator.router.has_capacity_for(&smallest, now);
                if is_full {
                    self.saturated_groups.insert(flow.group);
                }
                self.num_misfits += 1;
                is_full || self.num_misfits >= LOOKAHEAD
            }
        };

        self.cursor.skip(id, &flow);
        if blocks_flow {
            self.blocked_flows.insert(flow);
        }
        // A line's reason would otherwise change with every pass that preempts.
        let reason = match lane {
            Lane::Batch => QueueReason::NoSpareCapacity,
            _ => reason,
        };
        if entry.payload.waits.current() != Some(reason) {
            self.queue.update(id, |entry| {
                entry.flow.lane = lane;
                entry.payload.waits.begin(reason, now);
            });
        }
    }

    /// Moves some of a flow's requests to the positions that their current cache hits earn them.
    fn rescore(&mut self, flow: &Flow, seed: u64) {
        let entries = self.queue.flow(flow);
        if self.queue.config().order != QueueOrder::Cached || entries.len() < 2 {
            return;
        }
        let offset = mix(seed, 0) as usize % entries.len();
        let elsewhere = entries.clone().skip(offset).take(RESCORE_WINDOW);
        let ids: Vec<_> = entries.take(RESCORE_WINDOW).chain(elsewhere).collect();

        let Context { caches, now, .. } = *self.cx;
        let router = &mut self.allocator.router;
        // Overdue requests may use more workers than the others.
        let mut available = [None, None];
        for id in ids {
            let Some(route) = self
                .queue
                .payload_mut(id)
                .filter(|route| route.next_rescore <= now)
            else {
                continue;
            };
            route.next_rescore = now + QUEUE_TICK_INTERVAL;

            let request = route.scheduling_request(now);
            let available = available[usize::from(request.overdue)]
                .get_or_insert_with(|| router.available_blocks(&request, now));
            let overlaps = caches.overlaps(request.hashes, request.prompt_tokens);
            let resolve_owner = |owner| caches.resolve_owner(owner);
            if let Some(prefill) =
                router.min_prefill_time(available, &request, &overlaps, resolve_owner)
            {
                self.queue.update(id, |entry| entry.work.prefill = prefill);
            }
        }
    }
}
