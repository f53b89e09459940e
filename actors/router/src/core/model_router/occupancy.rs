//! The view of the reservations that preemption needs: who holds what, and who may be stopped.

use std::collections::BTreeMap;
use std::time::Duration;

use starling_protocol::decision::AttemptStatus;

use super::ModelRouter;
use crate::preemption::{Claim, Occupant, Resources, WorkerOccupancy};
use crate::request::{ReservationId, SchedulingRequest};
use crate::workers::table::WorkerSlot;

/// A request that has been preempted before runs at least this long, so that it makes progress.
const MIN_RESUMED_RUN_TIME: Duration = Duration::from_secs(1);
/// A request that has not yielded within this time is taken to stay.
const PREEMPTION_TIMEOUT: Duration = Duration::from_secs(2);

/// A reservation's part in preemption.
#[derive(Debug)]
pub(super) struct PreemptionState {
    claim: Claim,
    prompt_tokens: u32,
    block_size: u32,
    pub(super) arrived_at: Duration,
    is_preemptible: bool,
    is_resumed: bool,
    preempted_at: Option<Duration>,
}

impl ModelRouter {
    /// Returns what a request will hold once it has produced its expected output.
    pub(crate) fn claim(&self, request: &SchedulingRequest<'_>) -> Option<Claim> {
        let owner = request.owner?;
        let output_tokens = self.expected_output_tokens(request.max_output_tokens) as u64;
        let tokens = u64::from(request.prompt_tokens) + output_tokens;
        Some(Claim {
            tenant: owner.tenant.clone(),
            weight: owner.weight,
            priority: owner.priority,
            resources: Resources {
                sequences: request.num_choices.max(1).into(),
                blocks: tokens.div_ceil(request.block_size.max(1).into()),
            },
        })
    }

    pub(super) fn preemption_state(
        &self,
        request: &SchedulingRequest<'_>,
        now: Duration,
    ) -> Option<PreemptionState> {
        Some(PreemptionState {
            claim: self.claim(request)?,
            prompt_tokens: request.prompt_tokens,
            block_size: request.block_size.max(1),
            arrived_at: now,
            is_preemptible: request.owner?.is_preemptible && request.migration_source.is_none(),
            is_resumed: request.is_resumed,
            preempted_at: None,
        })
    }

    pub(super) fn preemption_state_mut(
        &mut self,
        id: ReservationId,
    ) -> Option<&mut PreemptionState> {
        self.reservations.get_mut(&id)?.preemption.as_mut()
    }

    /// Lists the requests on each worker that has any.
    pub(crate) fn occupancy(&self, now: Duration) -> BTreeMap<WorkerSlot, WorkerOccupancy> {
        let mut workers = BTreeMap::<_, WorkerOccupancy>::new();
        for (id, reservation) in &self.reservations {
            let (Some(preemption), Some(observation)) =
                (&reservation.preemption, &reservation.observation)
            else {
                continue;
            };

            let started_at = observation.first_token_at;
            let is_protected = preemption.is_resumed
                && started_at.is_some_and(|start| now < start + MIN_RESUMED_RUN_TIME);

            // Workers do not report each request's progress, but a long output must count.
            let run_time = now.saturating_sub(started_at.unwrap_or(now));
            let step_ms = self.workers.columns.worker(reservation.slot).step_ms;
            let steps = (run_time.as_secs_f64() * 1e3 / step_ms) as u32;
            let output_tokens = steps.min(observation.max_output_tokens);
            let tokens = preemption.prompt_tokens.saturating_add(output_tokens);
            let mut claim = preemption.claim.clone();
            let blocks = &mut claim.resources.blocks;
            *blocks = (*blocks).max(tokens.div_ceil(preemption.block_size).into());

            let occupant = Occupant {
                id: *id,
                claim,
                arrived_at: preemption.arrived_at,
                has_started: started_at.is_some(),
                is_preemptible: preemption.is_preemptible && !is_protected,
            };

            let worker = workers.entry(reservation.slot).or_default();
            match preemption.preempted_at {
                Some(at) if now < at + PREEMPTION_TIMEOUT => {
                    worker.leaving = worker.leaving.plus(occupant.held_on_worker());
                }
                _ => worker.occupants.push(occupant),
            }
        }

        for worker in workers.values_mut() {
            worker
                .occupants
                .sort_unstable_by_key(|occupant| occupant.id);
        }
        workers
    }

    /// Returns the workers that could run the request if they had capacity.
    pub(crate) fn workers_for_preemption(
        &mut self,
        request: &SchedulingRequest<'_>,
    ) -> Vec<WorkerSlot> {
        if self.exceeds_tenant_cap(request) {
            return Vec::new();
        }
        self.collect_eligible(request, 0);
        self.prefer_decoding_workers();
        self.eligible.clone()
    }

    /// Records that a request has been told to make room.
    pub(crate) fn record_preemption(&mut self, id: ReservationId, now: Duration) {
        if let Some(annotations) = self.decision_log.annotations_mut(id) {
            annotations.status = AttemptStatus::Preempted;
        }
        if let Some(preemption) = self.preemption_state_mut(id) {
            preemption.preempted_at = Some(now);
            preemption.is_preemptible = false;
        }
    }

    /// Lets a request run to its end.
    pub(crate) fn exempt_from_preemption(&mut self, id: ReservationId) {
        if let Some(preemption) = self.preemption_state_mut(id) {
            preemption.is_preemptible = false;
        }
    }
}
