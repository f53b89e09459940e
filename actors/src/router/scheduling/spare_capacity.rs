//! Decides how much of a worker the lines of batches may use.
//!
//! 1. A line leaves an eighth of the worker's slots free, and joins no backlog, so that an
//!    interactive request starts at once. [`Sessions`](super::sessions::Sessions) does the same for memory.
//! 2. While the model has interactive traffic, lines keep the inter-token latency (ITL) within its
//!    target. Decoding stops during a prefill, so with a step time `s` and a share `p` of the time
//!    spent on prefills, the ITL is `s / (1 - p)`. Lines are therefore paced to keep `p` below
//!    `1 - s / target`, and every request's prefill counts toward that.
//! 3. Lines that are running yield when the interactive load grows.
//! 4. A line that mostly repeats the prompt of a worker's last line *follows* it there, despite the
//!    backlog and the pacing, because any other worker would compute that prefix again. The followers
//!    together prefill at most as many tokens as that line did, which bounds the burst.

use std::time::Duration;

use starling_ids::BlockHash;

use crate::router::request::SchedulingRequest;
use crate::router::workers::table::{WorkerSlot, WorkerTable};

/// Lines leave this fraction of a worker's slots and memory unused.
pub(crate) const HEADROOM_FRACTION: u32 = 8;
/// The share of the ITL target at which lines aim, because the ITL of single streams varies.
/// A higher share speeds up batch jobs, but the slowest streams then miss the target.
const TARGET_SHARE: f64 = 0.8;
/// How long after an interactive request the next one is expected.
const INTERACTIVE_MEMORY: Duration = Duration::from_secs(60);
/// The unused time that pacing carries forward, so that short lines do not each wait for a tick.
const PACING_CREDIT: Duration = Duration::from_millis(50);
/// The longest pause that past prefills impose. A long one has delayed only the streams of its time.
const MAX_PACING_DEBT: Duration = Duration::from_secs(30);
/// A worker's queue may have this many sequences, or a quarter of its batch. That bounds a burst on
/// an engine whose batch size is still unknown.
const MIN_UNSTARTED_SEQS: u32 = 32;

/// The last line that a worker took on its own account.
#[derive(Debug, Clone, Default)]
struct Leader {
    hashes: Vec<BlockHash>,
    /// What its followers may still prefill.
    spare_tokens: u64,
}

/// The state of rules 2 and 4, for one model version.
#[derive(Debug)]
pub(crate) struct SpareCapacity {
    itl_target_ms: f64,
    num_interactive: usize,
    /// Until when an interactive request is expected, once none is running.
    expected_until: Duration,
    /// When each worker may get its next line, by slot.
    paced_until: Vec<Duration>,
    /// By slot.
    leaders: Vec<Leader>,
}

impl SpareCapacity {
    pub(crate) fn new(itl_target_ms: u32) -> Self {
        Self {
            itl_target_ms: itl_target_ms.into(),
            num_interactive: 0,
            expected_until: Duration::ZERO,
            paced_until: Vec::new(),
            leaders: Vec::new(),
        }
    }

    pub(crate) fn start_interactive(&mut self) {
        self.num_interactive += 1;
    }

    pub(crate) fn end_interactive(&mut self, now: Duration) {
        self.num_interactive -= 1;
        self.expected_until = now + INTERACTIVE_MEMORY;
    }

    pub(crate) fn has_interactive_traffic(&self, now: Duration) -> bool {
        self.num_interactive > 0 || now < self.expected_until
    }

    /// Returns the tokens that `line` adds to the last line of the worker in `slot`, if it may follow.
    pub(crate) fn follower_tokens(
        &self,
        slot: WorkerSlot,
        line: &SchedulingRequest<'_>,
    ) -> Option<u64> {
        let leader = self.leaders.get(slot)?;
        let pairs = line.hashes.iter().zip(&leader.hashes);
        let shared = pairs.take_while(|(ours, theirs)| ours == theirs).count();

        // The last block may be partial, and then has no hash.
        let blocks = line.hashes.len() + 1;
        let added = (line.prompt_tokens as usize * (blocks - shared) / blocks) as u64;
        (2 * shared >= blocks && added <= leader.spare_tokens).then_some(added)
    }

    /// Records a line that was reserved on the worker in `slot`, and returns the tokens that it
    /// prefills. `uncached_tokens` includes those that a running line is computing.
    pub(crate) fn record_line(
        &mut self,
        slot: WorkerSlot,
        line: &SchedulingRequest<'_>,
        uncached_tokens: u64,
    ) -> u64 {
        if let Some(added) = self.follower_tokens(slot, line) {
            self.leaders[slot].spare_tokens -= added;
            return added.min(uncached_tokens);
        }

        self.leaders
            .resize(self.leaders.len().max(slot + 1), Leader::default());
        self.leaders[slot] = Leader {
            hashes: line.hashes.to_vec(),
            spare_tokens: uncached_tokens,
        };
        uncached_tokens
    }

    /// Charges the prefill of any request that has just been reserved on the worker in `slot`.
    pub(crate) fn record_prefill(
        &mut self,
        workers: &WorkerTable,
        slot: WorkerSlot,
        prefill: Duration,
        now: Duration,
    ) {
        if !self.has_interactive_traffic(now) {
            return;
        }

        let step_ms = workers.columns.worker(slot).step_ms;
        let prefill_share = 1.0 - step_ms / (TARGET_SHARE * self.itl_target_ms);
        let period = Duration::try_from_secs_f64(prefill.as_secs_f64() / prefill_share);

        self.paced_until.resize(workers.num_slots(), Duration::ZERO);
        let start = self.paced_until[slot].max(now.saturating_sub(PACING_CREDIT));
        // A step above the target leaves no share, and `admits` then refuses by the batch's size.
        let end = start.saturating_add(period.unwrap_or(prefill));
        self.paced_until[slot] = end.min(now + MAX_PACING_DEBT);
    }

    /// Returns whether the worker in `slot` has the slots and the time for `line`, which has `sequences`.
    pub(crate) fn admits(
        &self,
        workers: &WorkerTable,
        slot: WorkerSlot,
        line: &SchedulingRequest<'_>,
        sequences: u32,
        now: Duration,
    ) -> bool {
        if workers.in_flight(slot) == 0 {
            return true;
        }

        let limits = workers.limits[slot];
        let report = &workers.reports[slot];
        let in_flight = workers.in_flight(slot).saturating_add(sequences);
        let max_seqs = limits.max_num_seqs - limits.max_num_seqs.div_ceil(HEADROOM_FRACTION);
        let unstarted = report.waiting + workers.unreported_seqs[slot];
        if (limits.max_num_seqs > 0 && in_flight > max_seqs)
            || unstarted >= MIN_UNSTARTED_SEQS.max(report.running / 4)
        {
            return false;
        }

        let follows = self.follower_tokens(slot, line).is_some();
        let backlog = workers.queued_tokens(slot);
        let step_tokens = u64::from(limits.max_num_batched_tokens.max(1));
        if !self.has_interactive_traffic(now) {
            // The second step's tokens keep the engine busy until its next load report.
            return follows || backlog < 2 * step_tokens;
        }

        let is_due = self.paced_until.get(slot).is_none_or(|until| *until <= now);
        in_flight <= max_batch_size(workers, slot, TARGET_SHARE * self.itl_target_ms)
            && (follows || (is_due && backlog < step_tokens))
    }

    /// Returns how many sequences must leave the worker in `slot` for its steps to meet the target.
    pub(crate) fn excess_seqs(&self, workers: &WorkerTable, slot: WorkerSlot) -> u32 {
        let max_seqs = max_batch_size(workers, slot, self.itl_target_ms);
        workers.sequences[slot].saturating_sub(max_seqs)
    }
}

/// Returns the largest batch whose step takes at most `step_ms`.
fn max_batch_size(workers: &WorkerTable, slot: WorkerSlot, step_ms: f64) -> u32 {
    let rates = workers.rates[slot];
    // The conversion saturates, also if sequences cost nothing.
    ((step_ms - rates.step_ms) / rates.decode_ms_per_sequence) as u32
}
