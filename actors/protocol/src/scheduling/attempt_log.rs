//! What became of each attempt to run a request on a worker, for the request's record.
//!
//! Request records store these types, so a field that earlier records lack needs a serde default.
//! Field names are part of the public JSON output.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use starling_ids::{NodeId, WorkerId};

use crate::cache_miss::CacheMiss;
use crate::decision::{AttemptStatus, Wait};
use crate::disagg::KvSource;
use crate::session::SessionRecord;

/// Bounds a record, because a request may have many prompts and each may be sent many times.
pub const MAX_LOGGED_ATTEMPTS: usize = 32;

/// Every step takes some microseconds, which is no wait.
const MIN_WAIT: Duration = Duration::from_millis(1);

/// Why a request was given a worker.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize, strum::Display)]
#[serde(rename_all = "snake_case")]
#[strum(serialize_all = "snake_case")]
pub enum AttemptPurpose {
    /// The request is new.
    #[default]
    Start,
    /// Its worker has failed.
    Failover,
    /// Its engine has paused or changed weights. The same worker may take it again.
    Interruption,
    /// It has discarded output that an engine could not continue.
    Restart,
    /// It was stopped in favor of another request.
    Preemption,
    /// An engine has called it invalid. Only another's verdict distinguishes a bad request from a
    /// misconfigured engine.
    SecondOpinion,
    /// It keeps running on its worker during the search.
    Migration,
}

impl AttemptPurpose {
    /// A second opinion is only a check, and a migrating request still runs, so neither waits.
    pub fn has_one_round(self) -> bool {
        matches!(self, Self::SecondOpinion | Self::Migration)
    }

    /// Whether a worker had accepted the request, so that giving up would lose work.
    pub fn is_resumption(self) -> bool {
        self != Self::Start && !self.has_one_round()
    }
}

/// The part of a [routing decision](crate::decision::DecisionRecord) that is small enough to be
/// sent and stored with every request. It omits the other candidates and their costs.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct RouteSummary {
    /// The predicted time to the first token on the selected worker.
    pub predicted_ttft_ms: f64,
    /// The time in the router's queue, by reason.
    pub waits: Vec<Wait>,
    /// The parts of the prompt that the router did not expect in a cache.
    pub cache_misses: Vec<CacheMiss>,
    /// The request's session; `None` if the prompt is too short to be tracked.
    pub session: Option<SessionRecord>,
}

/// One search for a worker, and the request's time on it. Times count from the request's arrival.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
pub struct AttemptRecord {
    /// Why the request needed a worker.
    pub purpose: AttemptPurpose,
    /// When the search began.
    pub started_ms: f64,
    /// The waits at the gateway, and at routers that selected no worker.
    pub waits: Vec<Wait>,
    /// The router that selected the worker; `None` if the gateway did, because no router answered.
    pub router: Option<NodeId>,
    /// What that router knew.
    pub route: RouteSummary,
    /// `None` until a worker is selected.
    pub worker: Option<WorkerId>,
    /// Prefix blocks that the router expected in the worker's cache.
    pub hit_blocks: u32,
    /// The worker that was to supply KV blocks.
    pub source: Option<KvSource>,
    /// When the request was sent to the worker.
    pub sent_ms: Option<f64>,
    /// See [`crate::generate::GenerateFrame::worker_wait_ms`].
    pub worker_wait_ms: Option<f64>,
    /// When the worker's first output arrived.
    pub first_output_ms: Option<f64>,
    /// Whether the engine reported its number of cached prompt tokens.
    pub reports_cached_tokens: bool,
    /// `None` while the attempt runs.
    pub ended_ms: Option<f64>,
    /// What became of the attempt.
    pub status: AttemptStatus,
    /// Why the attempt failed or was cut short. Quotes nothing of the request.
    pub reason: Option<String>,
}

impl AttemptRecord {
    /// Ends the attempt, unless it has ended.
    pub fn end(&mut self, status: AttemptStatus, reason: Option<String>, now_ms: f64) {
        if self.ended_ms.is_none() {
            self.ended_ms = Some(now_ms);
            self.status = status;
            self.reason = reason;
        }
    }

    /// Returns every wait of the attempt as `(place, reason, milliseconds)`, in order.
    pub fn all_waits(&self) -> impl Iterator<Item = (&'static str, &str, f64)> {
        let at_gateway = self.waits.iter().map(|wait| wait.at("gateway"));
        let at_router = self.route.waits.iter().map(|wait| wait.at("router"));

        let reason = match self.source {
            Some(_) => "its KV blocks and a batch slot",
            None => "a batch slot",
        };
        let at_worker = self.worker_wait_ms.filter(|ms| *ms >= to_ms(MIN_WAIT));
        at_gateway
            .chain(at_router)
            .chain(at_worker.map(|ms| ("worker", reason, ms)))
    }
}

/// Adds `time` to the wait for `reason`, so that `waits` has at most one entry per reason.
pub fn add_wait(waits: &mut Vec<Wait>, reason: &str, time: Duration) {
    match waits.iter_mut().find(|wait| wait.reason == reason) {
        Some(wait) => wait.ms += to_ms(time),
        None if time >= MIN_WAIT => waits.push(Wait {
            reason: reason.to_owned(),
            ms: to_ms(time),
        }),
        None => {}
    }
}

/// Returns a worker's error `message` without the engine's own words, which may quote the prompt.
///
/// A worker writes such a message as `[KIND at URL: ]WHAT HAPPENED[: DETAILS]`, and an engine's words
/// only among the details.
pub fn without_details(message: &str) -> &str {
    let mut ends = message.match_indices(": ").map(|(end, _)| end);
    let end = match ends.next() {
        Some(end) if message[..end].contains("://") => ends.next(),
        end => end,
    };
    &message[..end.unwrap_or(message.len())]
}

/// Converts to milliseconds, with a resolution of a microsecond.
pub fn to_ms(time: Duration) -> f64 {
    time.as_micros() as f64 / 1e3
}

/// The attempts of all sub-requests of one API request. Clones share them, and the default records
/// nothing.
#[derive(Debug, Clone, Default)]
pub struct AttemptLog(Option<Arc<SharedLog>>);

#[derive(Debug)]
struct SharedLog {
    arrived_at: Instant,
    attempts: Mutex<Attempts>,
}

/// The contents of an [`AttemptLog`].
#[derive(Debug, Clone, Default)]
pub struct Attempts {
    /// The first [`MAX_LOGGED_ATTEMPTS`], in the order in which they began.
    pub records: Vec<AttemptRecord>,
    /// How many more there were.
    pub num_omitted: u32,
}

/// The place of one attempt in an [`AttemptLog`]. The default records nothing.
#[derive(Debug, Default)]
pub struct AttemptEntry(Option<(Arc<SharedLog>, usize)>);

impl AttemptLog {
    /// Creates the log of a request that arrived at the given time.
    pub fn new(arrived_at: Instant) -> Self {
        Self(Some(Arc::new(SharedLog {
            arrived_at,
            attempts: Mutex::default(),
        })))
    }

    /// Adds an attempt that begins `now`.
    pub fn begin(&self, purpose: AttemptPurpose, now: Instant) -> AttemptEntry {
        let Some(log) = &self.0 else {
            return AttemptEntry(None);
        };
        let mut attempts = log.attempts.lock();
        let index = attempts.records.len();
        if index == MAX_LOGGED_ATTEMPTS {
            attempts.num_omitted += 1;
            return AttemptEntry(None);
        }

        // Most requests have one attempt, and a vector would allocate four.
        attempts.records.reserve_exact(1);
        attempts.records.push(AttemptRecord {
            purpose,
            started_ms: log.elapsed_ms(now),
            ..AttemptRecord::default()
        });
        AttemptEntry(Some((log.clone(), index)))
    }

    /// Returns a copy of the attempts so far.
    pub fn snapshot(&self) -> Attempts {
        let log = self.0.as_ref();
        log.map(|log| log.attempts.lock().clone())
            .unwrap_or_default()
    }

    /// Moves the attempts out. Their entries record nothing more.
    pub fn take(&self) -> Attempts {
        let log = self.0.as_ref();
        log.map(|log| std::mem::take(&mut *log.attempts.lock()))
            .unwrap_or_default()
    }
}

impl SharedLog {
    fn elapsed_ms(&self, now: Instant) -> f64 {
        to_ms(now.saturating_duration_since(self.arrived_at))
    }
}

impl AttemptEntry {
    /// Calls `update` with the attempt and with `now` as a time of its request, if it is logged.
    pub fn update(&self, now: Instant, update: impl FnOnce(&mut AttemptRecord, f64)) {
        if let Some((log, index)) = &self.0
            && let Some(record) = log.attempts.lock().records.get_mut(*index)
        {
            update(record, log.elapsed_ms(now));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn log_keeps_the_first_attempts_and_counts_the_rest() {
        let now = Instant::now();
        let log = AttemptLog::new(now);
        for index in 0..MAX_LOGGED_ATTEMPTS as u32 + 3 {
            let entry = log.begin(AttemptPurpose::Start, now);
            entry.update(now, |attempt, _| attempt.hit_blocks = index);
        }

        let attempts = log.take();
        let marks = attempts.records.iter().map(|attempt| attempt.hit_blocks);
        assert!(marks.eq(0..MAX_LOGGED_ATTEMPTS as u32));
        assert_eq!(attempts.num_omitted, 3);
    }

    #[test]
    fn details_of_an_error_are_left_out() {
        for (message, expected) in [
            ("the engine has stalled", "the engine has stalled"),
            ("status 500: bad input: secret", "status 500"),
            (
                "vllm at http://a:1: status 500: secret",
                "vllm at http://a:1: status 500",
            ),
            ("ValueError: see http://a: secret", "ValueError"),
        ] {
            assert_eq!(without_details(message), expected);
        }
    }

    #[test]
    fn repeated_waits_add_up_and_instant_steps_are_no_waits() {
        let mut waits = Vec::new();
        add_wait(&mut waits, "a", Duration::from_millis(2));
        add_wait(&mut waits, "b", Duration::from_micros(900));
        add_wait(&mut waits, "a", Duration::from_micros(500));

        let waits = Vec::from_iter(waits.iter().map(|wait| (wait.reason.as_str(), wait.ms)));
        assert_eq!(waits, [("a", 2.5)]);
    }
}
