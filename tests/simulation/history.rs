//! What happened in a run, and how it ended.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fmt::Display;
use std::hash::{DefaultHasher, Hash, Hasher};
use std::time::{Duration, Instant};

use serde::{Deserialize, Serialize};

/// Precedes the JSON of the [`Report`], which ends a run's output.
pub(crate) const REPORT_PREFIX: &str = "\nreport: ";

thread_local! {
    static REPORT: RefCell<Report> = RefCell::default();
}

#[derive(Debug, Clone, Copy)]
pub(crate) enum Invariant {
    AnswersMatch,
    UsageIsExact,
    ResponsesAreWellFormed,
    CachesAreUsed,
    TenantsAreIsolated,
    WeightsAreCurrent,
    DesiredStateConverges,
    VersionsNeverGoBack,
    AbortsHold,
    AcknowledgedChangesHold,
    RequestsEnd,
    OrdinaryChangesFailNothing,
    OneWorkerFaultFailsNoChat,
    OtherTenantsAreServed,
    StoredResponsesHold,
    BatchLinesHaveOneResult,
    DeletionsHold,
    FinalStatusesHold,
    SavesHold,
    RemindersFire,
    ServiceReturns,
    ResourcesAreReleased,
    IndexConverges,
    NothingPanics,
    NodesKeepRunning,
    DevicesAreExclusive,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum Outcome {
    Completed,
    Cancelled,
    Failed,
}

/// A request as its client saw it.
#[derive(Debug, Serialize, Deserialize)]
pub(crate) struct RequestRecord {
    pub(crate) outcome: Outcome,
    pub(crate) latency: Duration,
    /// Whether the request ended while goodput was being measured.
    pub(crate) is_in_window: bool,
}

#[derive(Debug, Default, Serialize, Deserialize)]
pub(crate) struct Report {
    /// How often each disturbance, outcome and counter of the nodes occurred.
    pub(crate) counts: BTreeMap<String, u64>,
    /// The requests that the judge measures.
    pub(crate) requests: Vec<RequestRecord>,
    pub(crate) elapsed: Duration,
    /// Covers every packet and event, with its time.
    pub(crate) digest: u64,
    /// The first invariant that was violated.
    pub(crate) violation: Option<String>,
    /// The end of the nodes' logs, which the parent process adds.
    #[serde(skip)]
    pub(crate) log_tail: String,
}

/// Adds `event` to the digest.
pub(crate) fn trace(event: impl Hash) {
    REPORT.with_borrow_mut(|report| {
        let mut hasher = DefaultHasher::new();
        (report.digest, Instant::now(), event).hash(&mut hasher);
        report.digest = hasher.finish();
    });
}

pub(crate) fn count(kind: &str, times: u64) {
    REPORT.with_borrow_mut(|report| *report.counts.entry(kind.to_owned()).or_default() += times);
}

/// Returns how often an event has been counted.
pub(crate) fn total(kind: &str) -> u64 {
    REPORT.with_borrow(|report| report.counts.get(kind).copied().unwrap_or(0))
}

/// Logs, counts and traces an event.
pub(crate) fn record(kind: &str, detail: impl Display) {
    tracing::info!("{kind}: {detail}");
    count(kind, 1);
    trace((kind, detail.to_string()));
}

pub(crate) fn record_request(request: RequestRecord) {
    tracing::info!("{request:?}");
    REPORT.with_borrow_mut(|report| report.requests.push(request));
}

/// Ends the run after the current tick.
pub(crate) fn violate(invariant: Invariant, detail: impl Display) {
    let violation = format!("{invariant:?} is violated: {detail}");
    tracing::error!("{violation}");
    REPORT.with_borrow_mut(|report| {
        report.violation.get_or_insert(violation);
    });
}

pub(crate) fn has_violation() -> bool {
    REPORT.with_borrow(|report| report.violation.is_some())
}

pub(crate) fn take_report(elapsed: Duration) -> Report {
    Report {
        elapsed,
        ..REPORT.take()
    }
}
