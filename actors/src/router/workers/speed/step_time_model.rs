//! Learns an engine's step time by exponentially weighted least squares.
//!
//! For a step that samples `d` tokens and prefills `p`, in milliseconds:
//!
//! ```text
//! decode  = step_ms + decode_ms_per_sequence * d
//! prefill = overhead + prefill_ms_per_token * p    (0 if p = 0)
//! ```
//!
//! Decode-only steps fit the first line. The other steps fit the second, after subtracting their
//! predicted decode time. `overhead` is not reported because every worker pays it, but omitting it
//! from the fit would let short prompts inflate the per-token rate tenfold. The fit converges
//! within tens of steps, so a lightly used worker reports the same rates as an identical busy one.
//!
//! Short prefills measure only the overhead, so the fitted per-token rate of a worker that mostly
//! gets cache hits would be noise. The rate is therefore bounded by the time per token of the
//! longer prefills, and is reported as 0 until there has been one.
//!
//! A change of speed would take hundreds of samples to show, which a worker that looks slow never
//! gets. A fit therefore starts over after a run of samples that all deviate in one direction.

use std::time::Duration;

use starling_protocol::load::{StepMeasurement, StepRates};

/// The effective number of samples in each regression.
const WINDOW_STEPS: f64 = 256.0;

/// Minimum prefill length for estimating the per-token rate.
const MIN_LONG_PREFILL_TOKENS: u64 = 32;

/// The largest share of a long prefill's time that the fit may attribute to overhead.
const MAX_OVERHEAD_SHARE: f64 = 0.5;

/// Steps required before rates are reported.
const MIN_STEPS: u32 = 50;
/// Fewer steps suffice if they take this long. Until then the router assumes default rates, which
/// may be wrong a hundredfold.
const MIN_SLOW_STEPS: u32 = 16;
const MIN_MEASURED_TIME: Duration = Duration::from_secs(1);

/// A sample deviates if it differs from the fit by this factor, and by [`MIN_DEVIATION_MS`].
const DEVIATION_RATIO: f64 = 1.7;
const MIN_DEVIATION_MS: f64 = 2.0;
/// The lengths of the runs that restart a fit. Contention can only slow a prefill down, so few fast
/// ones are needed.
const DECODE_RUN: usize = 16;
const SLOW_PREFILL_RUN: usize = 4;
const FAST_PREFILL_RUN: usize = 2;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Deviation {
    Slower,
    Faster,
}

fn exceeds(ms: f64, reference_ms: f64) -> bool {
    ms > (reference_ms * DEVIATION_RATIO).max(reference_ms + MIN_DEVIATION_MS)
}

/// Holds deviating samples back until it is clear whether the speed has changed.
#[derive(Debug, Default)]
struct ChangeDetector {
    direction: Option<Deviation>,
    run: Vec<(f64, f64)>,
}

impl ChangeDetector {
    /// Passes the samples that are no longer held back to `fits`, which start over first if `sample`
    /// completes a run of `run_length`.
    fn observe(
        &mut self,
        sample: (f64, f64),
        deviation: Option<Deviation>,
        run_length: usize,
        fits: &mut [&mut LinearRegression],
    ) {
        let release = |run: &mut Vec<(f64, f64)>, fits: &mut [&mut LinearRegression]| {
            for (x, y) in run.drain(..) {
                fits.iter_mut().for_each(|fit| fit.observe(x, y));
            }
        };
        if std::mem::replace(&mut self.direction, deviation) != deviation {
            release(&mut self.run, fits);
        }

        self.run.push(sample);
        if deviation.is_some() {
            if self.run.len() < run_length {
                return;
            }
            fits.iter_mut()
                .for_each(|fit| **fit = LinearRegression::default());
        }
        release(&mut self.run, fits);
    }
}

/// Exponentially decayed sums for a least-squares fit.
#[derive(Debug, Default)]
struct LinearRegression {
    weight: f64,
    x: f64,
    y: f64,
    xx: f64,
    xy: f64,
}

impl LinearRegression {
    fn observe(&mut self, x: f64, y: f64) {
        let decay = 1.0 - 1.0 / WINDOW_STEPS;
        self.weight = self.weight * decay + 1.0;
        self.x = self.x * decay + x;
        self.y = self.y * decay + y;
        self.xx = self.xx * decay + x * x;
        self.xy = self.xy * decay + x * y;
    }

    /// Returns the non-negative intercept and slope. The slope is regularized toward
    /// `prior_slope(mean_x, mean_y)`, which dominates when `x` barely varies.
    fn fit(&self, prior_slope: impl Fn(f64, f64) -> f64) -> (f64, f64) {
        if self.weight <= 0.0 {
            return (0.0, 0.0);
        }
        let x = self.x / self.weight;
        let y = self.y / self.weight;
        let variance = (self.xx / self.weight - x * x).max(0.0);
        let covariance = self.xy / self.weight - x * y;
        // The prior and the data have equal weight when the standard deviation of `x` is 5% of its
        // mean.
        let prior_weight = (x / 20.0).powi(2).max(1e-9);
        let slope =
            ((covariance + prior_weight * prior_slope(x, y)) / (variance + prior_weight)).max(0.0);
        let intercept = y - slope * x;
        if intercept >= 0.0 {
            (intercept, slope)
        } else {
            (0.0, self.slope_through_origin())
        }
    }

    fn mean_x(&self) -> Option<f64> {
        (self.weight > 0.0).then(|| self.x / self.weight)
    }

    /// Returns the slope of the fit with no intercept, or 0 without samples.
    fn slope_through_origin(&self) -> f64 {
        (self.xy / self.xx.max(1e-9)).max(0.0)
    }
}

/// An online estimator of an engine's prefill and decode rates.
#[derive(Debug, Default)]
pub struct StepTimeModel {
    decode: LinearRegression,
    prefill: LinearRegression,
    long_prefill: LinearRegression,
    decode_changes: ChangeDetector,
    prefill_changes: ChangeDetector,
    steps: u32,
    measured_time: Duration,
}

impl StepTimeModel {
    /// Creates a model that reports rates at once, from steps that were chosen to measure them.
    pub fn calibrated(steps: impl IntoIterator<Item = StepMeasurement>) -> Self {
        let mut model = Self::default();
        steps.into_iter().for_each(|step| model.observe(step));
        model.steps = MIN_STEPS;
        model
    }

    /// Returns the fitted rates, or `None` until enough steps have been observed.
    pub fn rates(&self) -> Option<StepRates> {
        let min_steps = if self.measured_time >= MIN_MEASURED_TIME {
            MIN_SLOW_STEPS
        } else {
            MIN_STEPS
        };
        (self.steps >= min_steps).then(|| self.fit_rates())
    }

    /// Adds a sample. Empty steps are ignored.
    pub fn observe(&mut self, step: StepMeasurement) {
        if step.prefill_tokens == 0 && step.sampled_tokens == 0 {
            return;
        }
        self.steps = self.steps.saturating_add(1);
        self.measured_time = self.measured_time.saturating_add(step.duration);
        // Token counts of a step are small; the conversions are exact.
        let prefill_tokens = step.prefill_tokens as f64;
        let sampled_tokens = step.sampled_tokens as f64;
        let duration_ms = step.duration.as_secs_f64() * 1_000.0;
        if step.prefill_tokens == 0 {
            let sample = (sampled_tokens, duration_ms);
            let deviation = self.decode_deviation(sample);
            let fits = &mut [&mut self.decode];
            return self
                .decode_changes
                .observe(sample, deviation, DECODE_RUN, fits);
        }

        let (intercept, slope) = self.decode_line();
        let residual_ms = (duration_ms - intercept - slope * sampled_tokens).max(0.0);
        if step.prefill_tokens < MIN_LONG_PREFILL_TOKENS {
            return self.prefill.observe(prefill_tokens, residual_ms);
        }

        let sample = (prefill_tokens, residual_ms);
        let deviation = self.prefill_deviation(sample, step.sampled_tokens <= 1);
        let run_length = match deviation {
            Some(Deviation::Faster) => FAST_PREFILL_RUN,
            _ => SLOW_PREFILL_RUN,
        };
        let fits = &mut [&mut self.prefill, &mut self.long_prefill];
        self.prefill_changes
            .observe(sample, deviation, run_length, fits);
    }

    fn decode_deviation(&self, (batch_size, ms): (f64, f64)) -> Option<Deviation> {
        let usual_size = self.decode.mean_x().filter(|_| self.steps > MIN_STEPS)?;
        let (intercept, slope) = self.decode_line();
        let predicted_ms = intercept + slope * batch_size;
        if exceeds(predicted_ms, ms) {
            return Some(Deviation::Faster);
        }
        // The slope may be unknown, in which case a much larger batch is slower than predicted.
        (exceeds(ms, predicted_ms) && batch_size <= 2.0 * usual_size + 2.0)
            .then_some(Deviation::Slower)
    }

    /// Only a prefill that ran alone counts as fast: in a batch, a remote engine's first tokens
    /// arrive together, and all but one seem to take no time.
    fn prefill_deviation(&self, (tokens, ms): (f64, f64), is_alone: bool) -> Option<Deviation> {
        let usual_tokens = self
            .long_prefill
            .mean_x()
            .filter(|_| self.steps > MIN_STEPS)?;
        if is_alone && exceeds(tokens * self.fit_rates().prefill_ms_per_token, ms) {
            return Some(Deviation::Faster);
        }
        // The overhead may be unknown, in which case a much shorter prompt is slower than predicted.
        let predicted_ms = tokens * self.long_prefill.slope_through_origin();
        (exceeds(ms, predicted_ms) && 2.0 * tokens >= usual_tokens).then_some(Deviation::Slower)
    }

    fn decode_line(&self) -> (f64, f64) {
        // With a constant batch size, attribute all time to the intercept.
        self.decode.fit(|_, _| 0.0)
    }

    fn fit_rates(&self) -> StepRates {
        let (step_ms, decode_ms_per_sequence) = self.decode_line();
        // With a constant prompt length, attribute all time to the slope.
        let (_, slope) = self.prefill.fit(|x, y| y / x.max(1.0));
        let max_slope = self.long_prefill.slope_through_origin();
        StepRates {
            prefill_ms_per_token: slope.clamp(max_slope * (1.0 - MAX_OVERHEAD_SHARE), max_slope),
            decode_ms_per_sequence,
            step_ms,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn step(ms: f64, prefill_tokens: u64, sampled_tokens: u64) -> StepMeasurement {
        StepMeasurement {
            duration: Duration::from_secs_f64(ms / 1_000.0),
            prefill_tokens,
            sampled_tokens,
        }
    }

    #[test]
    fn mixed_steps_recover_all_rates() {
        let mut model = StepTimeModel::default();
        for index in 0..4_000u64 {
            let prefill_tokens = (index % 3) * 100;
            let sampled_tokens = 1 + index % 8;
            model.observe(step(
                7.0 + 0.25 * prefill_tokens as f64 + 0.5 * sampled_tokens as f64,
                prefill_tokens,
                sampled_tokens,
            ));
        }
        let rates = model.rates().expect("enough steps");
        assert!((rates.step_ms - 7.0).abs() < 0.2, "{rates:?}");
        assert!(
            (rates.prefill_ms_per_token - 0.25).abs() < 0.01,
            "{rates:?}"
        );
        assert!(
            (rates.decode_ms_per_sequence - 0.5).abs() < 0.05,
            "{rates:?}"
        );
    }

    /// Simulates a short prompt in 1 of 5 steps and a long one in 1 of 15, with 16 ms of prefill
    /// overhead.
    fn run_conversations(model: &mut StepTimeModel, steps: u64) {
        for index in 0..steps {
            let sampled_tokens = 5 + index * 7 % 15;
            let prefill_tokens = match index % 30 {
                0 | 15 => 1_200 + index * 37 % 1_800,
                1 | 7 | 11 | 16 | 21 | 26 => 50 + index * 13 % 100,
                _ => 0,
            };
            let overhead_ms = if prefill_tokens > 0 { 16.0 } else { 0.0 };
            model.observe(step(
                6.0 + overhead_ms + 0.015 * prefill_tokens as f64 + 0.1 * sampled_tokens as f64,
                prefill_tokens,
                sampled_tokens,
            ));
        }
    }

    #[test]
    fn short_prompts_do_not_inflate_prefill_rate() {
        let mut model = StepTimeModel::default();
        run_conversations(&mut model, 1_500);
        let rates = model.rates().expect("enough steps");
        assert!(
            (0.0148..0.0155).contains(&rates.prefill_ms_per_token),
            "{rates:?}"
        );
        assert!((rates.step_ms - 6.0).abs() < 0.3, "{rates:?}");
        assert!(
            (rates.decode_ms_per_sequence - 0.1).abs() < 0.02,
            "{rates:?}"
        );
    }

    #[test]
    fn rates_converge_within_min_steps() {
        let mut lightly_used = StepTimeModel::default();
        let mut heavily_used = StepTimeModel::default();
        run_conversations(&mut lightly_used, u64::from(MIN_STEPS));
        run_conversations(&mut heavily_used, 5_000);
        let lightly_used = lightly_used.rates().expect("enough steps");
        let heavily_used = heavily_used.rates().expect("enough steps");
        assert_eq!(
            lightly_used.snap_to(heavily_used),
            heavily_used,
            "{lightly_used:?}"
        );
    }

    #[test]
    fn decode_steps_do_not_decay_prefill_rate() {
        let mut model = StepTimeModel::default();
        run_conversations(&mut model, 600);
        let before = model.rates().expect("enough steps");
        (0..20_000u32).for_each(|index| {
            model.observe(step(
                6.0 + 0.1 * f64::from(index % 9),
                0,
                u64::from(index % 9).max(1),
            ))
        });
        let after = model.rates().expect("enough steps");
        assert!(
            (before.prefill_ms_per_token - after.prefill_ms_per_token).abs() < 1e-9,
            "{before:?} {after:?}"
        );
    }

    /// Simulates cache hits that leave 1 to 31 tokens, with times that fall as the length grows.
    fn run_cache_hits(model: &mut StepTimeModel, steps: u64) {
        for index in 0..steps {
            let prefill_tokens = 1 + index % 31;
            model.observe(step(80.0 - prefill_tokens as f64, prefill_tokens, 1));
            model.observe(step(6.0, 0, 1));
        }
    }

    #[test]
    fn short_prefills_alone_leave_prefill_rate_unmeasured() {
        let mut model = StepTimeModel::default();
        (0..100).for_each(|_| model.observe(step(50.0, 1, 1)));
        assert!(!model.rates().expect("enough steps").has_prefill_rate());
    }

    #[test]
    fn cache_hits_do_not_erase_prefill_rate() {
        let mut model = StepTimeModel::default();
        model.observe(step(1_000.0, 1_000, 1));
        run_cache_hits(&mut model, 5_000);
        let rate = model.rates().expect("enough steps").prefill_ms_per_token;
        assert!((0.49..=1.0).contains(&rate), "{rate}");
    }

    #[test]
    fn constant_steps_fit_total_time() {
        let mut model = StepTimeModel::default();
        for _ in 0..500 {
            model.observe(step(30.0, 0, 1));
        }
        let rates = model.rates().expect("enough steps");
        assert!(
            (rates.step_ms + rates.decode_ms_per_sequence - 30.0).abs() < 0.1,
            "{rates:?}"
        );
    }

    #[test]
    fn change_of_decode_speed_shows_within_one_response() {
        let mut model = StepTimeModel::default();
        (0..1_000).for_each(|_| model.observe(step(20.0, 0, 1)));

        for step_ms in [60.0, 20.0] {
            (0..DECODE_RUN).for_each(|_| model.observe(step(step_ms, 0, 1)));
            let rates = model.rates().expect("enough steps");
            assert!((rates.step_ms - step_ms).abs() < 0.1, "{rates:?}");
        }
    }

    #[test]
    fn two_fast_prefills_undo_a_slow_one() {
        let mut model = StepTimeModel::default();
        (0..100).for_each(|_| model.observe(step(20.0, 0, 1)));
        let mut prefill = |ms| {
            model.observe(step(20.0 + ms, 1_000, 1));
            model.rates().expect("enough steps").prefill_ms_per_token
        };

        let rates = [50.0, 3_000.0, 50.0, 50.0, 50.0].map(&mut prefill);

        assert!(
            rates[2] > 0.5 && (rates[4] - 0.05).abs() < 0.001,
            "{rates:?}"
        );
    }

    #[test]
    fn no_rates_before_min_steps() {
        let mut model = StepTimeModel::default();
        (1..MIN_STEPS).for_each(|_| model.observe(step(1.0, 0, 1)));
        assert_eq!(model.rates(), None);
        model.observe(step(1.0, 0, 1));
        assert!(model.rates().is_some());
    }

    #[test]
    fn rates_stay_finite_and_not_negative() {
        let mut model = StepTimeModel::default();
        for (ms, prefill_tokens, sampled_tokens) in [
            (0.0, 0, 0),
            (0.0, 1, 1_000_000),
            (1.0, 0, 1),
            (5_000.0, 1, 0),
            (0.0, 9, 9),
        ] {
            model.observe(step(ms, prefill_tokens, sampled_tokens));
            let rates = model.fit_rates();
            for rate in [
                rates.step_ms,
                rates.prefill_ms_per_token,
                rates.decode_ms_per_sequence,
            ] {
                assert!(rate.is_finite() && rate >= 0.0, "{rates:?}");
            }
        }
    }
}
