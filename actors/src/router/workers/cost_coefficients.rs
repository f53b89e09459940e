//! Precomputed per-worker cost coefficients in struct-of-arrays layout, for vectorized scoring.
//!
//! A worker's entries are recomputed when its state changes, about ten times per second, whereas
//! every decision reads all workers.

use std::time::Duration;

use starling_ids::WorkerId;
use starling_kv::index::CacheOwner;
use starling_protocol::load::StepRates;

use super::table::{WorkerLimits, WorkerSlot, WorkerTable};

/// Maps each `CacheOwner` (the prefix index's handle for one worker's cache) to the worker's slot
/// (its row in the worker table). Indexed by `CacheOwner::slot`, a small dense integer. Caching
/// pays off because one lookup can return thousands of owners and workers rarely change.
#[derive(Debug, Default)]
pub(crate) struct OwnerSlotCache {
    owners: Vec<Option<CacheOwner>>,
    /// Parallel to `owners`; `u32` keeps the scan compact.
    slots: Vec<u32>,
}

/// Marks an owner that serves another model.
const NO_SLOT: u32 = u32::MAX;

impl OwnerSlotCache {
    /// Must be called when a worker is added or removed.
    pub(crate) fn clear(&mut self) {
        self.owners.clear();
        self.slots.clear();
    }

    /// Returns the owner's slot, or `None` if the worker serves another model.
    #[inline]
    pub(crate) fn slot(
        &mut self,
        owner: CacheOwner,
        resolve_owner: impl Fn(CacheOwner) -> Option<WorkerId>,
        workers: &WorkerTable,
    ) -> Option<WorkerSlot> {
        let index = owner.slot();
        if self.owners.get(index) != Some(&Some(owner)) {
            let slot = resolve_owner(owner).and_then(|worker| workers.slot(&worker));
            if self.owners.len() <= index {
                self.owners.resize(index + 1, None);
                self.slots.resize(index + 1, NO_SLOT);
            }
            self.owners[index] = Some(owner);
            self.slots[index] = slot
                .and_then(|slot| u32::try_from(slot).ok())
                .unwrap_or(NO_SLOT);
        }
        self.slots
            .get(index)
            .filter(|slot| **slot != NO_SLOT)
            .map(|slot| *slot as WorkerSlot)
    }
}

/// [`f64::max`] without NaN handling, which compiles to one SIMD instruction.
#[inline(always)]
pub(crate) fn fast_max(a: f64, b: f64) -> f64 {
    if a > b { a } else { b }
}

/// [`f64::min`] without NaN handling.
#[inline(always)]
pub(crate) fn fast_min(a: f64, b: f64) -> f64 {
    if a < b { a } else { b }
}

/// Differences in decode time between batches up to this size are not worth a cache miss.
const SMALL_BATCH_SEQS: f64 = 16.0;

/// The work on a worker, reported or reserved.
#[derive(Debug, Clone, Copy)]
pub(crate) struct WorkerLoad {
    pub(crate) in_flight: u32,
    /// The part of `in_flight` that belongs to batch jobs.
    pub(crate) line_sequences: u32,
    pub(crate) queued_tokens: u64,
    pub(crate) used_blocks: u64,
    /// The mean expected output of the worker's requests.
    pub(crate) output_tokens: f64,
    /// How long the batch has been full without a request ending.
    pub(crate) since_turnover: Duration,
    /// If a burst filled the idle worker and none of its requests has ended, the time since it began.
    pub(crate) burst_age: Option<Duration>,
    pub(crate) lateness_ms: f64,
}

/// Cost and capacity columns, indexed by worker slot.
#[derive(Debug, Default)]
pub(crate) struct CostColumns {
    /// Time to clear the prefill backlog, plus the worker's lateness.
    queue_ms: Vec<f64>,
    prefill_ms_per_token: Vec<f64>,
    /// Step time at the current batch size.
    step_ms: Vec<f64>,
    /// The token budget per step; at least 1.
    step_tokens: Vec<f64>,
    /// Wait for a batch slot.
    slot_wait_ms: Vec<f64>,
    /// Total delay to running decodes, per prefill token.
    batch_delay_ms_per_token: Vec<f64>,
    /// The step time added by the sequences beyond [`SMALL_BATCH_SEQS`].
    batch_decode_ms: Vec<f64>,
    /// Negative if overcommitted; `f64::MAX` if the pool size is unknown.
    free_blocks: Vec<f64>,
    /// Wait per missing KV block.
    block_wait_ms: Vec<f64>,
    /// Blocks reservable under the admission thresholds; unlimited if the worker is idle or no
    /// limit applies.
    pub(crate) available_blocks: Vec<f64>,
    /// Whether the worker is below the soft thresholds.
    pub(crate) has_capacity: Vec<bool>,
    pub(crate) num_with_capacity: usize,
    /// Sequences until the hard limit; `u32::MAX` if the worker is idle or its limit is unknown.
    pub(crate) free_seqs: Vec<u32>,
    /// Running, waiting and reserved sequences.
    pub(crate) in_flight: Vec<u32>,
    pub(crate) in_flight_total: u64,
    /// Worker ID hashes for rendezvous hashing.
    pub(crate) keys: Vec<u64>,
}

/// One worker's row of [`CostColumns`].
#[derive(Debug, Clone, Copy)]
pub(crate) struct WorkerCosts {
    pub(crate) queue_ms: f64,
    pub(crate) prefill_ms_per_token: f64,
    pub(crate) step_ms: f64,
    pub(crate) step_tokens: f64,
    pub(crate) slot_wait_ms: f64,
    pub(crate) batch_delay_ms_per_token: f64,
    pub(crate) batch_decode_ms: f64,
    pub(crate) free_blocks: f64,
    pub(crate) block_wait_ms: f64,
}

impl CostColumns {
    pub(crate) fn worker(&self, slot: WorkerSlot) -> WorkerCosts {
        WorkerCosts {
            queue_ms: self.queue_ms[slot],
            prefill_ms_per_token: self.prefill_ms_per_token[slot],
            step_ms: self.step_ms[slot],
            step_tokens: self.step_tokens[slot],
            slot_wait_ms: self.slot_wait_ms[slot],
            batch_delay_ms_per_token: self.batch_delay_ms_per_token[slot],
            batch_decode_ms: self.batch_decode_ms[slot],
            free_blocks: self.free_blocks[slot],
            block_wait_ms: self.block_wait_ms[slot],
        }
    }

    /// Adds `cost_fn(worker, hits[slot])` to each `costs[slot]`. The slices must not be longer than
    /// the columns.
    #[inline(always)]
    #[allow(
        clippy::needless_range_loop,
        reason = "clearer than zipping ten slices"
    )]
    pub(crate) fn accumulate(
        &self,
        costs: &mut [f64],
        hits: &[u32],
        cost_fn: impl Fn(WorkerCosts, u32) -> f64,
    ) {
        // Slicing to one length removes bounds checks and lets the loop vectorize.
        let num_slots = costs.len().min(hits.len());
        let costs = &mut costs[..num_slots];
        let hits = &hits[..num_slots];
        let queue_ms = &self.queue_ms[..num_slots];
        let prefill_ms_per_token = &self.prefill_ms_per_token[..num_slots];
        let step_ms = &self.step_ms[..num_slots];
        let step_tokens = &self.step_tokens[..num_slots];
        let slot_wait_ms = &self.slot_wait_ms[..num_slots];
        let batch_delay_ms_per_token = &self.batch_delay_ms_per_token[..num_slots];
        let batch_decode_ms = &self.batch_decode_ms[..num_slots];
        let free_blocks = &self.free_blocks[..num_slots];
        let block_wait_ms = &self.block_wait_ms[..num_slots];

        for index in 0..num_slots {
            let worker = WorkerCosts {
                queue_ms: queue_ms[index],
                prefill_ms_per_token: prefill_ms_per_token[index],
                step_ms: step_ms[index],
                step_tokens: step_tokens[index],
                slot_wait_ms: slot_wait_ms[index],
                batch_delay_ms_per_token: batch_delay_ms_per_token[index],
                batch_decode_ms: batch_decode_ms[index],
                free_blocks: free_blocks[index],
                block_wait_ms: block_wait_ms[index],
            };
            costs[index] += cost_fn(worker, hits[index]);
        }
    }

    /// Returns the shortest prefill time for a prompt of `tokens` among workers with enough
    /// available blocks, or infinity if there is none.
    pub(crate) fn min_prefill_ms(
        &self,
        available_blocks: &[f64],
        hits: &[u32],
        tokens: f64,
        block_size: f64,
    ) -> f64 {
        let cost_fn = |available_blocks: f64, hits: u32, prefill_ms_per_token: f64| {
            // The last token is always computed to produce logits.
            let uncached = fast_max(tokens - f64::from(hits) * block_size, 1.0);
            if uncached <= available_blocks * block_size {
                uncached * prefill_ms_per_token
            } else {
                f64::INFINITY
            }
        };

        let rates = &self.prefill_ms_per_token;
        let num_slots = available_blocks.len().min(hits.len()).min(rates.len());
        let (blocks, blocks_rest) = available_blocks[..num_slots].as_chunks::<8>();
        let (hits, hits_rest) = hits[..num_slots].as_chunks::<8>();
        let (rates, rates_rest) = rates[..num_slots].as_chunks::<8>();

        // Eight independent minima let the CPU overlap comparisons instead of waiting for the
        // previous result.
        let mut minima = [f64::INFINITY; 8];
        for ((blocks, hits), rates) in blocks.iter().zip(hits).zip(rates) {
            for index in 0..8 {
                let cost = cost_fn(blocks[index], hits[index], rates[index]);
                minima[index] = fast_min(cost, minima[index]);
            }
        }

        let rest = blocks_rest.iter().zip(hits_rest).zip(rates_rest);
        rest.map(|((blocks, hits), rate)| cost_fn(*blocks, *hits, *rate))
            .chain(minima)
            .fold(f64::INFINITY, fast_min)
    }

    pub(crate) fn set_capacity(
        &mut self,
        slot: WorkerSlot,
        available_blocks: u64,
        has_capacity: bool,
    ) {
        let is_unlimited = self.free_seqs[slot] == u32::MAX;
        // Real counts convert exactly. `u64::MAX` rounds, but still exceeds any demand.
        self.available_blocks[slot] = if is_unlimited {
            f64::INFINITY
        } else {
            available_blocks as f64
        };
        self.num_with_capacity = self.num_with_capacity + usize::from(has_capacity)
            - usize::from(self.has_capacity[slot]);
        self.has_capacity[slot] = has_capacity;
    }

    /// Returns whether the request fits on every worker even without cache hits.
    pub(crate) fn all_fit(&self, sequences: u32, tokens: f64, block_size: f64) -> bool {
        let lacks_seqs = |free: &&u32| **free < sequences;
        let lacks_blocks = |available: &&f64| **available * block_size < tokens;
        // Use `count` rather than `any`: it vectorizes, and an early exit would rarely be taken.
        self.free_seqs.iter().filter(lacks_seqs).count() == 0
            && self.available_blocks.iter().filter(lacks_blocks).count() == 0
    }

    pub(crate) fn push_slot(&mut self) {
        for column in [
            &mut self.queue_ms,
            &mut self.prefill_ms_per_token,
            &mut self.step_ms,
            &mut self.slot_wait_ms,
            &mut self.batch_delay_ms_per_token,
            &mut self.batch_decode_ms,
            &mut self.free_blocks,
            &mut self.block_wait_ms,
        ] {
            column.push(0.0);
        }
        self.step_tokens.push(1.0);
        self.available_blocks.push(f64::INFINITY);
        self.has_capacity.push(true);
        self.num_with_capacity += 1;
        self.free_seqs.push(u32::MAX);
        self.in_flight.push(0);
        self.keys.push(0);
    }

    /// Recomputes a worker's coefficients from its load.
    pub(crate) fn refresh(
        &mut self,
        slot: WorkerSlot,
        rates: StepRates,
        limits: WorkerLimits,
        load: WorkerLoad,
    ) {
        let in_flight = load.in_flight;
        self.in_flight_total =
            self.in_flight_total - u64::from(self.in_flight[slot]) + u64::from(in_flight);
        self.in_flight[slot] = in_flight;

        let max_in_flight = limits.max_num_seqs.saturating_add(limits.max_waiting);
        let is_unlimited = limits.max_num_seqs == 0 || in_flight == 0;
        self.free_seqs[slot] = if is_unlimited {
            u32::MAX
        } else {
            max_in_flight.saturating_sub(in_flight)
        };

        // Counts stay far below 2^52, where these conversions would start to round.
        let in_flight = f64::from(in_flight);
        let queued_tokens = load.queued_tokens as f64;
        let used_blocks = load.used_blocks as f64;
        let max_num_seqs = f64::from(limits.max_num_seqs);
        let decoding = in_flight.min(max_num_seqs.max(1.0));
        let step_ms = rates.step_ms + decoding * rates.decode_ms_per_sequence;
        let step_tokens = f64::from(limits.max_num_batched_tokens.max(1));
        let excess_seqs = in_flight + 1.0 - max_num_seqs;
        let total_blocks = f64::from(limits.kv_blocks);
        let generation_ms = load.output_tokens * step_ms;
        let has_kv_usage = total_blocks > 0.0 && used_blocks > 0.0;

        self.queue_ms[slot] = queued_tokens * rates.prefill_ms_per_token
            + (queued_tokens / step_tokens).ceil() * step_ms
            + load.lateness_ms;
        self.prefill_ms_per_token[slot] = rates.prefill_ms_per_token;
        self.step_ms[slot] = step_ms;
        self.step_tokens[slot] = step_tokens;
        self.slot_wait_ms[slot] = if max_num_seqs > 0.0 && excess_seqs > 0.0 {
            // Requests that started together end together, so the mean gap can be far too short.
            let mean_gap_ms = generation_ms / max_num_seqs;
            let gap_ms = load.since_turnover.as_secs_f64() * 1e3;
            // After a burst, the first slot frees up only when a whole generation has passed.
            let burst_ms = load.burst_age.map_or(0.0, |age| {
                (generation_ms - mean_gap_ms - age.as_secs_f64() * 1e3).max(0.0)
            });
            burst_ms + excess_seqs * gap_ms.max(mean_gap_ms)
        } else {
            0.0
        };
        // Batch jobs fill any worker with spare capacity. Counting their sequences would steer
        // sessions away from that worker, and overflow the KV caches of the others.
        let interactive = decoding.min(in_flight - f64::from(load.line_sequences));
        self.batch_delay_ms_per_token[slot] = interactive * rates.prefill_ms_per_token;
        self.batch_decode_ms[slot] =
            (interactive - SMALL_BATCH_SEQS).max(0.0) * rates.decode_ms_per_sequence;
        self.free_blocks[slot] = if total_blocks > 0.0 {
            total_blocks - used_blocks
        } else {
            f64::MAX
        };
        // Assume that all used blocks are freed evenly over the duration of one generation.
        self.block_wait_ms[slot] = if has_kv_usage {
            generation_ms / used_blocks
        } else {
            0.0
        };
    }
}
