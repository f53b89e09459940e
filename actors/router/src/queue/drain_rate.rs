//! A time-weighted EWMA of the queue's drain rate in tokens and in requests per second.
//!
//! The estimate is discarded when the queue empties, so a rate learned under overload never rejects
//! a later request.

use std::time::Duration;

const TIME_CONSTANT_SECS: f64 = 10.0;

/// How long the queue must have been non-empty before the estimate is used.
const WARMUP_SECS: f64 = 1.0;

#[derive(Debug, Default)]
pub(super) struct DrainRate {
    /// Decayed sum of dispatched tokens.
    tokens: f64,
    /// Decayed count of dispatched requests.
    requests: f64,
    /// Decayed sum of elapsed time.
    seconds: f64,
    total_secs: f64,
    /// `None` until the first request is queued.
    last_update: Option<Duration>,
}

impl DrainRate {
    /// Starts the clock unless it is already running.
    pub(super) fn start(&mut self, now: Duration) {
        self.last_update.get_or_insert(now);
    }

    pub(super) fn record(&mut self, tokens: u64, now: Duration) {
        self.advance(now);
        self.tokens += tokens as f64;
        self.requests += 1.0;
    }

    /// Estimates the time to dispatch `tokens` in at most `requests` requests. Returns zero while the
    /// rate is unknown.
    pub(super) fn time_to_drain(&self, tokens: u64, requests: usize) -> Duration {
        if self.total_secs < WARMUP_SECS || self.tokens <= 0.0 {
            return Duration::ZERO;
        }

        // If sequence slots are the limit, the few tokens of short prompts say nothing about long ones.
        let backlog = (tokens as f64 / self.tokens).min(requests as f64 / self.requests);
        let seconds = backlog * self.seconds;
        Duration::try_from_secs_f64(seconds).unwrap_or(Duration::MAX)
    }

    /// Advances the moving average to `now`.
    pub(super) fn advance(&mut self, now: Duration) {
        let Some(last_update) = self.last_update else {
            return;
        };
        self.last_update = Some(now);
        let elapsed = now.saturating_sub(last_update).as_secs_f64();
        let decay = (-elapsed / TIME_CONSTANT_SECS).exp();
        self.tokens *= decay;
        self.requests *= decay;
        // The second term integrates the decay over the elapsed interval.
        self.seconds = self.seconds * decay + TIME_CONSTANT_SECS * (1.0 - decay);
        self.total_secs += elapsed;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn ms(value: u64) -> Duration {
        Duration::from_millis(value)
    }

    #[test]
    fn one_short_prompt_does_not_predict_minutes_for_a_few_long_ones() {
        let mut rate = DrainRate::default();
        rate.start(ms(0));
        rate.record(20, ms(1_500));
        assert!(rate.time_to_drain(4_000, 4) < ms(6_000));
    }

    #[test]
    fn tracks_changing_rate() {
        let mut rate = DrainRate::default();
        rate.start(ms(0));
        (1..=200).for_each(|step| rate.record(1_000, ms(step * 100)));
        let fast = rate.time_to_drain(10_000, 10).as_secs_f64();
        (1..=400).for_each(|step| rate.record(100, ms(20_000 + step * 100)));
        let slow = rate.time_to_drain(10_000, 100).as_secs_f64();
        assert!(
            (0.9..1.1).contains(&fast) && (7.0..11.0).contains(&slow),
            "{fast} then {slow}"
        );
    }
}
