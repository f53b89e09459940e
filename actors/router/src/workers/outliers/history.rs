//! Counts of a worker's requests and their symptoms over the last minute.
//!
//! A symptom counts toward the second in which its request was *dispatched*. Counted at completion,
//! a worker that has just joined would seem to give only short answers.

use std::collections::VecDeque;
use std::ops::{Add, Sub};
use std::time::Duration;

use starling_protocol::health::Symptom;
use strum::VariantArray;

pub(super) const RETENTION: Duration = Duration::from_secs(60);

/// Returns whether two symptoms can have one cause. An output that never stops may count as a delay
/// before it reaches its limit.
pub(super) fn are_alike(a: Symptom, b: Symptom) -> bool {
    let takes_long = |symptom| matches!(symptom, Symptom::Delays | Symptom::LongOutputs);
    a == b || (takes_long(a) && takes_long(b))
}

#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Counts {
    pub(super) requests: u32,
    /// Every failure, including those that may be the request's fault.
    pub(super) failures: u32,
    /// The requests that may be compared with those of other workers.
    pub(super) samples: u32,
    /// The samples that stopped before a token limit that allowed a long output.
    pub(super) stops_below_high_limit: u32,
    symptoms: [u32; Symptom::VARIANTS.len()],
}

impl Counts {
    pub(super) fn add_symptom(&mut self, symptom: Symptom) {
        self.symptoms[symptom as usize] += 1;
    }

    pub(super) fn proportion(&self, symptom: Symptom) -> Proportion {
        // Routing depends on the token limit, so workers get different shares of the high ones. A long
        // output that was not counted, such as a repetition, must not pass for a normal one.
        let trials = match symptom {
            Symptom::LongOutputs => self.symptoms[symptom as usize] + self.stops_below_high_limit,
            _ => self.samples,
        };
        Proportion {
            hits: self.symptoms[symptom as usize].min(trials),
            trials,
        }
    }
}

impl Add for Counts {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self {
            requests: self.requests + other.requests,
            failures: self.failures + other.failures,
            samples: self.samples + other.samples,
            stops_below_high_limit: self.stops_below_high_limit + other.stops_below_high_limit,
            symptoms: std::array::from_fn(|index| self.symptoms[index] + other.symptoms[index]),
        }
    }
}

impl Sub for Counts {
    type Output = Self;

    fn sub(self, other: Self) -> Self {
        Self {
            requests: self.requests - other.requests,
            failures: self.failures - other.failures,
            samples: self.samples - other.samples,
            stops_below_high_limit: self.stops_below_high_limit - other.stops_below_high_limit,
            symptoms: std::array::from_fn(|index| self.symptoms[index] - other.symptoms[index]),
        }
    }
}

/// How many requests of a sample showed a symptom.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct Proportion {
    pub(super) hits: u32,
    pub(super) trials: u32,
}

impl Proportion {
    pub(super) fn rate(self) -> f64 {
        f64::from(self.hits) / f64::from(self.trials.max(1))
    }

    /// Returns the log-likelihood ratio of the observed rate against `expected_rate`.
    pub(super) fn surprise(self, expected_rate: f64) -> f64 {
        let term = |count: u32, observed: f64, expected: f64| match count {
            0 => 0.0,
            _ => f64::from(count) * (observed / expected).ln(),
        };
        let rate = self.rate();
        term(self.hits, rate, expected_rate)
            + term(self.trials - self.hits, 1.0 - rate, 1.0 - expected_rate)
    }

    /// Returns the log-likelihood ratio of two different rates against a common one: half of the
    /// G statistic of the 2×2 table.
    pub(super) fn evidence_of_difference(self, other: Self) -> f64 {
        let pooled = Self {
            hits: self.hits + other.hits,
            trials: self.trials + other.trials,
        };
        self.surprise(pooled.rate()) + other.surprise(pooled.rate())
    }
}

/// Counts by second, oldest first. Seconds without a request are left out.
#[derive(Debug, Default)]
pub(super) struct History(VecDeque<(u64, Counts)>);

impl History {
    pub(super) fn current(&mut self, now: Duration) -> &mut Counts {
        let second = now.as_secs();
        if self.0.back().is_none_or(|(last, _)| *last < second) {
            let first = now.saturating_sub(RETENTION).as_secs();
            self.0.retain(|(other, _)| *other >= first);
            self.0.push_back((second, Counts::default()));
        }
        let last = self.0.len() - 1;
        &mut self.0[last].1
    }

    /// Returns the counts of the last second up to `time` that had a request.
    pub(super) fn at(&mut self, time: Duration) -> Option<&mut Counts> {
        let mut newest_first = self.0.iter_mut().rev();
        let (_, counts) = newest_first.find(|(second, _)| *second <= time.as_secs())?;
        Some(counts)
    }

    pub(super) fn since(&self, time: Duration) -> Counts {
        let newest_first = self.0.iter().rev();
        let recent = newest_first.take_while(|(second, _)| *second >= time.as_secs());
        recent.fold(Counts::default(), |sum, (_, counts)| sum + *counts)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_outputs_are_compared_only_with_outputs_that_stopped_below_a_high_limit() {
        let mut counts = Counts {
            samples: 100,
            ..Counts::default()
        };
        counts.add_symptom(Symptom::LongOutputs);
        assert_eq!(counts.proportion(Symptom::LongOutputs).rate(), 1.0);

        counts.stops_below_high_limit = 3;
        assert_eq!(counts.proportion(Symptom::LongOutputs).rate(), 0.25);
    }
}
