//! A ring buffer of routing decisions and their outcomes, for `starling why`.
//!
//! New entries reuse the buffers of evicted ones, so a full log does not allocate.

use std::collections::VecDeque;
use std::time::Duration;

use starling_ids::{Incarnation, RequestId, WorkerId};
use starling_protocol::decision::{
    CandidateScore, DecisionRecord, OffloadEstimate, RequestOutcome,
};
use starling_protocol::disagg::KvSource;

use crate::request::ReservationId;

/// Decisions retained per model version.
pub const MAX_RECORDS: usize = 1_024;

#[derive(Debug)]
struct CandidateRow {
    worker: WorkerId,
    incarnation: Incarnation,
    hit_blocks: u32,
    in_flight: u32,
    queued_tokens: u64,
    cost: f64,
    ttft_ms: f64,
    offloaded: Option<OffloadEstimate>,
    /// The end of this candidate's range in [`LogEntry::terms`].
    terms_end: usize,
}

/// A candidate's state at decision time.
#[derive(Debug, Clone)]
pub(crate) struct CandidateSnapshot<'a> {
    pub(crate) identity: &'a (WorkerId, Incarnation),
    pub(crate) hit_blocks: u32,
    pub(crate) in_flight: u32,
    pub(crate) queued_tokens: u64,
    pub(crate) cost: f64,
    pub(crate) ttft_ms: f64,
    pub(crate) offloaded: Option<OffloadEstimate>,
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct DecisionHeader {
    pub(crate) request: RequestId,
    pub(crate) policy: &'static str,
    pub(crate) decided_at: Duration,
    pub(crate) num_workers: u32,
    pub(crate) prompt_tokens: u32,
    pub(crate) num_ties: usize,
    pub(crate) selected_index: usize,
}

#[derive(Debug)]
pub(crate) struct LogEntry {
    reservation: ReservationId,
    header: DecisionHeader,
    rows: Vec<CandidateRow>,
    terms: Vec<(&'static str, f64)>,
    outcome: Option<RequestOutcome>,
    regret_ms: Option<f64>,
    open_breakers: Vec<(WorkerId, &'static str)>,
    queue_ms: f64,
    queue_reason: &'static str,
    source: Option<(WorkerId, KvSource)>,
    migration: Option<(WorkerId, f64, f64)>,
}

impl LogEntry {
    pub(crate) fn add_open_breaker(&mut self, worker: &WorkerId, state: &'static str) {
        self.open_breakers.push((worker.clone(), state));
    }

    /// Adds a candidate. `terms` emits each cost term through the callback.
    pub(crate) fn add_candidate(
        &mut self,
        candidate: CandidateSnapshot<'_>,
        terms: impl FnOnce(&mut dyn FnMut(&'static str, f64)),
    ) {
        let list = &mut self.terms;
        terms(&mut |name, value| list.push((name, value)));
        let CandidateSnapshot {
            identity: (worker, incarnation),
            hit_blocks,
            in_flight,
            queued_tokens,
            cost,
            ttft_ms,
            offloaded,
        } = candidate;
        let worker = worker.clone();
        let incarnation = *incarnation;
        let terms_end = self.terms.len();
        self.rows.push(CandidateRow {
            worker,
            incarnation,
            hit_blocks,
            in_flight,
            queued_tokens,
            cost,
            ttft_ms,
            offloaded,
            terms_end,
        });
    }

    fn to_record(&self) -> DecisionRecord {
        let mut terms_start = 0;
        let to_candidate = |row: &CandidateRow| {
            let terms = self
                .terms
                .get(terms_start..row.terms_end)
                .unwrap_or_default()
                .iter();
            terms_start = row.terms_end;
            CandidateScore {
                worker: row.worker.clone(),
                incarnation: row.incarnation,
                hit_blocks: row.hit_blocks,
                in_flight: row.in_flight,
                queued_tokens: row.queued_tokens,
                cost: row.cost,
                terms: terms
                    .map(|(name, value)| ((*name).to_owned(), *value))
                    .collect(),
                ttft_ms: row.ttft_ms,
                offloaded: row.offloaded,
            }
        };
        DecisionRecord {
            candidates: self.rows.iter().map(to_candidate).collect(),
            request: self.header.request,
            policy: self.header.policy.to_owned(),
            at: self.header.decided_at,
            workers: self.header.num_workers,
            prompt_tokens: self.header.prompt_tokens,
            chosen: self.header.selected_index,
            num_ties: self.header.num_ties,
            outcome: self.outcome,
            regret_ms: self.regret_ms,
            open_breakers: self
                .open_breakers
                .iter()
                .map(|(worker, state)| (worker.clone(), (*state).to_owned()))
                .collect(),
            waited_ms: self.queue_ms,
            queue_reason: self.queue_reason.to_owned(),
            source: self.source.clone(),
            migration: self.migration.clone(),
        }
    }
}

/// The last [`MAX_RECORDS`] routing decisions.
#[derive(Debug, Default)]
pub struct DecisionLog {
    /// Sorted by reservation ID, since IDs increase monotonically.
    ring: VecDeque<LogEntry>,
}

impl DecisionLog {
    /// Appends an entry without candidates, evicting the oldest if the log is full.
    pub(crate) fn push(
        &mut self,
        reservation: ReservationId,
        header: DecisionHeader,
    ) -> &mut LogEntry {
        let oldest = if self.ring.len() >= MAX_RECORDS {
            self.ring.pop_front()
        } else {
            None
        };
        let buffers = oldest.map(|entry| (entry.rows, entry.terms, entry.open_breakers));
        let (mut rows, mut terms, mut open_breakers) = buffers.unwrap_or_default();
        rows.clear();
        terms.clear();
        open_breakers.clear();
        let outcome = None;
        let regret_ms = None;
        let queue_ms = 0.0;
        let source = None;
        let migration = None;
        let queue_reason = "";
        let entry = LogEntry {
            reservation,
            header,
            rows,
            terms,
            outcome,
            regret_ms,
            open_breakers,
            queue_ms,
            queue_reason,
            source,
            migration,
        };
        self.ring.push_back(entry);
        let last = self.ring.len() - 1;
        &mut self.ring[last]
    }

    pub(crate) fn record_outcome(
        &mut self,
        reservation: ReservationId,
        outcome: RequestOutcome,
        regret_ms: Option<f64>,
    ) {
        if let Some(index) = self.index_of(reservation) {
            self.ring[index].outcome = Some(outcome);
            self.ring[index].regret_ms = regret_ms;
        }
    }

    /// Returns a reservation's record, if still retained.
    pub fn get(&self, reservation: ReservationId) -> Option<DecisionRecord> {
        self.index_of(reservation)
            .map(|index| self.ring[index].to_record())
    }

    pub(crate) fn record_queue_time(
        &mut self,
        reservation: ReservationId,
        time: Duration,
        reason: &'static str,
    ) {
        if let Some(index) = self.index_of(reservation) {
            self.ring[index].queue_reason = reason;
            self.ring[index].queue_ms = time.as_secs_f64() * 1e3;
        }
    }

    /// Records the decode worker and the peer that supplies its KV blocks.
    pub(crate) fn record_kv_source(
        &mut self,
        reservation: ReservationId,
        worker: WorkerId,
        source: KvSource,
    ) {
        if let Some(index) = self.index_of(reservation) {
            self.ring[index].source = Some((worker, source));
        }
    }

    pub(crate) fn record_migration(
        &mut self,
        reservation: ReservationId,
        target: WorkerId,
        source_step_ms: f64,
        target_step_ms: f64,
    ) {
        if let Some(index) = self.index_of(reservation) {
            self.ring[index].migration = Some((target, source_step_ms, target_step_ms));
        }
    }

    /// Returns a request's records, oldest first.
    pub fn for_request(&self, request: RequestId) -> Vec<DecisionRecord> {
        self.ring
            .iter()
            .filter(|entry| entry.header.request == request)
            .map(LogEntry::to_record)
            .collect()
    }

    /// Iterates over records, newest first, each with only its selected candidate.
    pub fn recent(&self) -> impl Iterator<Item = DecisionRecord> + '_ {
        self.ring
            .iter()
            .rev()
            .map(|entry| entry.to_record().truncate_candidates(1))
    }

    fn index_of(&self, reservation: ReservationId) -> Option<usize> {
        self.ring
            .binary_search_by(|entry| entry.reservation.cmp(&reservation))
            .ok()
    }
}
