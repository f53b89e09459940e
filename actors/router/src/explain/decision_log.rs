//! Why a request went where it went, and what came of it.
//!
//! Written by [`crate::core::model_router`]; read when somebody asks (`starling why`, or a request that wants its receipt). They cross nodes
//! as MessagePack. Bounds: the last [`RECEIPTS_MAX`] decisions of a desk, each with at most [`CANDIDATES_MAX`] candidates. A
//! decision is written in the room of the one that it pushes out, so a full ring allocates nothing.

use starling_protocol::decision::Judged;
use starling_protocol::decision::Lower;
use starling_protocol::decision::Outcome;
use starling_protocol::decision::Receipt;
use std::collections::VecDeque;
use std::time::Duration;

use starling_ids::Incarnation;
use starling_ids::RequestId;
use starling_ids::WorkerId;

use crate::request::Ticket;
use starling_protocol::disagg::KvSource;

/// Decisions remembered.
pub const RECEIPTS_MAX: usize = 1_024;

/// A candidate in the ring.
#[derive(Debug)]
struct Row {
    worker: WorkerId,
    incarnation: Incarnation,
    hit_blocks: u32,
    in_flight: u32,
    queued_tokens: u64,
    cost: f64,
    ttft_ms: f64,
    lower: Option<Lower>,
    /// Where its terms end in [`Entry::terms`].
    terms_end: usize,
}

/// What is known of a candidate when the decision is taken.
#[derive(Debug, Clone)]
pub(crate) struct Seen<'a> {
    pub(crate) life: &'a (WorkerId, Incarnation),
    pub(crate) hit_blocks: u32,
    pub(crate) in_flight: u32,
    pub(crate) queued_tokens: u64,
    pub(crate) cost: f64,
    pub(crate) ttft_ms: f64,
    pub(crate) lower: Option<Lower>,
}

/// What is known of the decision as a whole.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Head {
    pub(crate) request: RequestId,
    pub(crate) policy: &'static str,
    pub(crate) at: Duration,
    pub(crate) workers: u32,
    pub(crate) prompt_tokens: u32,
    pub(crate) near_equals: usize,
    pub(crate) chosen: usize,
}

/// A decision in the ring.
#[derive(Debug)]
pub(crate) struct Entry {
    ticket: Ticket,
    head: Head,
    rows: Vec<Row>,
    terms: Vec<(&'static str, f64)>,
    outcome: Option<Outcome>,
    regret_ms: Option<f64>,
    cut_off: Vec<(WorkerId, &'static str)>,
    waited_ms: f64,
    waited_for: &'static str,
    source: Option<(WorkerId, KvSource)>,
    shifted: Option<(WorkerId, f64, f64)>,
}

impl Entry {
    /// A worker was passed over because it keeps failing.
    pub(crate) fn cut_off(&mut self, worker: &WorkerId, state: &'static str) {
        self.cut_off.push((worker.clone(), state));
    }

    /// Adds a candidate; `terms` calls back for each term of its cost.
    pub(crate) fn candidate(&mut self, seen: Seen<'_>, terms: impl FnOnce(&mut dyn FnMut(&'static str, f64))) {
        let list = &mut self.terms;
        terms(&mut |name, value| list.push((name, value)));
        let Seen { life: (worker, incarnation), hit_blocks, in_flight, queued_tokens, cost, ttft_ms, lower } = seen;
        let (worker, incarnation, terms_end) = (worker.clone(), *incarnation, self.terms.len());
        self.rows.push(Row {
            worker,
            incarnation,
            hit_blocks,
            in_flight,
            queued_tokens,
            cost,
            ttft_ms,
            lower,
            terms_end,
        });
    }

    fn told(&self) -> Receipt {
        let mut begin = 0;
        let judged = |row: &Row| {
            let terms = self.terms.get(begin..row.terms_end).unwrap_or_default().iter();
            begin = row.terms_end;
            Judged {
                worker: row.worker.clone(),
                incarnation: row.incarnation,
                hit_blocks: row.hit_blocks,
                in_flight: row.in_flight,
                queued_tokens: row.queued_tokens,
                cost: row.cost,
                terms: terms.map(|(name, value)| ((*name).to_owned(), *value)).collect(),
                ttft_ms: row.ttft_ms,
                lower: row.lower,
            }
        };
        Receipt {
            candidates: self.rows.iter().map(judged).collect(),
            request: self.head.request,
            policy: self.head.policy.to_owned(),
            at: self.head.at,
            workers: self.head.workers,
            prompt_tokens: self.head.prompt_tokens,
            chosen: self.head.chosen,
            near_equals: self.head.near_equals,
            outcome: self.outcome,
            regret_ms: self.regret_ms,
            cut_off: self.cut_off.iter().map(|(worker, state)| (worker.clone(), (*state).to_owned())).collect(),
            waited_ms: self.waited_ms,
            waited_for: self.waited_for.to_owned(),
            source: self.source.clone(),
            shifted: self.shifted.clone(),
        }
    }
}

/// The last decisions.
#[derive(Debug, Default)]
pub struct Receipts {
    /// Tickets rise, so it is sorted by them.
    ring: VecDeque<Entry>,
}

impl Receipts {
    /// A new decision without candidates yet, in the room of the oldest one when the ring is full.
    pub(crate) fn begin(&mut self, ticket: Ticket, head: Head) -> &mut Entry {
        let oldest = if self.ring.len() >= RECEIPTS_MAX { self.ring.pop_front() } else { None };
        let room = oldest.map(|entry| (entry.rows, entry.terms, entry.cut_off));
        let (mut rows, mut terms, mut cut_off) = room.unwrap_or_default();
        rows.clear();
        terms.clear();
        cut_off.clear();
        let (outcome, regret_ms, waited_ms, source) = (None, None, 0.0, None);
        let (shifted, waited_for) = (None, "");
        let entry =
            Entry { ticket, head, rows, terms, outcome, regret_ms, cut_off, waited_ms, waited_for, source, shifted };
        self.ring.push_back(entry);
        let last = self.ring.len() - 1;
        &mut self.ring[last]
    }

    /// Adds what came of a decision, if it is still remembered.
    pub(crate) fn ended(&mut self, ticket: Ticket, outcome: Outcome, regret_ms: Option<f64>) {
        if let Some(at) = self.place(ticket) {
            (self.ring[at].outcome, self.ring[at].regret_ms) = (Some(outcome), regret_ms);
        }
    }

    /// One decision.
    #[must_use]
    pub fn get(&self, ticket: Ticket) -> Option<Receipt> {
        self.place(ticket).map(|at| self.ring[at].told())
    }

    /// Adds how long a request waited before its decision, and what for.
    pub(crate) fn waited(&mut self, ticket: Ticket, time: Duration, what_for: &'static str) {
        if let Some(at) = self.place(ticket) {
            self.ring[at].waited_for = what_for;
            self.ring[at].waited_ms = time.as_secs_f64() * 1e3;
        }
    }

    /// Adds who answers and where its first blocks come from, when that is another worker.
    pub(crate) fn fed(&mut self, ticket: Ticket, worker: WorkerId, source: KvSource) {
        if let Some(at) = self.place(ticket) {
            self.ring[at].source = Some((worker, source));
        }
    }

    /// Adds that a request was asked to go on elsewhere.
    pub(crate) fn shifted(&mut self, ticket: Ticket, to: WorkerId, here_ms: f64, there_ms: f64) {
        if let Some(at) = self.place(ticket) {
            self.ring[at].shifted = Some((to, here_ms, there_ms));
        }
    }

    /// The decisions about one request, oldest first.
    #[must_use]
    pub fn of(&self, request: RequestId) -> Vec<Receipt> {
        self.ring.iter().filter(|entry| entry.head.request == request).map(Entry::told).collect()
    }

    /// The newest decisions, newest first, each with its chosen candidate alone.
    pub fn newest(&self) -> impl Iterator<Item = Receipt> + '_ {
        self.ring.iter().rev().map(|entry| entry.told().brief(1))
    }

    fn place(&self, ticket: Ticket) -> Option<usize> {
        self.ring.binary_search_by(|known| known.ticket.cmp(&ticket)).ok()
    }
}
