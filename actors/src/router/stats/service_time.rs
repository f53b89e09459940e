//! Learns how long a request takes from its dispatch, including its wait at the worker.

use std::time::Duration;

use super::moving_average::MovingAverage;

/// Times from dispatch that most requests stay below.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ServiceTime {
    /// Until the first token.
    pub first_token: Duration,
    /// Until the last token.
    pub total: Duration,
}

#[derive(Debug, Default)]
pub(crate) struct ServiceTimeModel {
    /// The part of the time to the first token that is not the request's own prefill.
    pub(crate) wait_ms: MovingAverage,
    pub(crate) itl_ms: MovingAverage,
}

impl ServiceTimeModel {
    pub(crate) fn estimate(&self, prefill: Duration, output_tokens: f64) -> ServiceTime {
        let to_duration = |ms: f64| Duration::try_from_secs_f64(ms / 1e3).unwrap_or_default();

        let first_token = prefill + to_duration(self.wait_ms.upper_estimate());
        let decode = to_duration(output_tokens * self.itl_ms.mean().unwrap_or(0.0));
        ServiceTime {
            first_token,
            total: first_token + decode,
        }
    }
}
