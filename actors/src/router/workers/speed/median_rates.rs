//! The median of the step rates (prefill, decode and fixed step times) that workers report.
//!
//! Unlike a mean, it does not move toward a slow worker, which would hide that worker.

use starling_protocol::load::StepRates;

/// Returns the median of each rate, or its default if no worker has measured it.
pub(crate) fn median_rates(reported: &[StepRates]) -> StepRates {
    let default = StepRates::default();
    let all = || reported.iter();
    let prefilling = all().filter(|rates| rates.has_prefill_rate());
    let decoding = || all().filter(|rates| rates.has_decode_rates());
    StepRates {
        prefill_ms_per_token: median(prefilling.map(|rates| rates.prefill_ms_per_token))
            .unwrap_or(default.prefill_ms_per_token),
        decode_ms_per_sequence: median(decoding().map(|rates| rates.decode_ms_per_sequence))
            .unwrap_or(default.decode_ms_per_sequence),
        step_ms: median(decoding().map(|rates| rates.step_ms)).unwrap_or(default.step_ms),
    }
}

fn median(values: impl Iterator<Item = f64>) -> Option<f64> {
    let mut values: Vec<f64> = values.collect();
    values.sort_unstable_by(f64::total_cmp);
    let upper = values.get(values.len() / 2)?;
    Some(values[(values.len() - 1) / 2].midpoint(*upper))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with_step_ms(step_ms: f64) -> StepRates {
        StepRates {
            step_ms,
            ..StepRates::default()
        }
    }

    #[test]
    fn similar_rates_snap_to_the_median_and_a_slow_worker_does_not() {
        assert_eq!(median_rates(&[]), StepRates::default());

        let reported = [19.0, 60.0, 21.0, 20.0].map(with_step_ms);
        let median = median_rates(&reported);

        let snapped = reported.map(|rates| rates.snap_to(median).step_ms);
        assert_eq!(snapped, [20.5, 60.0, 20.5, 20.5]);
    }

    #[test]
    fn fast_prefill_rate_does_not_snap_to_the_median() {
        let reported = [0.1, 0.9, 1.0, 1.1, 7.0].map(|prefill_ms_per_token| StepRates {
            prefill_ms_per_token,
            ..with_step_ms(20.0)
        });
        let median = median_rates(&reported);

        let snapped = reported.map(|rates| rates.snap_to(median).prefill_ms_per_token);
        assert_eq!(snapped, [0.1, 1.0, 1.0, 1.0, 7.0]);
    }

    #[test]
    fn workers_that_never_decode_do_not_lower_the_median_step_time() {
        let prefill_only = StepRates {
            decode_ms_per_sequence: 0.0,
            ..with_step_ms(0.0)
        };
        let reported = [prefill_only, prefill_only, with_step_ms(20.0)];
        assert_eq!(median_rates(&reported).step_ms, 20.0);
    }

    #[test]
    fn noise_in_a_negligible_rate_is_ignored() {
        let [baseline, noisy] = [0.005, 0.03].map(|prefill_ms_per_token| StepRates {
            prefill_ms_per_token,
            ..with_step_ms(20.0)
        });
        assert_eq!(noisy.snap_to(baseline), baseline);
    }
}
