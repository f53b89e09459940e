//! The record of one run: notable events, invariant violations and the injected bug, if any.

use std::cell::{Cell, RefCell};
use std::fmt::{self, Display};
use std::time::Duration;

use metrics::{Counter, Gauge, Histogram, Key, KeyName, Metadata, Recorder, SharedString, Unit};
use starling_metrics::Metric;

use super::executor::now;

/// Counters by which production code reports that it took a recovery path.
const RECORDED_COUNTERS: [Metric; 5] = [
    Metric::GatewayFailovers,
    Metric::GatewayRetries,
    Metric::RouterFallbacks,
    Metric::IndexRepairs,
    Metric::WorkerTokensRecomputed,
];

thread_local! {
    static HISTORY: RefCell<History> = RefCell::default();
    static INJECTED_BUG: Cell<Option<InjectedBug>> = const { Cell::new(None) };
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Invariant {
    /// Every request ends by its deadline, with its output or an error that a fault explains.
    RequestsEnd,
    /// Every choice receives the tokens of an undisturbed engine, each exactly once.
    TokensMatch,
    /// An idle cluster has no reservation, queued request or in-flight count.
    ReservationsReturn,
    /// An idle cluster has no KV transfer lease.
    LeasesEnd,
    /// An idle cluster has no sequence and no pinned or reserved block.
    BlocksReturn,
    /// Every router's index equals the workers' caches once the cluster is idle.
    IndexConverges,
    /// Every gateway serves a request after the faults have ended.
    ServiceRecovers,
    /// Nothing panics, and no engine step fails.
    NoPanic,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Violation {
    pub(super) invariant: Invariant,
    pub(super) detail: String,
}

/// A bug injected into the harness to show that an invariant detects it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum InjectedBug {
    /// The shard releases a reservation only if its route stream ends cleanly.
    LeakReservation,
    /// The producer does not unpin the blocks of a lease that failed.
    LeakBlocks,
    /// The consumer does not close the lease of a canceled request.
    LeakLease,
    /// A worker resumes a request one token too early.
    RepeatToken,
    /// The indexer does not request the buckets whose digests differ.
    SkipResync,
    /// Streams have no deadline.
    IgnoreDeadline,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct Event {
    pub(super) at: Duration,
    /// What happened, without identifiers, so that events can be counted across runs.
    pub(super) kind: String,
    pub(super) detail: String,
}

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(super) struct History {
    pub(super) events: Vec<Event>,
    /// The first violation.
    pub(super) violation: Option<Violation>,
    /// A digest of the order in which tasks ran.
    pub(super) schedule: u64,
}

impl Display for History {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for Event { at, kind, detail } in &self.events {
            writeln!(f, "{:>10.4} s  {kind}  {detail}", at.as_secs_f64())?;
        }
        Ok(())
    }
}

pub(super) fn start(bug: Option<InjectedBug>) {
    HISTORY.take();
    INJECTED_BUG.set(bug);
}

pub(super) fn finish() -> History {
    HISTORY.take()
}

pub(super) fn is_injected(bug: InjectedBug) -> bool {
    INJECTED_BUG.get() == Some(bug)
}

pub(super) fn record(kind: impl Display, detail: impl Display) {
    let event = Event {
        at: now(),
        kind: kind.to_string(),
        detail: detail.to_string(),
    };
    HISTORY.with_borrow_mut(|history| history.events.push(event));
}

pub(super) fn record_violation(invariant: Invariant, detail: impl Display) {
    let detail = detail.to_string();
    record(format_args!("VIOLATION of {invariant:?}"), &detail);
    HISTORY.with_borrow_mut(|history| {
        history
            .violation
            .get_or_insert(Violation { invariant, detail });
    });
}

/// Records each use of the [`RECORDED_COUNTERS`] as an event.
pub(super) struct CounterRecorder;

impl Recorder for CounterRecorder {
    fn describe_counter(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn describe_gauge(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn describe_histogram(&self, _: KeyName, _: Option<Unit>, _: SharedString) {}

    fn register_counter(&self, key: &Key, _: &Metadata<'_>) -> Counter {
        let is_key = |metric: &&Metric| metric.name() == key.name();
        if let Some(metric) = RECORDED_COUNTERS.iter().find(is_key) {
            let labels = key.labels().filter(|label| label.key() != "worker");
            let kind = labels.fold(format!("{metric:?}"), |kind, label| {
                kind + " " + label.value()
            });
            record(kind, "");
        }
        Counter::noop()
    }

    fn register_gauge(&self, _: &Key, _: &Metadata<'_>) -> Gauge {
        Gauge::noop()
    }

    fn register_histogram(&self, _: &Key, _: &Metadata<'_>) -> Histogram {
        Histogram::noop()
    }
}
