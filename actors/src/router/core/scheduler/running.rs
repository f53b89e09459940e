//! The routes that have a worker reserved.

use std::time::Duration;

use starling_protocol::request_kind::RequestKind;
use starling_protocol::routing::is_batch_priority;

use crate::router::poison::Attempt;
use crate::router::request::ReservationId;
use crate::router::scheduling::ledger::{Claim, Holdings, Resources};
use crate::router::scheduling::preemption::Occupant;
use crate::router::scheduling::sessions::Turn;

/// A request that has been preempted before runs at least this long, so that it makes progress.
const MIN_RESUMED_RUN_TIME: Duration = Duration::from_secs(1);
/// A request that has not yielded within this time is taken to stay.
const PREEMPTION_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug)]
pub(super) struct RunningRoute {
    pub(super) reservation: ReservationId,
    pub(super) attempt: Attempt,
    /// What the ledger has on record for the request.
    pub(super) claim: Claim,
    pub(super) turn: Option<Turn>,
    pub(super) arrived_at: Duration,
    /// When the prefill is predicted to end.
    pub(super) prefilled_at: Duration,
    pub(super) prompt_tokens: u32,
    pub(super) num_choices: u32,
    pub(super) max_output_tokens: u32,
    /// The output that the tenant was charged for; `None` if the request bypassed the queue.
    pub(super) charged_output_tokens: Option<f64>,
    pub(super) kind: RequestKind,
    pub(super) is_pass_through: bool,
    pub(super) is_preemptible: bool,
    pub(super) preempted_at: Option<Duration>,
}

impl RunningRoute {
    pub(super) fn is_batch_line(&self) -> bool {
        is_batch_priority(self.claim.priority)
    }

    /// Estimates what the request holds now. Workers do not report each request's progress, but a long
    /// output must count.
    pub(super) fn resources(&self, step_ms: f64, block_size: u32, now: Duration) -> Resources {
        let run_time = now.saturating_sub(self.attempt.first_token_at.unwrap_or(now));
        let steps = (run_time.as_secs_f64() * 1e3 / step_ms) as u32;
        let tokens = (self.prompt_tokens).saturating_add(steps.min(self.max_output_tokens));
        let claimed = self.claim.resources;
        Resources {
            blocks: claimed.blocks.max(tokens.div_ceil(block_size).into()),
            ..claimed
        }
    }

    pub(super) fn update_claim(&mut self, resources: Resources, holdings: &mut Holdings) {
        if resources != self.claim.resources {
            holdings.release(&self.claim);
            self.claim.resources = resources;
            holdings.acquire(&self.claim);
        }
    }

    /// Returns whether the request has been preempted, and is about to leave its worker.
    pub(super) fn is_yielding(&self, now: Duration) -> bool {
        (self.preempted_at).is_some_and(|at| now < at + PREEMPTION_TIMEOUT)
    }

    pub(super) fn to_occupant(&self, now: Duration) -> Occupant {
        let started_at = self.attempt.first_token_at;
        let is_protected = self.attempt.is_resumed
            && started_at.is_some_and(|start| now < start + MIN_RESUMED_RUN_TIME);
        Occupant {
            id: self.reservation,
            claim: self.claim.clone(),
            arrived_at: self.arrived_at,
            has_started: started_at.is_some(),
            is_preemptible: self.is_preemptible && !is_protected,
        }
    }
}
