//! Queue entries, and the flows into which they are sorted.

use std::sync::Arc;
use std::time::Duration;

use starling_ids::BlockHash;

use super::budget::WaitBudget;
use super::config::{QueueConfig, QueueOrder};

/// For [`QueueOrder::Cached`]: the multiple of its remaining prefill time by which a request moves back.
const PREFILL_PENALTY: u32 = 10;

/// What an entry waits for.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) enum Lane {
    /// Evidence on whether it, or another request, crashes engines.
    Isolation,
    /// Room for its session in a working set.
    Session,
    /// A worker with capacity.
    Capacity,
    /// Capacity that no interactive request needs.
    Batch,
}

/// Entries that wait for the same thing on behalf of one tenant. A blocked flow blocks no other.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(crate) struct Flow {
    pub(crate) priority: i32,
    pub(crate) tenant: Arc<str>,
    pub(crate) lane: Lane,
    /// Equal for requests that may use the same workers.
    pub(crate) group: u64,
}

/// An optimistic estimate of the worker time that a request takes.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Work {
    pub(crate) prefill: Duration,
    pub(crate) decode: Duration,
    /// The first block that no worker has. Requests with the same one may share their prefill.
    pub(crate) first_miss: Option<BlockHash>,
}

/// A waiting request.
#[derive(Debug)]
pub(crate) struct Entry<T> {
    pub(crate) flow: Flow,
    pub(crate) weight: u32,
    /// Whether the request has run before. It then leads its flow, and is exempt from the queue's bounds.
    pub(crate) is_resumed: bool,
    pub(crate) work: Work,
    pub(crate) budget: WaitBudget,
    pub(crate) enqueued_at: Duration,
    /// When a wait in [`Lane::Session`] ends.
    pub(crate) hold_until: Duration,
    pub(crate) payload: T,
}

impl<T> Entry<T> {
    /// Returns when the entry begins to compete for capacity.
    pub(crate) fn ready_at(&self) -> Duration {
        match self.flow.lane {
            Lane::Session => self.hold_until,
            Lane::Isolation | Lane::Capacity | Lane::Batch => self.enqueued_at,
        }
    }

    /// Lower keys go first within a flow.
    pub(super) fn sort_key(&self, config: &QueueConfig) -> Duration {
        match self.flow.lane {
            Lane::Session => self.hold_until,
            Lane::Isolation | Lane::Capacity => self.urgency(config),
            Lane::Batch if self.is_resumed => Duration::ZERO,
            Lane::Batch => self.enqueued_at,
        }
    }

    /// Lower values go first among a tenant's flows. A hold earns an agent no place ahead of others.
    pub(super) fn urgency(&self, config: &QueueConfig) -> Duration {
        let deadline = self.budget.deadline;
        match config.order {
            _ if self.is_resumed => Duration::ZERO,
            QueueOrder::Cached | QueueOrder::Deadline if self.flow.lane == Lane::Session => {
                deadline.saturating_add(self.hold_until.saturating_sub(self.enqueued_at))
            }
            QueueOrder::Deadline => deadline,
            QueueOrder::ShortestMiss => self.work.prefill,
            QueueOrder::Cached => {
                // Cap the penalty, so that moving the request back does not make it time out in the
                // queue. A client's own timeout has no part in this, or it would move it forward.
                let time_left = deadline.saturating_sub(self.enqueued_at);
                let max_penalty = time_left.min(Duration::from_millis(config.max_wait_ms)) / 4;
                let window = Duration::from_millis(config.reorder_window_ms);
                let penalty = self.work.prefill.saturating_mul(PREFILL_PENALTY);
                deadline.saturating_add(penalty.min(window).min(max_penalty))
            }
        }
    }

    /// Held agents have a bound of their own, so that they cannot have other requests refused.
    pub(super) fn counts_toward_capacity(&self) -> bool {
        !self.is_resumed && self.flow.lane != Lane::Session
    }
}
