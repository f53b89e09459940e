//! Decides whether pulling a cached prefix is faster than recomputing it, and sets the pull
//! timeout.
//!
//! The worker rechecks the router's decision with its own rates, because the router's may be stale
//! or averaged over workers. [`starling_kv::offload`] makes the same comparison for disk reads.

use std::time::Duration;

use starling_protocol::disagg::KvTransferRate;
use starling_protocol::load::StepRates;

/// Fixed cost of a transfer: control messages, pinning the blocks on the producer and recomputing
/// the last tokens.
pub(crate) const OVERHEAD_MS: f64 = 5.0;
const MIN_TIMEOUT: Duration = Duration::from_millis(1500);
const DEFAULT_TIMEOUT: Duration = Duration::from_secs(3);
const MAX_TIMEOUT: Duration = Duration::from_secs(60);

/// Local estimates of transfer and prefill speed.
#[derive(Debug, Clone, Copy)]
pub struct PullCostModel {
    /// The block size and inbound bandwidth; `None` if unknown.
    pub link: Option<KvTransferRate>,
    /// `None` until measured.
    pub rates: Option<StepRates>,
    /// Tokens per block.
    pub block_size: u32,
    /// The token budget per step.
    pub max_num_batched_tokens: u32,
    /// Expected time for the peer to read its offload tiers, which overlaps with the transfer.
    pub onboard_ms: u32,
}

impl PullCostModel {
    /// Returns the timeout for pulling `blocks`, or `None` if recomputing is faster. Without
    /// estimates, the router's decision to pull stands.
    pub fn pull_timeout(&self, blocks: u32) -> Option<Duration> {
        let rates = self.rates.filter(StepRates::has_prefill_rate);
        let transfer_ms = self.link.and_then(|link| link.transfer_ms(blocks));
        let (Some(rates), Some(transfer_ms)) = (rates, transfer_ms) else {
            return Some(DEFAULT_TIMEOUT);
        };
        let tokens = f64::from(blocks) * f64::from(self.block_size);
        let steps = (tokens / f64::from(self.max_num_batched_tokens.max(1))).ceil();
        let compute_ms = tokens * rates.prefill_ms_per_token + steps * rates.step_ms;
        // With NaN rates this comparison is false, so the pull proceeds as if there were no
        // estimates.
        if transfer_ms.max(f64::from(self.onboard_ms)) + OVERHEAD_MS >= compute_ms {
            return None;
        }

        // Allow twice the compute time to ride out load spikes, and a long prefix its compute time.
        // Blocks received before the timeout are kept.
        let compute = Duration::try_from_secs_f64(compute_ms / 1e3).unwrap_or(DEFAULT_TIMEOUT);
        let compute = compute.min(MAX_TIMEOUT);
        Some(
            (2 * compute)
                .clamp(MIN_TIMEOUT, DEFAULT_TIMEOUT)
                .max(compute),
        )
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn cost_model(bytes_per_ms: f64, prefill_ms_per_token: f64) -> PullCostModel {
        let rates = StepRates {
            prefill_ms_per_token,
            decode_ms_per_sequence: 1.0,
            step_ms: 2.0,
        };
        let link = KvTransferRate {
            block_bytes: 1_000,
            bytes_per_ms,
        };
        PullCostModel {
            link: Some(link),
            rates: Some(rates),
            block_size: 16,
            max_num_batched_tokens: 256,
            onboard_ms: 0,
        }
    }

    #[test]
    fn slow_link_falls_back_to_recompute() {
        // 64 blocks take 64 + 5 ms to pull, or 4 steps of 2 ms plus 1,024 tokens to prefill.
        assert_eq!(
            cost_model(1_000.0, 0.01).pull_timeout(64),
            None,
            "18 ms to compute"
        );
        assert_eq!(
            cost_model(1_000.0, 0.05).pull_timeout(64),
            None,
            "59 ms to compute"
        );
        assert_eq!(
            cost_model(1_000.0, 0.1).pull_timeout(64),
            Some(MIN_TIMEOUT),
            "110 ms to compute"
        );

        assert_eq!(
            cost_model(1_000.0, 1.0).pull_timeout(64),
            Some(Duration::from_millis(2_064))
        );
        assert_eq!(
            cost_model(1_000.0, 2.0).pull_timeout(64),
            Some(DEFAULT_TIMEOUT)
        );
        assert_eq!(
            cost_model(1.0, 1.0).pull_timeout(64),
            None,
            "a link of 1 kB/s"
        );
    }

    #[test]
    fn long_prefix_has_time_to_cross_a_slow_link() {
        // 100,000 tokens take 6.25 s to pull, and 10.8 s to compute.
        let timeout = cost_model(1_000.0, 0.1).pull_timeout(6_250);

        assert_eq!(timeout.map(|timeout| timeout.as_secs()), Some(10));
    }

    #[test]
    fn slow_onboarding_falls_back_to_recompute() {
        // 110 ms to compute, 64 ms to transfer.
        let with_onboard_ms = |onboard_ms| {
            PullCostModel {
                onboard_ms,
                ..cost_model(1_000.0, 0.1)
            }
            .pull_timeout(64)
        };
        assert_eq!(
            (
                with_onboard_ms(60),
                with_onboard_ms(100),
                with_onboard_ms(106)
            ),
            (Some(MIN_TIMEOUT), Some(MIN_TIMEOUT), None)
        );
    }

    #[test]
    fn missing_estimates_default_to_pull() {
        assert_eq!(
            PullCostModel {
                rates: None,
                ..cost_model(1.0, 1.0)
            }
            .pull_timeout(64),
            Some(DEFAULT_TIMEOUT)
        );
        assert_eq!(cost_model(1.0, 0.0).pull_timeout(64), Some(DEFAULT_TIMEOUT));
        assert_eq!(cost_model(0.0, 1.0).pull_timeout(64), Some(DEFAULT_TIMEOUT));
    }

    proptest! {
        #[test]
        fn pulls_only_when_faster(
            bytes_per_ms in 0.1f64..1e6, ms in 0.0001f64..10.0, blocks in 1u32..4_000,
        ) {
            let cost_model = cost_model(bytes_per_ms, ms);
            let compute_ms = f64::from(blocks * 16) * ms + (f64::from(blocks) / 16.0).ceil() * 2.0;
            let transfer_ms = f64::from(blocks) * 1_000.0 / bytes_per_ms + OVERHEAD_MS;
            let timeout = cost_model.pull_timeout(blocks);
            prop_assert_eq!(timeout.is_some(), transfer_ms < compute_ms);
            prop_assert!(timeout.is_none_or(|wait| (MIN_TIMEOUT..=MAX_TIMEOUT).contains(&wait)));
        }
    }
}
