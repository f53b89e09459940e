//! The mean of the step rates (prefill, decode and fixed step times) that workers report.

use starling_protocol::load::StepRates;

/// Running sums of each rate over `count` workers.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct MeanRates {
    prefill_sum: f64,
    decode_sum: f64,
    step_sum: f64,
    count: usize,
    /// Workers that have measured their prefill rate.
    prefill_count: usize,
}

impl MeanRates {
    /// Replaces one worker's contribution.
    pub(crate) fn replace(&mut self, old: Option<StepRates>, new: Option<StepRates>) {
        if let Some(old) = old {
            self.add(old, -1.0);
            self.count = self.count.saturating_sub(1);
            self.prefill_count = self
                .prefill_count
                .saturating_sub(old.has_prefill_rate().into());
        }
        if let Some(new) = new {
            self.add(new, 1.0);
            self.count += 1;
            self.prefill_count += usize::from(new.has_prefill_rate());
        }
    }

    /// Returns the number of workers that have reported rates.
    pub(crate) fn count(&self) -> usize {
        self.count
    }

    /// Returns the number of workers that have reported a prefill rate.
    pub(crate) fn prefill_count(&self) -> usize {
        self.prefill_count
    }

    /// Returns the mean, or the default rates if no worker has reported any.
    pub(crate) fn mean(&self) -> StepRates {
        if self.count == 0 {
            return StepRates::default();
        }
        let count = self.count as f64;
        StepRates {
            prefill_ms_per_token: match self.prefill_count {
                0 => StepRates::default().prefill_ms_per_token,
                prefill_count => self.prefill_sum / prefill_count as f64,
            },
            decode_ms_per_sequence: self.decode_sum / count,
            step_ms: self.step_sum / count,
        }
    }

    fn add(&mut self, rates: StepRates, sign: f64) {
        self.prefill_sum += sign * rates.prefill_ms_per_token;
        self.decode_sum += sign * rates.decode_ms_per_sequence;
        self.step_sum += sign * rates.step_ms;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn similar_rates_snap_to_mean_and_outliers_do_not() {
        let with_prefill_rate = |prefill_ms_per_token| StepRates {
            prefill_ms_per_token,
            ..StepRates::default()
        };
        let mut mean_rates = MeanRates::default();
        assert_eq!(mean_rates.mean(), StepRates::default());
        [
            with_prefill_rate(0.9),
            with_prefill_rate(7.0),
            with_prefill_rate(1.0),
        ]
        .into_iter()
        .for_each(|rates| mean_rates.replace(None, Some(rates)));
        mean_rates.replace(Some(with_prefill_rate(7.0)), Some(with_prefill_rate(1.1)));
        let mean = mean_rates.mean();
        assert!((mean.prefill_ms_per_token - 1.0).abs() < 1e-9);
        assert_eq!(
            with_prefill_rate(0.9).snap_to(mean),
            with_prefill_rate(1.1).snap_to(mean)
        );
        assert_eq!(with_prefill_rate(0.1).snap_to(mean), with_prefill_rate(0.1));
    }
}
