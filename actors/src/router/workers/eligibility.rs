//! Determines which workers can accept a request, from health, capacity, outlier detection and
//! recent rejections.
//!
//! Capacity is checked only if admission thresholds are set.

use std::time::Duration;

use starling_ids::WorkerId;

use super::cost_coefficients::fast_max;
use super::offloaded_hits::OffloadedHits;
use super::saturation_thresholds::QueueReason;
use super::table::{WorkerHealth, WorkerSlot, WorkerTable};
use crate::router::request::SchedulingRequest;

/// How long a worker that rejected a request counts as saturated, unless it reports its load first.
const REJECTION_BACKOFF: Duration = Duration::from_millis(250);

/// What each worker has cached of a request, by slot.
#[derive(Debug, Clone, Copy)]
pub(crate) struct CachedPrefixes<'a> {
    /// In blocks.
    pub(crate) device: &'a [u32],
    pub(crate) offloaded: &'a [OffloadedHits],
}

/// Rejection backoffs, indexed by worker slot (row in the worker table).
#[derive(Debug, Default)]
pub(crate) struct Eligibility {
    backoff_until: Vec<Duration>,
    latest_backoff_end: Duration,
}

impl Eligibility {
    pub(crate) fn resize(&mut self, num_slots: usize) {
        self.backoff_until.resize(num_slots, Duration::ZERO);
    }

    pub(crate) fn reset_slot(&mut self, slot: WorkerSlot) {
        self.backoff_until[slot] = Duration::ZERO;
    }

    /// Starts a backoff for the workers that did not accept the request, because they were full or
    /// unreachable. An error of an engine starts none, because the request may be at fault.
    pub(crate) fn record_exclusions(
        &mut self,
        request: &SchedulingRequest<'_>,
        workers: &mut WorkerTable,
        now: Duration,
    ) {
        if let Some((thresholds, _)) = workers.thresholds() {
            workers.set_thresholds(thresholds, request.block_size);
        }
        if request.exclusions_recorded {
            return;
        }

        let has_rejected = |worker: &&WorkerId| {
            let is_blamed = request.blamed.iter().any(|other| other.worker == **worker);
            let is_invalid = is_blamed && !request.failed.contains(worker);
            !is_invalid && request.migration_source != Some(*worker)
        };
        for worker in request.exclude.iter().filter(has_rejected) {
            if let Some(slot) = workers.slot(worker) {
                self.backoff_until[slot] = now + REJECTION_BACKOFF;
                self.latest_backoff_end = now + REJECTION_BACKOFF;
            }
        }
    }

    pub(crate) fn on_load_report(&mut self, slot: WorkerSlot) {
        self.backoff_until[slot] = Duration::ZERO;
    }

    /// Retains the workers on which the request fits, or none if all have reached the admission
    /// thresholds.
    ///
    /// With `allow_kv_overcommit`, a worker that lacks only KV blocks is also retained if it has a
    /// longer prefix, on any tier, than every worker that fits. Otherwise a full cache would reject requests
    /// with cache hits, and their recomputation would fill the other caches.
    pub(crate) fn retain_with_capacity(
        &self,
        request: &SchedulingRequest<'_>,
        workers: &WorkerTable,
        cached: CachedPrefixes<'_>,
        allow_kv_overcommit: bool,
        now: Duration,
        eligible: &mut Vec<WorkerSlot>,
    ) {
        if workers.thresholds().is_none() {
            return;
        }
        if !self.any_has_capacity(workers, eligible, now) {
            return eligible.clear();
        }

        let sequences = request.num_choices.max(1);
        let tokens = f64::from(request.prompt_tokens);
        let block_size = f64::from(request.block_size.max(1));
        let columns = &workers.columns;
        let any_backoff = now < self.latest_backoff_end;
        if !any_backoff && columns.all_fit(sequences, tokens.max(1.0), block_size) {
            return;
        }

        eligible.retain(|&slot| {
            columns.free_seqs[slot] >= sequences && !(any_backoff && self.is_backing_off(slot, now))
        });

        let hit_blocks = |slot: WorkerSlot| cached.device.get(slot).copied().unwrap_or(0);
        let cached_blocks = |slot: WorkerSlot| {
            let offloaded = cached.offloaded.get(slot).copied().unwrap_or_default();
            offloaded.with_device_hits(hit_blocks(slot)).depths()[2]
        };
        let fits = |slot: WorkerSlot| {
            // The last token is always computed to produce logits.
            let uncached = fast_max(tokens - f64::from(hit_blocks(slot)) * block_size, 1.0);
            // A request that has queued too long may go to any unsaturated worker and wait for KV
            // blocks there, so that large prompts do not starve.
            uncached <= columns.available_blocks[slot] * block_size
                || request.overdue && columns.has_capacity[slot]
        };

        let fitting = eligible.iter().copied().filter(|slot| fits(*slot));
        let Some(max_fitting_hit) = fitting.map(cached_blocks).max() else {
            return eligible.clear();
        };
        eligible.retain(|&slot| {
            fits(slot) || allow_kv_overcommit && cached_blocks(slot) > max_fitting_hit
        });
    }

    /// Computes the KV blocks available to the request per slot: infinite if unlimited, and
    /// negative if the worker is unavailable or all are saturated.
    pub(crate) fn available_blocks(
        &self,
        request: &SchedulingRequest<'_>,
        workers: &WorkerTable,
        eligible: &[WorkerSlot],
        now: Duration,
    ) -> Vec<f64> {
        let mut available_blocks = vec![-1.0; workers.num_slots()];
        let is_unlimited = workers.thresholds().is_none();
        if !is_unlimited && !self.any_has_capacity(workers, eligible, now) {
            return available_blocks;
        }

        let columns = &workers.columns;
        let sequences = request.num_choices.max(1);
        for &slot in eligible {
            let has_free_seqs = columns.free_seqs[slot] >= sequences;
            if is_unlimited || (has_free_seqs && !self.is_backing_off(slot, now)) {
                let may_wait_on_worker = request.overdue && columns.has_capacity[slot];
                available_blocks[slot] = if may_wait_on_worker {
                    f64::INFINITY
                } else {
                    columns.available_blocks[slot]
                };
            }
        }

        available_blocks
    }

    pub(crate) fn has_capacity(&self, workers: &WorkerTable, now: Duration) -> bool {
        let is_available =
            |slot| is_serving(workers, slot) && self.slot_has_capacity(workers, slot, now);
        workers.thresholds().is_none()
            || workers.columns.num_with_capacity > 0 && (0..workers.num_slots()).any(is_available)
    }

    /// Returns the most common saturation reason, or `None` if any worker has capacity.
    pub(crate) fn queue_reason(&self, workers: &WorkerTable) -> Option<QueueReason> {
        let (thresholds, block_size) = workers.thresholds()?;
        let mut counts = [(0usize, None); 3];
        for slot in (0..workers.num_slots()).filter(|slot| is_serving(workers, *slot)) {
            let reason = thresholds.saturation_reason(workers, slot, block_size)?;
            let index = match reason {
                QueueReason::BatchFull => 0,
                QueueReason::PrefillBacklog => 1,
                _ => 2,
            };
            counts[index] = (counts[index].0 + 1, Some(reason));
        }
        let (_, reason) = counts.into_iter().max_by_key(|(count, _)| *count)?;
        reason
    }

    fn is_backing_off(&self, slot: WorkerSlot, now: Duration) -> bool {
        now < self.latest_backoff_end && now < self.backoff_until[slot]
    }

    fn slot_has_capacity(&self, workers: &WorkerTable, slot: WorkerSlot, now: Duration) -> bool {
        workers.columns.has_capacity[slot] && !self.is_backing_off(slot, now)
    }

    fn any_has_capacity(&self, workers: &WorkerTable, slots: &[WorkerSlot], now: Duration) -> bool {
        let has_capacity = |slot: &WorkerSlot| self.slot_has_capacity(workers, *slot, now);
        workers.columns.num_with_capacity > 0 && slots.iter().any(has_capacity)
    }
}

/// Fills `eligible` with the healthy workers that are not ejected and have not failed the request,
/// regardless of capacity. With `last_resort`, includes all serving workers.
pub(crate) fn collect_candidates(
    request: &SchedulingRequest<'_>,
    workers: &WorkerTable,
    last_resort: bool,
    eligible: &mut Vec<WorkerSlot>,
) {
    eligible.clear();
    eligible.extend(0..workers.num_slots());
    if last_resort {
        return eligible.retain(|slot| is_serving(workers, *slot));
    }

    if !workers.all_healthy() {
        eligible.retain(|slot| workers.is_healthy(*slot));
    }
    let blamed = request.blamed.iter().map(|blamed| &blamed.worker);
    for failed in blamed.chain(request.failed).map(|id| workers.slot(id)) {
        eligible.retain(|slot| Some(*slot) != failed);
    }
}

fn is_serving(workers: &WorkerTable, slot: WorkerSlot) -> bool {
    matches!(
        workers.health[slot],
        WorkerHealth::Healthy | WorkerHealth::Suspect
    )
}
