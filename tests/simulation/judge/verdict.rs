//! Pools the trials of a configuration, and compares them with a baseline.

use std::rc::Rc;
use std::time::Duration;

use itertools::Itertools;
use starling_actors::router::scheduling::mechanisms::Mechanism;

use crate::history::{Outcome, Report, RequestRecord};

const MIN_GOODPUT_RATIO: f64 = 0.95;
const MAX_LATENCY_RATIO: f64 = 1.2;
/// The factor by which a mechanism must improve its scenario's measure.
const MIN_GAIN: f64 = 1.1;

#[derive(Debug, Clone, Copy, strum::Display)]
pub(super) enum Measure {
    #[strum(to_string = "goodput")]
    Goodput,
    #[strum(to_string = "mean latency, s")]
    MeanLatency,
    #[strum(to_string = "mean time to an error, s")]
    TimeToError,
    #[strum(to_string = "worker restarts")]
    Restarts,
}

#[derive(Debug, PartialEq, Eq, derive_more::Display)]
pub(super) enum Failure {
    #[display("seed {_0}: {_1}")]
    Violation(usize, String),
    #[display("the baseline served nothing")]
    EmptyBaseline,
    #[display("errors (seed {_0})")]
    Errors(usize),
    #[display("ejections (seed {_0})")]
    Ejections(usize),
    #[display("goodput")]
    Goodput,
    #[display("p99")]
    TailLatency,
    #[display("wait target")]
    WaitTarget,
    #[display("never intervened")]
    NoIntervention,
    #[display("no gain")]
    NoGain,
}

/// Sums a counter over its labels.
fn counter(report: &Report, prefix: &str) -> u64 {
    let counts = report.counts.iter();
    counts
        .filter(|(name, _)| name.starts_with(prefix))
        .map(|(_, count)| count)
        .sum()
}

pub(super) fn interventions(report: &Report, mechanism: Mechanism) -> u64 {
    counter(
        report,
        &format!("starling_router_interventions {mechanism}"),
    )
}

/// Allows for the effects that are not counted as interventions.
pub(super) fn may_have_intervened(report: &Report, mechanism: Mechanism) -> bool {
    match mechanism {
        // The thresholds also change the choice of a worker for a request that does not queue.
        Mechanism::Saturation => true,
        Mechanism::Ejection if counter(report, "starling_router_probes") > 0 => true,
        _ => interventions(report, mechanism) > 0,
    }
}

pub(super) fn ejections(report: &Report) -> u64 {
    counter(report, "starling_router_ejections")
}

pub(super) fn errors(report: &Report) -> u64 {
    let requests = report.requests.iter();
    requests
        .filter(|request| request.outcome == Outcome::Failed)
        .count() as u64
}

/// The reports of one workload and configuration, indexed by seed.
pub(super) struct Trials(pub(super) Vec<Rc<Report>>);

impl Trials {
    pub(super) fn sum(&self, count: impl Fn(&Report) -> u64) -> u64 {
        self.0.iter().map(|report| count(report)).sum()
    }

    fn requests(&self, outcome: Outcome) -> impl Iterator<Item = &RequestRecord> {
        let requests = self.0.iter().flat_map(|report| &report.requests);
        requests.filter(move |request| request.outcome == outcome)
    }

    /// Counts the requests that completed within the workload's window.
    pub(super) fn goodput(&self) -> f64 {
        let completed = self.requests(Outcome::Completed);
        completed.filter(|request| request.is_in_window).count() as f64
    }

    /// Returns a nearest-rank percentile of the time to the last token.
    pub(super) fn latency(&self, percentile: usize) -> Duration {
        let completed = self.requests(Outcome::Completed);
        let mut sorted = completed.map(|request| request.latency).sorted();
        let rank = (sorted.len() * percentile).div_ceil(100);
        sorted.nth(rank.saturating_sub(1)).unwrap_or_default()
    }

    /// A mean of no requests is NaN, which wins no comparison.
    pub(super) fn measure(&self, measure: Measure) -> f64 {
        let mean_secs = |outcome| {
            let total: Duration = self.requests(outcome).map(|request| request.latency).sum();
            total.as_secs_f64() / self.requests(outcome).count() as f64
        };
        match measure {
            Measure::Goodput => self.goodput(),
            Measure::MeanLatency => mean_secs(Outcome::Completed),
            Measure::TimeToError => mean_secs(Outcome::Failed),
            Measure::Restarts => {
                self.sum(|report| counter(report, "starling_actor_restarts")) as f64
            }
        }
    }

    /// Returns the ways in which a healthy workload fares worse than with everything `off`.
    pub(super) fn check_no_worse(&self, off: &Self, wait_target: Option<Duration>) -> Vec<Failure> {
        let allowed = |percentile| off.latency(percentile).mul_f64(MAX_LATENCY_RATIO);
        let tail = match wait_target {
            Some(target) => {
                (self.latency(100) > target + allowed(100)).then_some(Failure::WaitTarget)
            }
            None => (self.latency(99) > allowed(99)).then_some(Failure::TailLatency),
        };

        itertools::chain!(
            self.check_invariants(),
            self.check_goodput(off),
            self.find_increase(off, errors).map(Failure::Errors),
            self.find_increase(off, ejections).map(Failure::Ejections),
            tail,
        )
        .collect()
    }

    /// Returns the reasons why `mechanism` does not win against the trials `without` it.
    pub(super) fn check_win(
        &self,
        without: &Self,
        mechanism: Mechanism,
        measure: Measure,
    ) -> Vec<Failure> {
        let has_gained = match measure {
            Measure::Goodput => self.goodput() > MIN_GAIN * without.goodput(),
            _ => MIN_GAIN * self.measure(measure) < without.measure(measure),
        };
        let is_idle = self.sum(|report| interventions(report, mechanism)) == 0;

        itertools::chain!(
            self.check_invariants().or(without.check_invariants()),
            // Refusing every request would improve the other measures.
            self.check_goodput(without),
            is_idle.then_some(Failure::NoIntervention),
            (!has_gained).then_some(Failure::NoGain),
        )
        .collect()
    }

    fn check_invariants(&self) -> Option<Failure> {
        let mut reports = self.0.iter().enumerate();
        reports.find_map(|(seed, report)| Some(Failure::Violation(seed, report.violation.clone()?)))
    }

    fn check_goodput(&self, baseline: &Self) -> Option<Failure> {
        if baseline.goodput() == 0.0 {
            return Some(Failure::EmptyBaseline);
        }
        (self.goodput() < MIN_GOODPUT_RATIO * baseline.goodput()).then_some(Failure::Goodput)
    }

    /// If the sum of `count` exceeds the baseline's, returns a seed that shows the increase.
    fn find_increase(&self, baseline: &Self, count: fn(&Report) -> u64) -> Option<usize> {
        let mut pairs = self.0.iter().zip(&baseline.0);
        let seed = pairs.position(|(own, other)| count(own) > count(other));
        seed.filter(|_| self.sum(count) > baseline.sum(count))
    }
}
