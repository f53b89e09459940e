//! Requests submitted to the routing state machine.

use std::sync::Arc;
use std::time::Duration;

use starling_kv::index::Overlap;
use starling_protocol::constraints::Labels;
use starling_protocol::routing::RouteRequest;

use super::dispatch::Schedulable;
use crate::poison::RequestKey;
use crate::queue::QueueAttributes;
use crate::request::{Placement, RequestOwner, SchedulingRequest};
use crate::sessions::Turn;
use crate::tenant_concurrency::TenantCap;
use crate::workers::table::WorkerSlot;

/// Identifies one routing attempt from submission to release. The caller assigns it and keeps it
/// unique.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct RouteId(pub u64);

/// A route request with the caller's tenant, priority, deadline and location.
#[derive(Debug)]
pub struct RouteInput {
    /// The request as sent by the client.
    pub request: RouteRequest,
    /// The tenant used for fair queueing; empty if anonymous.
    pub tenant: Arc<str>,
    /// The priority class. Lower values are dispatched first.
    pub priority: i32,
    /// The deadline, on the same clock as the `now` arguments passed to the router.
    pub deadline: Duration,
    /// Labels of the client's node, for topology-aware policies.
    pub origin: Option<Labels>,
}

/// A request that has no worker yet.
#[derive(Debug)]
pub(super) struct PendingRoute {
    pub(super) id: RouteId,
    pub(super) input: RouteInput,
    pub(super) block_size: u32,
    /// `None` if the prompt is too short to be tracked as a session.
    pub(super) turn: Option<Turn>,
    /// How long after its arrival the request may wait for KV memory. Zero once it has waited.
    pub(super) max_session_wait: Duration,
    /// The workers with room for the session, once it has waited for KV memory.
    pub(super) preferred_workers: Vec<WorkerSlot>,
    /// Whether the client has been told that the request is queued.
    pub(super) has_queued: bool,
    /// Whether the request has come close enough to its turn to be considered for a prefetch.
    pub(super) is_prefetch_decided: bool,
}

impl PendingRoute {
    pub(super) fn key(&self) -> RequestKey {
        RequestKey {
            tenant: self.input.tenant.clone(),
            fingerprint: self.input.request.fingerprint,
        }
    }

    /// Returns whether an earlier attempt was rejected by its worker, or lost it.
    pub(super) fn is_retry(&self) -> bool {
        self.input.request.is_resumed || !self.input.request.exclude.is_empty()
    }

    /// Returns whether this is the request's first attempt.
    pub(super) fn is_new(&self) -> bool {
        let request = &self.input.request;
        !self.is_retry() && !request.is_preempted && request.migrate_from.is_none()
    }

    /// Returns how long the request has waited for its session's KV memory.
    pub(super) fn session_wait(&self) -> Duration {
        self.turn
            .as_ref()
            .map_or(Duration::ZERO, |turn| turn.waited)
    }

    /// Returns the request's queueing attributes, without cost estimates.
    pub(super) fn base_attributes(&self) -> QueueAttributes {
        QueueAttributes {
            tenant: self.input.tenant.clone(),
            weight: self.input.request.weight.clamp(1, 1_000),
            priority: self.input.priority,
            deadline: self.input.deadline,
            is_failover: self.input.request.is_resumed,
            is_preempted: self.input.request.is_preempted,
            learned_timeouts: self.input.request.timeouts.learned,
            ..QueueAttributes::default()
        }
    }
}

impl Schedulable for PendingRoute {
    fn scheduling_request(&self) -> SchedulingRequest<'_> {
        let request = &self.input.request;
        let tenant = &self.input.tenant;
        let slots_percent = request.constraints.tenant_slots_percent;
        SchedulingRequest {
            id: request.request,
            prompt_tokens: request.prompt_tokens,
            block_size: self.block_size,
            hashes: &request.hashes,
            num_choices: request.choices,
            max_output_tokens: request.max_output_tokens,
            expected_output_tokens: 0.0,
            peer_pulls: &[],
            branch_points: &[],
            session: request.session.as_deref(),
            exclude: &request.exclude,
            failed: &request.failed,
            migration_source: request.migrate_from.as_ref(),
            exclusions_recorded: false,
            constraints: Some(&request.constraints),
            origin: self.input.origin.as_ref(),
            overdue: false,
            tenant_cap: slots_percent.map(|percent| TenantCap { tenant, percent }),
            owner: Some(RequestOwner {
                tenant,
                weight: request.weight,
                priority: self.input.priority,
                is_preemptible: request.is_preemptible,
            }),
            is_resumed: request.is_resumed || request.is_preempted,
            blamed: &request.blamed,
            placement: Placement::Preferring(&self.preferred_workers),
        }
    }

    fn must_wait_for_memory(&self, overlaps: &[Overlap], queue_time: Duration) -> bool {
        let hit_blocks = overlaps.iter().map(|overlap| overlap.total).max();
        let is_evicted = |turn: &Turn| turn.is_evicted_agent(hit_blocks.unwrap_or(0));
        queue_time < self.max_session_wait && self.turn.as_ref().is_some_and(is_evicted)
    }
}
