//! Estimates routing regret: the TTFT that a better choice of worker would have saved.
//!
//! One in [`SAMPLE_INTERVAL`] decisions is tracked. Each unselected candidate gets a hindsight
//! TTFT: what the request would have seen there, predicted from that worker's first load report
//! after the decision. When the request completes, in milliseconds:
//!
//! ```text
//! error  = actual TTFT - predicted TTFT
//! bias   = EWMA(error)
//! regret = max(0, actual TTFT - bias - lowest hindsight TTFT)
//! ```
//!
//! Subtracting the bias removes delays that are the same on every worker, such as the network. The
//! result is approximate, for three reasons: the load report includes requests that arrived later;
//! cache hits and onboarding times (for loading offloaded blocks) are as of the decision; and
//! candidates that do not report before the request completes are ignored.

use std::collections::VecDeque;
use std::time::Duration;

use crate::request::ReservationId;
use crate::stats::moving_average::MovingAverage;
use crate::workers::table::WorkerSlot;

/// One in this many decisions is sampled.
pub const SAMPLE_INTERVAL: u64 = 16;
const MAX_TRACKED: usize = 64;

/// EWMAs over the sampled decisions, in milliseconds.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct RegretStats {
    /// The number of completed samples.
    pub decisions: u64,
    /// Absolute error of the TTFT prediction.
    pub error_ms: f64,
    /// Actual minus predicted TTFT.
    pub bias_ms: f64,
    /// TTFT that the best alternative would have saved.
    pub regret_ms: f64,
}

/// The work a candidate would have done for the prompt.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct PrefillWork {
    pub(crate) prefill_tokens: u32,
    pub(crate) onboard_ms: f64,
}

#[derive(Debug, Clone, Copy)]
struct Alternative {
    slot: WorkerSlot,
    work: PrefillWork,
    /// `None` until the worker's first load report after the decision.
    hindsight_ttft_ms: Option<f64>,
}

#[derive(Debug)]
struct TrackedDecision {
    reservation: ReservationId,
    decided_at: Duration,
    predicted_ms: f64,
    alternatives: Vec<Alternative>,
}

#[derive(Debug, Default)]
pub(crate) struct RegretEstimator {
    tracked: VecDeque<TrackedDecision>,
    /// For each worker slot, the number of tracked alternatives that await that worker's next load
    /// report.
    pending_reports: Vec<u32>,
    num_samples: u64,
    error_ms: MovingAverage,
    bias_ms: MovingAverage,
    regret_ms: MovingAverage,
}

impl RegretEstimator {
    /// Starts tracking a decision, evicting the oldest at the limit.
    pub(crate) fn track(
        &mut self,
        reservation: ReservationId,
        decided_at: Duration,
        predicted_ms: f64,
        alternatives: impl Iterator<Item = (WorkerSlot, PrefillWork)>,
    ) {
        let mut buffer = Vec::new();
        if self.tracked.len() >= MAX_TRACKED
            && let Some(oldest) = self.tracked.pop_front()
        {
            self.cancel_pending(&oldest.alternatives);
            buffer = oldest.alternatives;
            buffer.clear();
        }

        buffer.extend(alternatives.map(|(slot, work)| Alternative {
            slot,
            work,
            hindsight_ttft_ms: None,
        }));
        for alternative in &buffer {
            if self.pending_reports.len() <= alternative.slot {
                self.pending_reports.resize(alternative.slot + 1, 0);
            }
            self.pending_reports[alternative.slot] += 1;
        }

        self.tracked.push_back(TrackedDecision {
            reservation,
            decided_at,
            predicted_ms,
            alternatives: buffer,
        });
    }

    /// Computes the worker's hindsight TTFTs. `predict_ttft_ms` takes a prefill token count and
    /// excludes onboarding.
    pub(crate) fn on_load_report(
        &mut self,
        slot: WorkerSlot,
        now: Duration,
        predict_ttft_ms: impl Fn(u32) -> f64,
    ) {
        if matches!(self.pending_reports.get(slot), None | Some(0)) {
            return;
        }
        let decisions = self.tracked.iter_mut();
        let earlier = decisions.filter(|decision| decision.decided_at < now);
        for alternative in earlier.flat_map(|decision| &mut decision.alternatives) {
            if alternative.slot == slot && alternative.hindsight_ttft_ms.is_none() {
                let ttft_ms = predict_ttft_ms(alternative.work.prefill_tokens);
                alternative.hindsight_ttft_ms = Some(ttft_ms + alternative.work.onboard_ms);
                self.pending_reports[slot] -= 1;
            }
        }
    }

    pub(crate) fn remove_worker(&mut self, slot: WorkerSlot) {
        for decision in &mut self.tracked {
            decision
                .alternatives
                .retain(|alternative| alternative.slot != slot);
        }
        if let Some(pending_reports) = self.pending_reports.get_mut(slot) {
            *pending_reports = 0;
        }
    }

    /// Returns the regret in milliseconds if the decision was tracked and an alternative has
    /// reported.
    pub(crate) fn record_outcome(
        &mut self,
        reservation: ReservationId,
        ttft_ms: f64,
    ) -> Option<f64> {
        let index = self
            .tracked
            .iter()
            .position(|decision| decision.reservation == reservation)?;
        let decision = self.tracked.remove(index)?;
        self.cancel_pending(&decision.alternatives);

        let error = ttft_ms - decision.predicted_ms;
        self.num_samples += 1;
        self.bias_ms.record(error);
        self.error_ms.record(error.abs());

        let best = decision
            .alternatives
            .iter()
            .filter_map(|alternative| alternative.hindsight_ttft_ms)
            .min_by(f64::total_cmp)?;
        let regret = (ttft_ms - self.bias_ms.mean()? - best).max(0.0);
        self.regret_ms.record(regret);
        Some(regret)
    }

    pub(crate) fn stats(&self) -> RegretStats {
        RegretStats {
            decisions: self.num_samples,
            error_ms: self.error_ms.mean().unwrap_or(0.0),
            bias_ms: self.bias_ms.mean().unwrap_or(0.0),
            regret_ms: self.regret_ms.mean().unwrap_or(0.0),
        }
    }

    fn cancel_pending(&mut self, alternatives: &[Alternative]) {
        for alternative in alternatives {
            if alternative.hindsight_ttft_ms.is_none()
                && let Some(pending_reports) = self.pending_reports.get_mut(alternative.slot)
            {
                *pending_reports = pending_reports.saturating_sub(1);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    const fn prefill_work(prefill_tokens: u32) -> PrefillWork {
        PrefillWork {
            prefill_tokens,
            onboard_ms: 0.0,
        }
    }

    #[test]
    fn hindsight_ttft_includes_onboarding() {
        for (onboard_ms, expected) in [(0.0, 15.0), (6.0, 9.0), (100.0, 0.0)] {
            let mut estimator = RegretEstimator::default();
            estimator.track(
                ReservationId(1),
                ms(1),
                25.0,
                [(
                    1,
                    PrefillWork {
                        prefill_tokens: 10,
                        onboard_ms,
                    },
                )]
                .into_iter(),
            );
            estimator.on_load_report(1, ms(2), f64::from);
            assert_eq!(
                estimator.record_outcome(ReservationId(1), 25.0),
                Some(expected),
                "{onboard_ms} ms to load"
            );
        }
    }

    #[test]
    fn regret_uses_first_report_after_decision() {
        let mut estimator = RegretEstimator::default();
        // A constant 5 ms error is bias, not regret.
        for index in 0..200 {
            let reservation = ReservationId(index);
            estimator.track(
                reservation,
                ms(index * 10),
                20.0,
                [(1, prefill_work(100))].into_iter(),
            );
            estimator.on_load_report(1, ms(index * 10), |_| 0.0);
            estimator.on_load_report(1, ms(index * 10 + 1), |tokens| f64::from(tokens) * 0.5);
            estimator.on_load_report(1, ms(index * 10 + 2), |_| 0.0);
            assert_eq!(
                estimator.record_outcome(reservation, 25.0),
                Some(0.0),
                "only the first report after the decision counts"
            );
        }

        assert!(
            (estimator.stats().bias_ms - 5.0).abs() < 1e-6
                && (estimator.stats().error_ms - 5.0).abs() < 1e-6
        );

        let reservation = ReservationId(300);
        estimator.track(
            reservation,
            ms(5_000),
            20.0,
            [
                (0, prefill_work(7)),
                (1, prefill_work(10)),
                (2, prefill_work(10)),
            ]
            .into_iter(),
        );
        estimator.on_load_report(1, ms(5_001), f64::from);
        estimator.on_load_report(2, ms(5_001), |_| 15.0);

        let regret = estimator
            .record_outcome(reservation, 25.0)
            .expect("two alternatives reported");
        assert!((regret - 10.0).abs() < 1e-6, "{regret}");
        assert!(estimator.stats().regret_ms > 0.0 && estimator.stats().decisions == 201);
    }

    #[test]
    fn tracking_is_bounded_and_cleaned_up() {
        let mut estimator = RegretEstimator::default();
        for index in 0..1_000 {
            estimator.track(
                ReservationId(index),
                ms(index),
                1.0,
                (0..4).map(|slot| (slot, prefill_work(1))),
            );
        }

        assert_eq!(
            (
                estimator.tracked.len(),
                estimator.pending_reports.as_slice()
            ),
            (MAX_TRACKED, [64; 4].as_slice())
        );
        assert_eq!(
            estimator.record_outcome(ReservationId(3), 1.0),
            None,
            "evicted"
        );

        estimator.remove_worker(3);
        for index in 0..1_000 {
            assert_eq!(
                estimator.record_outcome(ReservationId(index), 1.0),
                None,
                "no alternative reported"
            );
        }
        assert_eq!(
            (
                estimator.tracked.len(),
                estimator.pending_reports.as_slice()
            ),
            (0, [0; 4].as_slice())
        );
    }
}
