//! The state of one model's workers, in struct-of-arrays layout.
//!
//! Policies scan contiguous columns, which scores thousands of workers in microseconds. Slots of
//! removed workers are reused.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use starling_ids::{Incarnation, WorkerId};
use starling_kv::index::TierSizes;
use starling_protocol::constraints::{Labels, TAINT_LABEL_PREFIX, WorkerAttributes};
use starling_protocol::disagg::{DirectPath, DirectRate, KvTransferRate, WorkerRole};
use starling_protocol::load::{ServerCapacity, StepRates, TierRates, WRITE_BACK_RESERVE};
use starling_protocol::status::WorkerStatus;
use twox_hash::XxHash3_64;

use super::adapters::{DEFAULT_LOAD_MS, WorkerAdapters};
use super::cost_coefficients::{CostColumns, WorkerLoad};
use super::decayed_load::{DecayedLoad, work_tokens};
use super::saturation_thresholds::AdmissionThresholds;
use super::speed::median_rates::median_rates;
use crate::router::integer_hash::mix;
use crate::router::stats::moving_average::MovingAverage;

/// A worker's index in the columns of a [`WorkerTable`].
pub type WorkerSlot = usize;

/// The assumed output length of requests that the router knows nothing about.
pub(crate) const DEFAULT_OUTPUT_TOKENS: f64 = 128.0;

/// The assumed size of an offload tier whose size is unknown, as a multiple of the device's. It errs on
/// the large side: a prefix that the router forgets is recomputed, whereas one that it remembers too
/// long only steers a request.
const ASSUMED_OFFLOAD_RATIO: u32 = 8;

/// Whether a worker may be chosen.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default)]
pub enum WorkerHealth {
    /// The slot is unused.
    #[default]
    Vacant,
    /// The worker accepts requests.
    Healthy,
    /// The worker is unresponsive, disconnected or on a node suspected to have failed. It is
    /// selected only as a last resort.
    Suspect,
}

/// The engine limits and role that a worker advertises.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct WorkerLimits {
    /// Maximum sequences per batch; 0 if unknown.
    pub max_num_seqs: u32,
    /// Maximum sequences in the engine's waiting queue.
    pub max_waiting: u32,
    /// The token budget per step.
    pub max_num_batched_tokens: u32,
    /// The KV pool size in blocks; 0 if unknown.
    pub kv_blocks: u32,
    /// Prefill, decode or aggregated.
    pub role: WorkerRole,
}

/// The parts of a worker's load report that routing uses.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct ReportedLoad {
    /// When the report arrived, on the router's clock.
    pub received_at: Duration,
    /// Sequences in the batch.
    pub running: u32,
    /// Sequences queued.
    pub waiting: u32,
    /// Prompt tokens not computed yet.
    pub prefill_tokens: u64,
    /// Output tokens since the engine started.
    pub tokens_generated: u64,
    /// KV blocks held by live sequences.
    pub blocks_pinned: u32,
    /// Requests admitted since the worker started. Workers number their admissions, so the report
    /// includes every request numbered up to this count.
    pub admitted: u64,
    /// Learned step rates; `None` during warmup.
    pub rates: Option<StepRates>,
    /// Block size and inbound bandwidth; `None` if the engine does not support KV transfers.
    pub transfer_rate: Option<KvTransferRate>,
    /// Read rates of the offload tiers, if reported.
    pub tiers: Option<TierRates>,
    /// The size of a hybrid model's largest checkpoint, in blocks; 0 for a dense model.
    pub checkpoint_blocks: u32,
    /// The current limits of an external server.
    pub capacity: ServerCapacity,
}

impl ReportedLoad {
    /// Returns whether the worker can reuse a prefix only if it ends at a checkpoint.
    pub fn needs_checkpoints(&self) -> bool {
        self.checkpoint_blocks > 0
    }
}

/// A direct path that leads to a worker.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct InboundPath {
    /// The prefill worker at which it starts.
    pub source: WorkerSlot,
    /// Its kind.
    pub path: DirectPath,
    /// Bandwidth from engine to engine.
    pub bytes_per_ms: f64,
}

/// Per-worker columns, each indexed by [`WorkerSlot`] and [`Self::num_slots`] long.
#[derive(Debug, Default)]
pub struct WorkerTable {
    /// Whether each worker may be selected.
    pub health: Vec<WorkerHealth>,
    /// Advertised engine limits, with the batch size of the latest load report if it has one.
    pub limits: Vec<WorkerLimits>,
    /// The latest load report; zeros until the first arrives.
    pub reports: Vec<ReportedLoad>,
    /// The direct paths in the latest load report.
    pub inbound_paths: Vec<Vec<InboundPath>>,
    /// The workers from which each cannot pull, as of its latest load report.
    pub(crate) unreachable_sources: Vec<Vec<WorkerSlot>>,
    /// Whether a load report has arrived.
    pub has_reported: Vec<bool>,
    /// The rates used for scoring. Missing rates and rates close to the median are replaced by the
    /// median.
    pub rates: Vec<StepRates>,
    /// Active reservations: requests that this router has sent to the worker and that have not
    /// ended.
    pub requests: Vec<u32>,
    /// Sequences of the active reservations.
    pub sequences: Vec<u32>,
    /// Sequences of the active reservations that belong to batch jobs.
    pub(crate) line_sequences: Vec<u32>,
    /// The expected output tokens of the active reservations.
    pub(crate) output_tokens: Vec<u64>,
    /// When a request last got a sequence slot, and how long ago that was at the last update.
    turnover: Vec<(Duration, Duration)>,
    /// When the worker last got a request while it had none; `None` once a request has ended.
    pub(crate) burst_started_at: Vec<Option<Duration>>,
    /// Whether the worker is ejected.
    pub(crate) is_ejected: Vec<bool>,
    /// Reserved sequences not yet included in a load report.
    pub unreported_seqs: Vec<u32>,
    /// Reserved prefill tokens not yet included in a load report.
    pub unreported_tokens: Vec<u64>,
    /// Reserved KV blocks not yet included in a load report.
    pub unreported_blocks: Vec<u64>,
    /// The number of the last decision that selected the worker; 0 if none has.
    pub last_selected: Vec<u64>,
    recent_load: DecayedLoad,
    /// How late the latest first token was, if far later than the load and rates explain.
    pub(crate) lateness_ms: Vec<f64>,
    pub(crate) adapters: Vec<WorkerAdapters>,
    pub(crate) adapter_load_times: MovingAverage,
    /// Derived from the other columns by [`Self::refresh`].
    pub(crate) columns: CostColumns,
    /// The admission thresholds and the model's block size.
    thresholds: Option<(AdmissionThresholds, u32)>,
    /// The smallest KV pool of any worker, in blocks.
    pub(crate) min_kv_blocks: Option<u32>,
    /// Prefill-only and decode-only workers.
    num_dedicated: usize,
    num_transfer_capable: usize,
    updates_since_smoothing: usize,
    median_rates: StepRates,
    /// The workers that had reported rates, and a prefill rate, when the median was computed.
    num_with_rates: usize,
    has_prefill_rate: bool,
    /// Each worker's index into `attribute_sets`; 0 is the empty set.
    attribute_set_ids: Vec<u32>,
    attribute_sets: Vec<Arc<WorkerAttributes>>,
    id_by_attribute_set: HashMap<Arc<WorkerAttributes>, u32>,
    has_taints: bool,
    identities: Vec<Option<(WorkerId, Incarnation)>>,
    slots: HashMap<WorkerId, WorkerSlot>,
    vacant: Vec<WorkerSlot>,
}

impl WorkerTable {
    /// Returns the length of every column, including vacant slots.
    pub fn num_slots(&self) -> usize {
        self.health.len()
    }

    /// Returns the number of workers.
    pub fn len(&self) -> usize {
        self.slots.len()
    }

    /// Returns whether there are no workers.
    pub fn is_empty(&self) -> bool {
        self.slots.is_empty()
    }

    /// Returns a worker's slot.
    pub fn slot(&self, worker: &WorkerId) -> Option<WorkerSlot> {
        self.slots.get(worker).copied()
    }

    /// Returns the worker in a slot and its incarnation (restart identifier), or `None` if the slot
    /// is vacant.
    pub fn identity(&self, slot: WorkerSlot) -> Option<&(WorkerId, Incarnation)> {
        self.identities.get(slot).and_then(Option::as_ref)
    }

    pub(crate) fn worker_id(&self, slot: WorkerSlot) -> Option<&WorkerId> {
        self.identity(slot).map(|(worker, _)| worker)
    }

    /// Iterates over workers and their slots in arbitrary order.
    pub fn iter_slots(&self) -> impl Iterator<Item = (&WorkerId, WorkerSlot)> {
        self.slots.iter().map(|(worker, slot)| (worker, *slot))
    }

    /// Iterates over the slots that hold a worker, in ascending order.
    pub(crate) fn occupied_slots(&self) -> impl Iterator<Item = WorkerSlot> {
        (0..self.num_slots()).filter(|slot| self.identity(*slot).is_some())
    }

    /// Returns the sequences in a worker's last load report plus those routed to it that the report
    /// does not include yet.
    pub fn in_flight(&self, slot: WorkerSlot) -> u32 {
        self.columns.in_flight[slot]
    }

    /// Returns how many more sequences a worker accepts; `u32::MAX` if it is idle or its limit is
    /// unknown.
    pub fn free_seqs(&self, slot: WorkerSlot) -> u32 {
        self.columns.free_seqs[slot]
    }

    /// Returns whether every slot holds a healthy worker that is not ejected.
    pub(crate) fn all_healthy(&self) -> bool {
        let is_unhealthy = |health: &&WorkerHealth| **health != WorkerHealth::Healthy;
        // Unlike `any`, `count` vectorizes.
        self.is_ejected.iter().filter(|ejected| **ejected).count() == 0
            && self.health.iter().filter(is_unhealthy).count() == 0
    }

    /// Returns the in-flight sequences of all workers.
    pub fn in_flight_total(&self) -> u64 {
        self.columns.in_flight_total
    }

    /// Returns a hash of the worker ID that is the same on every node.
    pub fn hash_key(&self, slot: WorkerSlot) -> u64 {
        self.columns.keys[slot]
    }

    /// Returns whether any worker is prefill-only or decode-only.
    pub fn has_dedicated_roles(&self) -> bool {
        self.num_dedicated > 0
    }

    /// Returns whether any worker can transfer KV blocks.
    pub(crate) fn supports_kv_transfer(&self) -> bool {
        self.num_transfer_capable > 0
    }

    pub(crate) fn is_healthy(&self, slot: WorkerSlot) -> bool {
        self.health[slot] == WorkerHealth::Healthy && !self.is_ejected[slot]
    }

    /// Returns whether all of a worker's sequence slots are taken.
    pub(crate) fn is_full(&self, slot: WorkerSlot) -> bool {
        (1..=self.in_flight(slot)).contains(&self.limits[slot].max_num_seqs)
    }

    /// Returns whether a worker is fit to send or receive KV blocks.
    pub(crate) fn can_transfer(&self, slot: WorkerSlot) -> bool {
        self.is_healthy(slot) && self.reports[slot].transfer_rate.is_some()
    }

    /// Recomputes a worker's derived columns. Must be called after its load, limits or rates
    /// change.
    pub(crate) fn refresh(&mut self, slot: WorkerSlot) {
        let report = &self.reports[slot];
        if let Some(max_num_seqs) = report.capacity.max_num_seqs {
            self.limits[slot].max_num_seqs = max_num_seqs;
        }

        // Take the larger of two estimates: the router's own reservations miss requests from before
        // it restarted, and a load report may be out of date.
        let in_flight = (report.running + report.waiting + self.unreported_seqs[slot])
            .max(self.sequences[slot]);
        let load = WorkerLoad {
            in_flight,
            line_sequences: self.line_sequences[slot],
            queued_tokens: self.queued_tokens(slot),
            used_blocks: self.used_blocks(slot),
            output_tokens: self.mean_output_tokens(slot),
            since_turnover: self.turnover[slot].1,
            burst_age: self.burst_age(slot),
            lateness_ms: self.lateness_ms[slot],
        };
        self.columns
            .refresh(slot, self.rates[slot], self.limits[slot], load);
        let Some((thresholds, block_size)) = self.thresholds else {
            return self.columns.set_capacity(slot, u64::MAX, true);
        };
        let available = thresholds.available_blocks(self, slot, block_size);
        let has_capacity = thresholds.has_capacity(self, slot, block_size);
        self.columns.set_capacity(slot, available, has_capacity);
    }

    /// Returns the mean expected output length of the worker's requests.
    pub(crate) fn mean_output_tokens(&self, slot: WorkerSlot) -> f64 {
        match self.requests[slot] {
            0 => DEFAULT_OUTPUT_TOKENS,
            requests => self.output_tokens[slot] as f64 / f64::from(requests),
        }
    }

    /// Returns the age of the burst that fills the worker, as of the last update of its turnover.
    fn burst_age(&self, slot: WorkerSlot) -> Option<Duration> {
        let started_at = self.burst_started_at[slot]?;
        let (last, elapsed) = self.turnover[slot];
        // Requests from other routers may be about to end.
        let fills_batch = self.sequences[slot] >= self.limits[slot].max_num_seqs;
        fills_batch.then(|| (last + elapsed).saturating_sub(started_at))
    }

    /// Records that a request got a sequence slot on the worker.
    pub(crate) fn record_turnover(&mut self, slot: WorkerSlot, now: Duration) {
        self.turnover[slot] = (now, Duration::ZERO);
    }

    /// Updates how long each full worker has had no slot for a new request.
    pub(crate) fn update_slot_waits(&mut self, now: Duration) {
        for slot in 0..self.num_slots() {
            // Turnover is visible only in this router's own requests.
            if self.requests[slot] == 0 || self.in_flight(slot) < self.limits[slot].max_num_seqs {
                self.record_turnover(slot, now);
            }
            let (last, elapsed) = &mut self.turnover[slot];
            *elapsed = now.saturating_sub(*last);
            self.refresh(slot);
        }
    }

    /// Returns how long the median worker would take for this worker's prefill backlog.
    pub(crate) fn typical_backlog_ms(&self, slot: WorkerSlot) -> f64 {
        self.queued_tokens(slot) as f64 * self.median_rates.prefill_ms_per_token
    }

    /// Returns how long the median worker takes to prefill `tokens`.
    pub(crate) fn typical_prefill_time(&self, tokens: u64) -> Duration {
        let secs = tokens as f64 * self.median_rates.prefill_ms_per_token / 1e3;
        Duration::try_from_secs_f64(secs).unwrap_or_default()
    }

    pub(crate) fn adapter_load_ms(&self) -> f64 {
        self.adapter_load_times.mean().unwrap_or(DEFAULT_LOAD_MS)
    }

    /// Returns the least worker time that `tokens` of output take: their part of a full batch's steps.
    pub(crate) fn min_decode_time(&self, tokens: f64) -> Duration {
        let decoding = (self.occupied_slots()).filter(|slot| self.limits[*slot].role.can_decode());
        let ms_per_token = decoding.map(|slot| {
            let batch_size = f64::from(self.limits[slot].max_num_seqs.max(1));
            self.rates[slot].step_ms / batch_size + self.rates[slot].decode_ms_per_sequence
        });
        let ms = tokens * ms_per_token.fold(f64::INFINITY, f64::min);
        Duration::try_from_secs_f64(ms / 1e3).unwrap_or_default()
    }

    /// Returns whether any worker has measured its prefill speed. Until then, times are guesses.
    pub(crate) fn has_prefill_rate(&self) -> bool {
        self.has_prefill_rate
    }

    /// Returns how many blocks a worker's sessions can occupy; `u64::MAX` if that is unknown.
    ///
    /// The disk tier is excluded if the worker reports an exclusive host tier. A disk stores far more
    /// sessions than it has the bandwidth to reload on every turn.
    pub(crate) fn cache_blocks(&self, slot: WorkerSlot) -> u64 {
        let device = self.limits[slot].kv_blocks;
        let offloaded = self.reports[slot].tiers.map(|tiers| tiers.max_blocks);
        if device == 0 || offloaded == Some(0) {
            return u64::MAX;
        }

        // The connector keeps part of the device saved, so that a request need not wait for a save.
        let tiers = self.reports[slot].tiers.unwrap_or_default();
        let blocks = match tiers.exclusive_blocks {
            0 => tiers.max_blocks,
            host => (device - device / WRITE_BACK_RESERVE).saturating_add(host),
        };
        device.max(blocks).into()
    }

    /// Returns the sizes by which to estimate a worker's cache contents without KV events.
    pub(crate) fn tier_sizes(&self, slot: WorkerSlot) -> TierSizes {
        let device = self.limits[slot].kv_blocks;
        let offloaded = self.reports[slot].tiers.map_or(0, |tiers| {
            let assumed = device.saturating_mul(ASSUMED_OFFLOAD_RATIO);
            u32::try_from(self.cache_blocks(slot)).map_or(assumed, |it| it.max(tiers.max_blocks))
        });
        TierSizes { device, offloaded }
    }

    /// Returns how long it takes to fill the cache of the worker in `slot`: by the median worker's
    /// prefill or, if that is faster, from a disk that extends the cache.
    pub(crate) fn cache_fill_time(&self, slot: WorkerSlot, block_size: u32) -> Duration {
        let blocks = self.cache_blocks(slot);
        let prefill = self.typical_prefill_time(blocks.checked_mul(block_size.into()).unwrap_or(0));

        let disk = (self.reports[slot].tiers).filter(|tiers| u64::from(tiers.max_blocks) > blocks);
        let read_secs = disk.map(|tiers| blocks as f64 * tiers.disk_ms / 1e3);
        let read = read_secs.and_then(|secs| Duration::try_from_secs_f64(secs).ok());
        read.map_or(prefill, |read| read.min(prefill))
    }

    /// Returns whether a worker takes over twice as long as the median for the work of its role.
    pub(crate) fn is_slow(&self, slot: WorkerSlot) -> bool {
        let time = |rates: StepRates| {
            if self.limits[slot].role.can_decode() {
                rates.step_ms + rates.decode_ms_per_sequence
            } else {
                rates.prefill_ms_per_token
            }
        };
        time(self.rates[slot]) > 2.0 * time(self.median_rates)
    }

    /// Returns the thresholds and block size, or `None` if admission control is off.
    pub(crate) fn thresholds(&self) -> Option<(AdmissionThresholds, u32)> {
        self.thresholds
    }

    pub(crate) fn set_thresholds(&mut self, thresholds: AdmissionThresholds, block_size: u32) {
        if self.thresholds != Some((thresholds, block_size)) {
            self.thresholds = Some((thresholds, block_size));
            (0..self.num_slots()).for_each(|slot| self.refresh(slot));
        }
    }

    /// Returns a worker's prefill backlog in tokens.
    pub fn queued_tokens(&self, slot: WorkerSlot) -> u64 {
        self.reports[slot].prefill_tokens + self.unreported_tokens[slot]
    }

    /// Returns a worker's pinned plus reserved KV blocks.
    pub fn used_blocks(&self, slot: WorkerSlot) -> u64 {
        u64::from(self.reports[slot].blocks_pinned) + self.unreported_blocks[slot]
    }

    /// Returns a sort key that orders workers by recently assigned work, then by last selection.
    pub fn recent_load_rank(&self, slot: WorkerSlot) -> (u64, u64) {
        (self.recent_load.rank(slot), self.last_selected[slot])
    }

    pub(crate) fn record_work(
        &mut self,
        slot: WorkerSlot,
        prefill_tokens: u64,
        output_tokens: f64,
        now: Duration,
    ) {
        let work = work_tokens(self.rates[slot], prefill_tokens, output_tokens);
        self.recent_load.add(slot, work, now);
    }

    /// Ends an ejection, and raises the worker's recent load so that it does not attract a burst.
    pub(crate) fn readmit(&mut self, slot: WorkerSlot) {
        if std::mem::take(&mut self.is_ejected[slot]) {
            self.recent_load.raise_to_max(slot);
        }
    }

    /// Returns the labels of a worker's node.
    pub fn labels(&self, slot: WorkerSlot) -> Option<&Labels> {
        Some(&self.attributes(slot)?.labels)
    }

    /// Returns what a worker has published.
    pub fn status(&self, slot: WorkerSlot) -> Option<&WorkerStatus> {
        Some(&self.attributes(slot)?.status)
    }

    /// Returns a worker's labels and status.
    pub fn attributes(&self, slot: WorkerSlot) -> Option<&WorkerAttributes> {
        self.attribute_sets
            .get(self.attribute_set_id(slot))
            .map(|set| &**set)
    }

    /// Returns the index of a worker's attributes in [`Self::attribute_sets`].
    pub fn attribute_set_id(&self, slot: WorkerSlot) -> usize {
        self.attribute_set_ids
            .get(slot)
            .map_or(usize::MAX, |set| *set as usize)
    }

    /// Iterates over the interned attribute sets in ID order. Some may be unused.
    pub fn attribute_sets(&self) -> impl Iterator<Item = &WorkerAttributes> {
        self.attribute_sets.iter().map(|set| &**set)
    }

    /// Returns whether any attribute set contains a taint.
    pub fn has_taints(&self) -> bool {
        self.has_taints
    }

    pub(crate) fn set_attributes(&mut self, slot: WorkerSlot, attributes: &Arc<WorkerAttributes>) {
        if self.attributes(slot) == Some(attributes) {
            return;
        }

        self.adapters[slot].set_status(&attributes.status);
        if self.attribute_sets.len() > 2 * self.num_slots() + 16 {
            self.compact_attributes();
        }
        self.attribute_set_ids[slot] = self.intern_attributes(attributes);
    }

    fn intern_attributes(&mut self, attributes: &Arc<WorkerAttributes>) -> u32 {
        if let Some(id) = self.id_by_attribute_set.get(attributes) {
            return *id;
        }
        let id = u32::try_from(self.attribute_sets.len()).unwrap_or(u32::MAX);
        let mut keys = attributes.labels.keys();
        self.has_taints |= keys.any(|key| key.starts_with(TAINT_LABEL_PREFIX));
        self.attribute_sets.push(attributes.clone());
        self.id_by_attribute_set.insert(attributes.clone(), id);
        id
    }

    /// Drops unused attribute sets.
    fn compact_attributes(&mut self) {
        let sets = std::mem::take(&mut self.attribute_sets);
        self.id_by_attribute_set.clear();
        self.has_taints = false;
        // The empty set keeps ID 0.
        self.intern_attributes(&Arc::default());
        for slot in 0..self.attribute_set_ids.len() {
            if let Some(set) = sets.get(self.attribute_set_id(slot)) {
                self.attribute_set_ids[slot] = self.intern_attributes(set);
            }
        }
    }

    /// Adds or updates a worker. A restarted worker (new `incarnation`) keeps its slot, but its
    /// state is reset.
    pub(crate) fn insert(
        &mut self,
        worker: &WorkerId,
        incarnation: Incarnation,
        limits: WorkerLimits,
    ) -> WorkerSlot {
        let slot = self
            .slot(worker)
            .or_else(|| self.vacant.pop())
            .unwrap_or_else(|| self.push_slot());

        let is_registered = self.identities[slot]
            .as_ref()
            .is_some_and(|(id, current)| id == worker && *current == incarnation);
        if !is_registered {
            self.reset_slot(slot);
            self.rates[slot] = self.median_rates;
            self.columns.keys[slot] = worker_key(worker);
            self.identities[slot] = Some((worker.clone(), incarnation));
            self.slots.insert(worker.clone(), slot);
        }

        self.num_dedicated += usize::from(limits.role != WorkerRole::Both);
        self.num_dedicated -= usize::from(self.limits[slot].role != WorkerRole::Both);
        let previous = std::mem::replace(&mut self.limits[slot], limits);
        if !is_registered || previous.kv_blocks != limits.kv_blocks {
            self.update_min_kv_blocks();
        }
        self.refresh(slot);
        slot
    }

    pub(crate) fn remove(&mut self, worker: &WorkerId) -> Option<WorkerSlot> {
        let slot = self.slots.remove(worker)?;
        self.reset_slot(slot);
        self.vacant.push(slot);
        self.update_min_kv_blocks();
        Some(slot)
    }

    fn update_min_kv_blocks(&mut self) {
        let pools = self
            .occupied_slots()
            .map(|slot| self.limits[slot].kv_blocks);
        self.min_kv_blocks = pools.min();
    }

    pub(crate) fn set_direct_rates(&mut self, worker: &WorkerId, rates: &[DirectRate]) {
        let resolve = |rate: &DirectRate| {
            Some(InboundPath {
                source: self.slot(&rate.source)?,
                path: rate.path,
                bytes_per_ms: rate.bytes_per_ms,
            })
        };
        let paths = rates.iter().filter_map(resolve).collect();
        if let Some(slot) = self.slot(worker) {
            self.inbound_paths[slot] = paths;
        }
    }

    pub(crate) fn set_unreachable_sources(&mut self, worker: &WorkerId, sources: &[WorkerId]) {
        let sources = sources
            .iter()
            .filter_map(|source| self.slot(source))
            .collect();
        if let Some(slot) = self.slot(worker) {
            self.unreachable_sources[slot] = sources;
        }
    }

    pub(crate) fn update_load(&mut self, slot: WorkerSlot, report: ReportedLoad) {
        let old_rates = self.reports[slot].rates;
        self.num_transfer_capable -= usize::from(self.reports[slot].transfer_rate.is_some());
        self.num_transfer_capable += usize::from(report.transfer_rate.is_some());
        self.reports[slot] = report;
        self.has_reported[slot] = true;
        if report.rates != old_rates {
            let has_prefill_rate = report.rates.is_some_and(|rates| rates.has_prefill_rate());
            self.updates_since_smoothing += 1;
            // One report barely moves the median, so rescan all workers only once per `n` updates,
            // where `n` workers have reported rates. The very first report therefore triggers a
            // rescan; otherwise its worker would look far faster than peers still on the default
            // rates.
            if (has_prefill_rate && !self.has_prefill_rate)
                || self.updates_since_smoothing >= self.num_with_rates
            {
                self.smooth_all_rates();
            }
            self.smooth_rates(slot);
        }
        self.refresh(slot);
    }

    fn push_slot(&mut self) -> WorkerSlot {
        self.health.push(WorkerHealth::Vacant);
        self.limits.push(WorkerLimits::default());
        self.reports.push(ReportedLoad::default());
        self.has_reported.push(false);
        self.inbound_paths.push(Vec::new());
        self.unreachable_sources.push(Vec::new());
        self.rates.push(StepRates::default());
        self.requests.push(0);
        self.sequences.push(0);
        self.line_sequences.push(0);
        self.output_tokens.push(0);
        self.turnover.push(Default::default());
        self.burst_started_at.push(None);
        self.is_ejected.push(false);
        self.unreported_seqs.push(0);
        self.unreported_tokens.push(0);
        self.unreported_blocks.push(0);
        self.last_selected.push(0);
        self.recent_load.push_slot();
        self.lateness_ms.push(0.0);
        self.adapters.push(WorkerAdapters::default());
        let empty_set = self.intern_attributes(&Arc::default());
        self.attribute_set_ids.push(empty_set);
        self.columns.push_slot();
        self.identities.push(None);
        self.identities.len() - 1
    }

    fn reset_slot(&mut self, slot: WorkerSlot) {
        self.health[slot] = WorkerHealth::Vacant;
        self.num_dedicated -= usize::from(self.limits[slot].role != WorkerRole::Both);
        self.limits[slot] = WorkerLimits::default();
        self.num_transfer_capable -= usize::from(self.reports[slot].transfer_rate.is_some());
        self.reports[slot] = ReportedLoad::default();
        self.inbound_paths[slot].clear();
        self.unreachable_sources[slot].clear();
        self.has_reported[slot] = false;
        self.requests[slot] = 0;
        self.sequences[slot] = 0;
        self.line_sequences[slot] = 0;
        self.output_tokens[slot] = 0;
        self.burst_started_at[slot] = None;
        self.is_ejected[slot] = false;
        self.unreported_seqs[slot] = 0;
        self.unreported_tokens[slot] = 0;
        self.unreported_blocks[slot] = 0;
        self.last_selected[slot] = 0;
        self.recent_load.reset_slot(slot);
        self.lateness_ms[slot] = 0.0;
        self.adapters[slot] = WorkerAdapters::default();
        self.attribute_set_ids[slot] = 0;
        self.identities[slot] = None;
        self.refresh(slot);
    }

    /// Snaps similar rates to the median, because identical machines learn slightly different ones.
    fn smooth_all_rates(&mut self) {
        self.updates_since_smoothing = 0;
        let reported = self.reports.iter().filter_map(|report| report.rates);
        let reported: Vec<_> = reported.collect();
        self.median_rates = median_rates(&reported);
        self.num_with_rates = reported.len();
        self.has_prefill_rate = reported.iter().any(StepRates::has_prefill_rate);

        for slot in 0..self.num_slots() {
            self.smooth_rates(slot);
            self.refresh(slot);
        }
    }

    fn smooth_rates(&mut self, slot: WorkerSlot) {
        let median = self.median_rates;
        let mut rates = self.reports[slot].rates.unwrap_or(median);

        // An engine that is always prefilling has no decode step to measure.
        if !rates.has_decode_rates() && self.limits[slot].role.can_decode() {
            rates.step_ms = median.step_ms;
            rates.decode_ms_per_sequence = median.decode_ms_per_sequence;
        }
        self.rates[slot] = rates.snap_to(median);
    }
}

/// Hashes a worker ID, with the same result on every node.
fn worker_key(WorkerId { node, index }: &WorkerId) -> u64 {
    let node_hash = XxHash3_64::oneshot_with_seed(1, node.as_str().as_bytes());
    mix(node_hash, u64::from(*index))
}
