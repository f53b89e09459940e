//! An exponentially decayed sum of the work assigned to each worker.
//!
//! The default routing policy uses it to choose among workers of similar cost. This evens out
//! imbalance from long conversations and cache affinity that instantaneous load does not show.

use std::time::Duration;

use starling_protocol::load::StepRates;

use super::table::WorkerSlot;

const TIME_CONSTANT: Duration = Duration::from_secs(60);
/// The maximum cost of an output token, in prefill tokens.
const MAX_DECODE_COST_RATIO: f64 = 100.0;
/// Sums are renormalized when the weight of new work exceeds this.
const MAX_WEIGHT: f64 = 1e9;

/// Returns a request's work in prefill-token equivalents. Milliseconds are not used because the
/// default rates, which apply until a worker is measured, would overstate early work by about 100
/// times.
pub(crate) fn work_tokens(rates: StepRates, prefill_tokens: u64, output_tokens: f64) -> f64 {
    let ratio = rates.decode_ms_per_sequence / rates.prefill_ms_per_token.max(1e-9);
    // Token counts stay far below 2^52, so the cast is exact.
    prefill_tokens as f64 + output_tokens * ratio.min(MAX_DECODE_COST_RATIO)
}

/// Decayed work per worker slot (row in the worker table). Uses forward decay: instead of shrinking
/// old sums, new work gets a weight that grows with time. The ranking is the same, and idle workers
/// need no updates.
#[derive(Debug, Default)]
pub(crate) struct DecayedLoad {
    sums: Vec<f64>,
    total: f64,
    /// The time at which new work had weight 1.
    landmark: Duration,
}

impl DecayedLoad {
    /// Adds a slot at the mean load, so that a new worker does not win every tie.
    pub(crate) fn push_slot(&mut self) {
        let mean = self.mean();
        self.sums.push(mean);
        self.total += mean;
    }

    /// Resets a reused slot to the mean load.
    pub(crate) fn reset_slot(&mut self, slot: WorkerSlot) {
        let mean = self.mean();
        self.total += mean - self.sums[slot];
        self.sums[slot] = mean;
    }

    pub(crate) fn raise_to_max(&mut self, slot: WorkerSlot) {
        let max = self.sums.iter().copied().fold(0.0, f64::max);
        self.total += max - self.sums[slot];
        self.sums[slot] = max;
    }

    pub(crate) fn add(&mut self, slot: WorkerSlot, work: f64, now: Duration) {
        let weight =
            (now.saturating_sub(self.landmark).as_secs_f64() / TIME_CONSTANT.as_secs_f64()).exp();
        if weight > MAX_WEIGHT {
            self.sums.iter_mut().for_each(|sum| *sum /= weight);
            self.total = self.sums.iter().sum();
            self.landmark = now;
            return self.add(slot, work, now);
        }
        self.sums[slot] += work * weight;
        self.total += work * weight;
    }

    /// Returns a sort key that increases with load.
    pub(crate) fn rank(&self, slot: WorkerSlot) -> u64 {
        // Non-negative floats sort like their bit patterns.
        self.sums[slot].max(0.0).to_bits()
    }

    fn mean(&self) -> f64 {
        if self.sums.is_empty() {
            0.0
        } else {
            (self.total / self.sums.len() as f64).max(0.0)
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn with_workers(workers: usize) -> DecayedLoad {
        let mut load = DecayedLoad::default();
        (0..workers).for_each(|_| load.push_slot());
        load
    }

    fn least_loaded(load: &DecayedLoad) -> WorkerSlot {
        (0..load.sums.len())
            .min_by_key(|slot| load.rank(*slot))
            .expect("not empty")
    }

    #[test]
    fn old_work_decays() {
        let mut load = with_workers(2);
        load.add(0, 3_000.0, Duration::ZERO);
        load.add(1, 1_000.0, TIME_CONSTANT / 2);
        assert_eq!(least_loaded(&load), 1);
        load.add(1, 1_000.0, TIME_CONSTANT * 3);
        assert_eq!(least_loaded(&load), 0, "{load:?}");
    }

    #[test]
    fn new_worker_starts_at_mean() {
        let mut load = with_workers(3);
        for (slot, work) in [(0, 100.0), (1, 200.0), (2, 600.0)] {
            load.add(slot, work, Duration::from_secs(1));
        }
        load.push_slot();
        assert_eq!(
            least_loaded(&load),
            0,
            "the new worker should not rank first: {load:?}"
        );
        assert!(
            load.rank(3) > load.rank(1) && load.rank(3) < load.rank(2),
            "{load:?}"
        );
        load.reset_slot(2);
        assert!(
            load.rank(2) < load.rank(3) + 1 && least_loaded(&load) == 0,
            "{load:?}"
        );
    }

    #[test]
    fn recovered_worker_starts_at_max() {
        let mut load = with_workers(3);
        for (slot, work) in [(0, 900.0), (1, 600.0)] {
            load.add(slot, work, Duration::from_secs(1));
        }
        load.raise_to_max(2);
        assert_eq!(load.rank(2), load.rank(0));
        assert_eq!(least_loaded(&load), 1);
    }

    #[test]
    fn output_tokens_are_weighted_by_decode_cost() {
        let rates = StepRates {
            prefill_ms_per_token: 0.02,
            decode_ms_per_sequence: 0.1,
            step_ms: 6.0,
        };
        assert!((work_tokens(rates, 100, 10.0) - 150.0).abs() < 1e-9);
        let free = StepRates {
            prefill_ms_per_token: 0.0,
            ..rates
        };
        assert!((work_tokens(free, 100, 10.0) - 1_100.0).abs() < 1e-9);
    }

    proptest! {
        #[test]
        fn sums_stay_finite_and_match_reference_ranking(
            steps in proptest::collection::vec((0usize..4, 0.0f64..1e6, 0u64..2_000), 1..60),
        ) {
            let mut load = with_workers(4);
            let mut now = Duration::ZERO;
            let mut history: Vec<(usize, f64, Duration)> = Vec::new();
            for (slot, work, pause) in steps {
                now += Duration::from_secs(pause);
                load.add(slot, work, now);
                history.push((slot, work, now));
            }
            prop_assert!(load.sums.iter().all(|sum| sum.is_finite() && *sum >= 0.0));
            let mut decayed = [0.0f64; 4];
            for (slot, work, assigned_at) in history {
                decayed[slot] += work * (-(now - assigned_at).as_secs_f64() / TIME_CONSTANT.as_secs_f64()).exp();
            }
            let min = decayed.iter().copied().fold(f64::INFINITY, f64::min);
            prop_assert!(decayed[least_loaded(&load)] <= min * (1.0 + 1e-6) + 1e-6, "{decayed:?} {load:?}");
        }
    }
}
