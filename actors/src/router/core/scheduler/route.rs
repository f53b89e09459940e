//! Requests submitted to the routing state machine.

use std::hash::BuildHasher;
use std::sync::Arc;
use std::time::Duration;

use foldhash::quality::FixedState;
use starling_ids::WorkerId;
use starling_protocol::adapters::is_on_demand;
use starling_protocol::routing::{RouteRequest, is_batch_priority};

use super::waits::Waits;
use crate::router::poison::{RequestKey, TenantKey};
use crate::router::request::{RouteId, SchedulingRequest};
use crate::router::scheduling::ledger::Claim;
use crate::router::scheduling::mechanisms::{Interventions, Mechanism};
use crate::router::scheduling::sessions::Turn;
use crate::router::workers::table::WorkerSlot;

/// How long a request waits for a worker with enough free KV blocks for its whole prompt.
const KV_WAIT_TIMEOUT: Duration = Duration::from_secs(2);

/// A route request with the caller's tenant, priority and deadline.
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
}

impl RouteInput {
    pub(crate) fn is_batch_line(&self) -> bool {
        is_batch_priority(self.priority)
    }

    /// Returns the request's name in the ledger. A tenant's batches have an account of their own, so
    /// that they use up none of its share. No tenant's name has a space.
    pub(super) fn account(&self) -> Arc<str> {
        match self.is_batch_line() {
            true => format!("{} batches", self.tenant).into(),
            false => self.tenant.clone(),
        }
    }

    pub(crate) fn key(&self) -> RequestKey {
        RequestKey {
            tenant: TenantKey {
                name: self.tenant.clone(),
                model: self.request.model.name.clone(),
            },
            fingerprint: self.request.fingerprint,
            shape: self.request.shape,
        }
    }
}

/// A request that has no worker yet.
#[derive(Debug)]
pub(super) struct PendingRoute {
    pub(super) id: RouteId,
    pub(super) input: RouteInput,
    pub(super) block_size: u32,
    pub(super) arrived_at: Duration,
    /// What the request will hold once it has produced its expected output.
    pub(super) claim: Claim,
    /// The output tokens of all choices, as predicted from the tenant's earlier requests.
    pub(super) expected_output_tokens: f64,
    /// `None` if the prompt is too short to be tracked as a session.
    pub(super) turn: Option<Turn>,
    /// The deadline of the request's wait for KV memory.
    pub(super) hold_until: Duration,
    /// The workers with room for the session, in ascending order, if it needs a new place. Otherwise
    /// the worker with its cache, if the block hashes cannot show that. For a line of a batch, the only
    /// workers that it may use.
    pub(super) preferred_workers: Vec<WorkerSlot>,
    /// See [`SchedulingRequest::avoided`].
    pub(super) avoided_workers: Vec<WorkerSlot>,
    /// The only workers that the tenant may use, as of the last pass through the gates.
    pub(super) confinement: Option<Vec<WorkerId>>,
    pub(super) waits: Waits,
    /// The mechanisms that have wanted to act on the request.
    pub(super) proposals: Vec<Mechanism>,
    /// When the prefill time may next be estimated again.
    pub(super) next_rescore: Duration,
    /// Whether the request has come close enough to its turn to be considered for a prefetch.
    pub(super) is_prefetch_decided: bool,
    /// Whether `Effect::Queued` was emitted, which must precede `Effect::Held`.
    pub(super) is_reported_queued: bool,
}

impl PendingRoute {
    /// Returns whether an earlier attempt was rejected by its worker, or lost it.
    pub(super) fn is_retry(&self) -> bool {
        self.input.request.is_resumed || !self.input.request.exclude.is_empty()
    }

    /// Returns whether this is the request's first attempt.
    pub(super) fn is_new(&self) -> bool {
        let request = &self.input.request;
        !self.is_retry() && !request.is_preempted && request.migrate_from.is_none()
    }

    pub(super) fn is_queued(&self) -> bool {
        self.waits.current().is_some()
    }

    /// Like [`Interventions::propose`], but counts each mechanism once per request.
    pub(super) fn propose(
        &mut self,
        mechanism: Mechanism,
        interventions: &mut Interventions,
    ) -> bool {
        if !self.proposals.contains(&mechanism) {
            self.proposals.push(mechanism);
            interventions.propose(mechanism);
        }
        interventions.acts(mechanism)
    }

    /// Returns a hash of everything that decides which workers may take the request from the queue.
    pub(super) fn group(&self) -> u64 {
        let request = &self.input.request;
        let constraints = &request.constraints;
        let blamed: Vec<_> = request.blamed.iter().map(|other| &other.worker).collect();
        // The same workers can load every on-demand adapter.
        let adapter = match constraints.adapter.as_deref() {
            Some(name) if is_on_demand(name) => (Some(""), None),
            name => (name, constraints.adapter_digest.as_deref()),
        };
        FixedState::default().hash_one((
            (
                &constraints.worker,
                &constraints.selector,
                &constraints.tolerations,
            ),
            (&constraints.revision, constraints.lacks_revision),
            (adapter, constraints.token_media),
            (&request.failed, blamed, &request.migrate_from),
        ))
    }

    pub(super) fn scheduling_request(&self, now: Duration) -> SchedulingRequest<'_> {
        let request = &self.input.request;
        SchedulingRequest {
            id: request.request,
            prompt_tokens: request.prompt_tokens,
            block_size: self.block_size,
            hashes: &request.hashes,
            num_choices: request.choices,
            max_output_tokens: request.max_output_tokens,
            session: request.session.as_deref(),
            is_next_turn: self.turn.as_ref().is_some_and(Turn::replaces_previous),
            is_batch_line: self.input.is_batch_line(),
            exclude: match (self.is_queued(), &self.confinement) {
                (false, _) => request.exclude.as_slice(),
                // A worker that was full may have capacity by the time that the request leaves the queue.
                (true, None) => request.failed.as_slice(),
                // The worker that failed may be the only one that the request may use.
                (true, Some(_)) => &[],
            },
            failed: &request.failed,
            migration_source: request.migrate_from.as_ref(),
            exclusions_recorded: self.is_queued(),
            constraints: Some(&request.constraints),
            overdue: now >= self.arrived_at + KV_WAIT_TIMEOUT,
            tenant: Some(&self.input.tenant),
            avoided: &self.avoided_workers,
            is_resumed: request.is_resumed || request.is_preempted,
            blamed: &request.blamed,
            confinement: self.confinement.as_deref(),
            ..SchedulingRequest::default()
        }
    }
}
