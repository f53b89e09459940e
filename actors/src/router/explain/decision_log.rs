//! A ring buffer of routing decisions and their outcomes, read by the `starling requests ID` command.
//!
//! New entries reuse the buffers of evicted ones, so a full log allocates only for cache misses and
//! sessions.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use starling_ids::{RequestId, WorkerId};
use starling_protocol::attempt_log::{RouteSummary, to_ms};
use starling_protocol::cache_miss::CacheMiss;
use starling_protocol::decision::{
    AttemptStatus, CandidateScore, DecisionRecord, RequestOutcome, Wait,
};
use starling_protocol::disagg::KvSource;
use starling_protocol::health::Ejection;
use starling_protocol::request_kind::RequestKind;
use starling_protocol::session::SessionRecord;

use crate::router::request::ReservationId;
use crate::router::scheduling::mechanisms::Mechanism;
use crate::router::workers::saturation_thresholds::QueueReason;

/// The log's capacity per worker. The total is clamped to `MIN_RECORDS..=MAX_RECORDS`.
const RECORDS_PER_WORKER: usize = 32;
const MIN_RECORDS: usize = 1_024;
const MAX_RECORDS: usize = 32_768;

#[derive(Debug)]
struct CandidateRow {
    /// The `terms` field is left empty, because owned term names would allocate on every decision.
    score: CandidateScore,
    /// This candidate's range in [`LogEntry::terms`].
    terms: Range<usize>,
}

/// The parts of a [`DecisionRecord`] that become known after worker selection.
#[derive(Debug, Default)]
pub(crate) struct Annotations {
    pub(crate) tenant: Option<Arc<str>>,
    pub(crate) status: AttemptStatus,
    pub(crate) outcome: Option<RequestOutcome>,
    /// The time from the request's arrival at the gateway to its arrival at the router.
    pub(crate) gateway_time: Duration,
    pub(crate) waits: Vec<(QueueReason, Duration)>,
    pub(crate) observed: Vec<Mechanism>,
    pub(crate) source: Option<(WorkerId, KvSource)>,
    pub(crate) migration: Option<(WorkerId, f64, f64)>,
    pub(crate) cache_misses: Vec<CacheMiss>,
    pub(crate) session: Option<SessionRecord>,
    pub(crate) kind: RequestKind,
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct DecisionHeader {
    pub(crate) request: RequestId,
    pub(crate) policy: &'static str,
    pub(crate) decided_at: Duration,
    pub(crate) num_workers: u32,
    pub(crate) prompt_tokens: u32,
    pub(crate) block_size: u32,
    pub(crate) num_ties: usize,
    pub(crate) selected_index: usize,
}

#[derive(Debug)]
pub(crate) struct LogEntry {
    reservation: ReservationId,
    header: DecisionHeader,
    rows: Vec<CandidateRow>,
    terms: Vec<(&'static str, f64)>,
    ejections: Vec<(WorkerId, Ejection)>,
    annotations: Annotations,
}

impl LogEntry {
    pub(crate) fn add_ejection(&mut self, worker: &WorkerId, ejection: Ejection) {
        self.ejections.push((worker.clone(), ejection));
    }

    /// Adds a candidate. `terms` emits each cost term through the callback.
    pub(crate) fn add_candidate(
        &mut self,
        score: CandidateScore,
        terms: impl FnOnce(&mut dyn FnMut(&'static str, f64)),
    ) {
        let start = self.terms.len();
        terms(&mut |name, value| self.terms.push((name, value)));
        let terms = start..self.terms.len();
        self.rows.push(CandidateRow { score, terms });
    }

    fn to_record(&self) -> DecisionRecord {
        let to_candidate = |row: &CandidateRow| CandidateScore {
            terms: self.terms[row.terms.clone()]
                .iter()
                .map(|&(name, value)| (name.to_owned(), value))
                .collect(),
            ..row.score.clone()
        };

        let waits = &self.annotations.waits;
        let longest = waits.iter().max_by_key(|(_, time)| *time);

        DecisionRecord {
            candidates: self.rows.iter().map(to_candidate).collect(),
            request: self.header.request,
            policy: self.header.policy.to_owned(),
            at: self.header.decided_at,
            workers: self.header.num_workers,
            prompt_tokens: self.header.prompt_tokens,
            chosen: self.header.selected_index,
            num_ties: self.header.num_ties,
            outcome: self.annotations.outcome,
            ejections: self.ejections.clone(),
            tenant: self.annotations.tenant.as_deref().unwrap_or("").to_owned(),
            status: self.annotations.status,
            kind: self.annotations.kind,
            waited_ms: to_ms(waits.iter().map(|(_, time)| *time).sum()),
            queue_reason: longest.map_or("", |(reason, _)| reason.label()).to_owned(),
            source: self.annotations.source.clone(),
            migration: self.annotations.migration.clone(),
            cache_misses: self.cache_misses(),
            session: self.annotations.session.clone(),
            gateway_ms: to_ms(self.annotations.gateway_time),
            waits: self.waits(),
            observed: self
                .annotations
                .observed
                .iter()
                .map(Mechanism::to_string)
                .collect(),
        }
    }

    fn waits(&self) -> Vec<Wait> {
        let to_wait = |(reason, time): &(QueueReason, Duration)| Wait {
            reason: reason.label().to_owned(),
            ms: to_ms(*time),
        };
        self.annotations.waits.iter().map(to_wait).collect()
    }

    /// Returns the predicted misses without the tokens that the worker reported as cached. The two
    /// differ when the prefix index lags behind the worker.
    fn cache_misses(&self) -> Vec<CacheMiss> {
        let outcome = self.annotations.outcome.unwrap_or_default();
        let mut cached_tokens = outcome.cached_tokens;
        // An engine recomputes the last block of a fully cached prompt.
        if cached_tokens > 0
            && cached_tokens.saturating_add(self.header.block_size) >= self.header.prompt_tokens
        {
            cached_tokens = self.header.prompt_tokens;
        }
        CacheMiss::beyond(&self.annotations.cache_misses, cached_tokens)
    }
}

/// The latest routing decisions.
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
        let capacity = RECORDS_PER_WORKER * header.num_workers as usize;
        let oldest = if self.ring.len() >= capacity.clamp(MIN_RECORDS, MAX_RECORDS) {
            self.ring.pop_front()
        } else {
            None
        };
        let buffers = oldest.map(|entry| (entry.rows, entry.terms, entry.ejections));
        let (mut rows, mut terms, mut ejections) = buffers.unwrap_or_default();
        rows.clear();
        terms.clear();
        ejections.clear();

        self.ring.push_back(LogEntry {
            reservation,
            header,
            rows,
            terms,
            ejections,
            annotations: Annotations::default(),
        });

        let last = self.ring.len() - 1;
        &mut self.ring[last]
    }

    /// Returns a reservation's annotations, if its entry is still retained.
    pub(crate) fn annotations_mut(&mut self, id: ReservationId) -> Option<&mut Annotations> {
        let index = self.index_of(id)?;
        Some(&mut self.ring[index].annotations)
    }

    /// Returns a reservation's record, if still retained.
    pub fn get(&self, reservation: ReservationId) -> Option<DecisionRecord> {
        self.index_of(reservation)
            .map(|index| self.ring[index].to_record())
    }

    /// Returns a request's records, oldest first.
    pub fn for_request(&self, request: RequestId) -> Vec<DecisionRecord> {
        self.ring
            .iter()
            .filter(|entry| entry.header.request == request)
            .map(LogEntry::to_record)
            .collect()
    }

    /// Returns the summary of a reservation's record, if still retained.
    pub(crate) fn summary(&self, reservation: ReservationId) -> Option<RouteSummary> {
        let entry = &self.ring[self.index_of(reservation)?];
        let selected = entry.rows.get(entry.header.selected_index);
        Some(RouteSummary {
            predicted_ttft_ms: selected.map_or(0.0, |row| row.score.ttft_ms),
            waits: entry.waits(),
            cache_misses: entry.annotations.cache_misses.clone(),
            session: entry.annotations.session.clone(),
        })
    }

    fn index_of(&self, reservation: ReservationId) -> Option<usize> {
        self.ring
            .binary_search_by(|entry| entry.reservation.cmp(&reservation))
            .ok()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn larger_fleet_retains_more_decisions() {
        let num_retained = |num_workers| {
            let mut log = DecisionLog::default();
            for id in 0..4_000 {
                let header = DecisionHeader {
                    request: RequestId(id.into()),
                    policy: "test",
                    decided_at: Duration::ZERO,
                    num_workers,
                    prompt_tokens: 1,
                    block_size: 16,
                    num_ties: 0,
                    selected_index: 0,
                };
                log.push(ReservationId(id), header);
            }
            log.ring.len()
        };

        assert_eq!([4, 100].map(num_retained), [1_024, 3_200]);
    }
}
