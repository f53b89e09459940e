//! Requests submitted to the routing state machine.

use std::sync::Arc;
use std::time::Duration;

use starling_protocol::constraints::Labels;
use starling_protocol::routing::RouteRequest;

use super::dispatch::Waits;
use crate::queue::Claim;
use crate::request::Ask;
use crate::tenant_slots::TenantCap;

/// Identifies one routing attempt from submission to release. The driver assigns it and keeps it unique.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RouteId(pub u64);

/// A route request and its call context.
#[derive(Debug)]
pub struct RouteInput {
    /// The request as sent by the client.
    pub request: RouteRequest,
    /// The tenant used for fair queueing; empty if anonymous.
    pub tenant: Arc<str>,
    /// The priority class. Lower values are dispatched first.
    pub priority: i32,
    /// The deadline on the driver's clock.
    pub deadline: Duration,
    /// Labels of the client's node, for topology-aware policies.
    pub origin: Option<Labels>,
}

/// A request that has no worker yet.
#[derive(Debug)]
pub(super) struct PendingRoute {
    pub(super) id: RouteId,
    pub(super) input: RouteInput,
    pub(super) block_tokens: u32,
}

impl PendingRoute {
    /// Returns the request's queueing attributes, without cost estimates.
    pub(super) fn base_claim(&self) -> Claim {
        Claim {
            tenant: self.input.tenant.clone(),
            weight: self.input.request.weight.clamp(1, 1_000),
            priority: self.input.priority,
            deadline: self.input.deadline,
            begun: self.input.request.begun,
            ..Claim::default()
        }
    }
}

impl Waits for PendingRoute {
    fn ask(&self) -> Ask<'_> {
        let request = &self.input.request;
        Ask {
            request: request.request,
            prompt_tokens: request.prompt_tokens,
            block_tokens: self.block_tokens,
            hashes: &request.hashes,
            choices: request.choices,
            answer_tokens_max: request.answer_tokens_max,
            answer_expected: 0.0,
            session: request.session.as_deref(),
            exclude: &request.exclude,
            failed: &request.failed,
            leaves: request.leaves.as_ref(),
            told: false,
            wishes: Some(&request.wishes),
            origin: self.input.origin.as_ref(),
            overdue: false,
            tenant_cap: request.wishes.tenant_slots_percent.map(|percent| TenantCap { tenant: &self.input.tenant, percent }),
        }
    }
}
