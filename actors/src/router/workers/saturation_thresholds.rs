//! Admission thresholds that decide when a worker is saturated.
//!
//! Requests are routed immediately while any worker is below the soft thresholds. Otherwise they
//! wait in the router's queue, where they are ordered fairly and not yet bound to a worker. The
//! selected worker must also be within its hard limits, beyond which it would reject the request or
//! stall it for KV blocks; only a longer cached prefix justifies such a stall. Both checks use the
//! worker's last load report plus the routed requests that it does not include yet.

use super::table::{WorkerSlot, WorkerTable};

/// The steps from the end of a request in a server to the start of its successor from the router: the
/// step that is already scheduled, and one for each direction.
const REFILL_STEPS: f64 = 3.0;

/// Per-worker load limits above which requests queue at the router.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct AdmissionThresholds {
    /// Sequences allowed to wait on the worker beyond a full batch, as a percentage of
    /// `max_num_seqs`; at least one. They let the engine refill its batch without waiting for the
    /// router.
    pub lookahead_percent: u32,
    /// The maximum prefill backlog in engine steps; 0 is unlimited. A worker below it accepts a
    /// prompt of any length. A value of 1 idles the engine between steps, while large values assign
    /// requests so early that the caches may change before they run.
    pub prefill_steps: u32,
    /// Reservable KV blocks as a percentage of the pool; 0 is unlimited. Values above 100 keep the
    /// pool full by letting some requests wait on the worker.
    pub kv_percent: u32,
}

/// How much of a worker's `capacity` best-effort requests may fill: three quarters, rounded down.
pub const fn best_effort_limit(capacity: u32) -> u32 {
    capacity - capacity.div_ceil(4)
}

/// Why a request has to wait or a worker is saturated.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum QueueReason {
    /// Other requests are already queued.
    #[default]
    QueueNotEmpty,
    /// The batch is full and [`AdmissionThresholds::lookahead_percent`] more sequences are waiting.
    BatchFull,
    /// The prefill backlog has reached its limit.
    PrefillBacklog,
    /// All KV blocks are pinned or reserved.
    KvCacheFull,
    /// No worker with capacity is eligible for the request.
    NoEligibleWorker,
    /// The request's session has lost its cache, and no worker has room for it.
    WorkingSetFull,
    /// The request's tenant has reached its cap on sequence slots.
    TenantCap,
    /// The request or its tenant may crash engines, and no worker is free of other such suspects.
    Isolation,
    /// The tenant's untested requests run on half of the workers, and none is decoding yet.
    Untested,
    /// The request is a line of a batch, and no worker has capacity to spare.
    NoSpareCapacity,
}

impl QueueReason {
    /// Describes what the request waits for, as shown in decision records.
    pub const fn label(self) -> &'static str {
        match self {
            Self::QueueNotEmpty => "earlier requests",
            Self::BatchFull => "a batch slot",
            Self::PrefillBacklog => "the prefill backlog",
            Self::KvCacheFull => "KV blocks",
            Self::NoEligibleWorker => "an eligible worker",
            Self::WorkingSetFull => "KV memory for its session",
            Self::TenantCap => "its tenant's other requests",
            Self::Isolation => "a worker of its own",
            Self::Untested => "its tenant's first requests of this kind",
            Self::NoSpareCapacity => "spare capacity",
        }
    }
}

impl Default for AdmissionThresholds {
    /// Three prefill steps cover the current step, the next, and one that may be smaller than
    /// estimated.
    fn default() -> Self {
        Self {
            lookahead_percent: 25,
            prefill_steps: 3,
            kv_percent: 110,
        }
    }
}

impl AdmissionThresholds {
    /// Lets requests through until a worker's own queue is full.
    pub(crate) const HARD_LIMITS: Self = Self {
        lookahead_percent: u32::MAX,
        prefill_steps: 0,
        kv_percent: 0,
    };

    /// Returns whether the worker is below all soft thresholds.
    pub fn has_capacity(&self, workers: &WorkerTable, slot: WorkerSlot, block_size: u32) -> bool {
        self.saturation_reason(workers, slot, block_size).is_none()
    }

    /// Returns the first soft threshold that the worker has reached, if any.
    pub fn saturation_reason(
        &self,
        workers: &WorkerTable,
        slot: WorkerSlot,
        block_size: u32,
    ) -> Option<QueueReason> {
        let limits = workers.limits[slot];
        if limits.max_num_seqs == 0 {
            return None;
        }

        let lookahead = (limits.max_num_seqs.saturating_mul(self.lookahead_percent) / 100)
            .max(refill_seqs(workers, slot))
            .max(1)
            .min(limits.max_waiting);
        let max_queued_tokens =
            u64::from(self.prefill_steps) * u64::from(limits.max_num_batched_tokens);
        let unqueued_tokens = workers.reports[slot].capacity.unqueued_tokens;
        let queued_tokens = workers.queued_tokens(slot).saturating_sub(unqueued_tokens);

        if workers.in_flight(slot) >= limits.max_num_seqs.saturating_add(lookahead) {
            Some(QueueReason::BatchFull)
        } else if max_queued_tokens > 0 && queued_tokens >= max_queued_tokens {
            Some(QueueReason::PrefillBacklog)
        } else if self.available_blocks(workers, slot, block_size) == 0 {
            Some(QueueReason::KvCacheFull)
        } else {
            None
        }
    }

    /// Returns the KV blocks that can still be reserved, excluding the 1% watermark that the worker
    /// keeps free.
    pub fn available_blocks(
        &self,
        workers: &WorkerTable,
        slot: WorkerSlot,
        block_size: u32,
    ) -> u64 {
        let pool = u64::from(workers.limits[slot].kv_blocks);
        if pool == 0 || self.kv_percent == 0 {
            return u64::MAX;
        }
        let queued_blocks = workers.reports[slot]
            .prefill_tokens
            .div_ceil(u64::from(block_size.max(1)));
        let max_blocks = (pool - pool / 100) * u64::from(self.kv_percent) / 100;

        // The device stays full only if the next requests load meanwhile. Their blocks wait in host memory.
        let tiers = workers.reports[slot].tiers.unwrap_or_default();
        let max_blocks = max_blocks + pool.min(tiers.exclusive_blocks.into()) / 2;
        max_blocks.saturating_sub(workers.used_blocks(slot) + queued_blocks)
    }
}

/// Returns the slots that a server frees within [`REFILL_STEPS`]. For embeddings, that is several batches.
fn refill_seqs(workers: &WorkerTable, slot: WorkerSlot) -> u32 {
    let batch_size = workers.reports[slot].capacity.max_num_seqs.unwrap_or(0);
    let steps_per_request = workers.mean_output_tokens(slot).max(1.0);
    (REFILL_STEPS * f64::from(batch_size) / steps_per_request) as u32
}

/// A scalar reference for the vectorized capacity checks.
#[cfg(test)]
pub(crate) mod reference {
    use super::{AdmissionThresholds, WorkerSlot, WorkerTable};

    /// The worker resources that a request needs.
    #[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
    pub(crate) struct ResourceDemand {
        /// Sequence slots, one per choice.
        pub(crate) sequences: u32,
        /// Uncached prompt blocks; 0 skips the KV check.
        pub(crate) blocks: u64,
    }

    impl AdmissionThresholds {
        /// Returns whether `demand` fits within the worker's hard limits.
        pub(crate) fn fits(
            &self,
            workers: &WorkerTable,
            slot: WorkerSlot,
            demand: ResourceDemand,
            block_size: u32,
        ) -> bool {
            let free_seqs = workers.free_seqs(slot);
            // Idle workers and workers with unknown limits accept any request.
            if free_seqs == u32::MAX {
                return true;
            }
            free_seqs >= demand.sequences
                && (demand.blocks == 0
                    || demand.blocks <= self.available_blocks(workers, slot, block_size))
        }
    }
}

#[cfg(test)]
mod tests;
