//! Learns how long a paused session should stay in its working set.
//!
//! This is the ski rental problem with a known distribution. Keeping a session costs its memory for
//! the length of the pause. Recomputing it occupies a worker, and so *all* of that worker's memory,
//! for as long as the prefill takes. Per block, that equals a pause as long as the worker takes to
//! fill its cache, the *fill time*.

use std::time::Duration;

use starling_protocol::session::TurnEnding;

/// The cost of recomputing, in fill times. It is above 1 because a session that is given up usually
/// stays in the engine's cache for a while. In trace replay, values from 2 to 4 did equally well.
const RECOMPUTE_COST: f64 = 3.0;

/// The upper bound of the first bucket. Each further one is larger by a factor of √2.
const MIN_PAUSE_SECS: f64 = 0.05;
const NUM_BUCKETS: usize = 32;

/// No session is kept until this many have been seen to return.
const MIN_RETURNS: f64 = 16.0;

/// Counts are halved once they exceed [`MAX_PAUSES`], but at most once per interval.
const DECAY_INTERVAL: Duration = Duration::from_secs(600);
const MAX_PAUSES: f64 = 1_024.0;

#[derive(Debug, Default)]
struct PauseHistogram {
    /// Includes the pauses that have not ended, which count as endless.
    num_pauses: f64,
    returns: [f64; NUM_BUCKETS],
    next_decay: Duration,
}

/// Pause lengths after a tool call and after an answer.
#[derive(Debug, Default)]
pub(super) struct PauseModel([PauseHistogram; 2]);

impl PauseModel {
    pub(super) fn record_pause(&mut self, ending: TurnEnding, now: Duration) {
        let histogram = &mut self.0[class(ending)];
        histogram.num_pauses += 1.0;
        if histogram.num_pauses > MAX_PAUSES && now >= histogram.next_decay {
            histogram.next_decay = now + DECAY_INTERVAL;
            histogram.num_pauses /= 2.0;
            histogram.returns.iter_mut().for_each(|count| *count /= 2.0);
        }
    }

    pub(super) fn record_return(&mut self, ending: TurnEnding, pause: Duration) {
        let bucket = bucket_bounds().position(|bound| pause.as_secs_f64() <= bound);
        if let Some(bucket) = bucket {
            self.0[class(ending)].returns[bucket] += 1.0;
        }
    }

    /// Returns the `T` that minimizes `E[min(pause, T)] + P(pause > T) * RECOMPUTE_COST * fill_time`.
    pub(super) fn retention(&self, ending: TurnEnding, fill_time: Duration) -> Duration {
        let histogram = &self.0[class(ending)];
        let num_returns: f64 = histogram.returns.iter().sum();
        if num_returns < MIN_RETURNS {
            return Duration::ZERO;
        }

        let recompute_secs = RECOMPUTE_COST * fill_time.as_secs_f64();
        let mut num_paused = histogram.num_pauses.max(num_returns);
        let mut returned_secs = 0.0;
        let mut best_cost = num_paused * recompute_secs;
        let mut best_secs = 0.0;
        for (bound, count) in bucket_bounds().zip(histogram.returns) {
            num_paused -= count;
            returned_secs += count * bound;
            let cost = returned_secs + num_paused * (bound + recompute_secs);
            if cost < best_cost {
                best_cost = cost;
                best_secs = bound;
            }
        }
        Duration::from_secs_f64(best_secs)
    }
}

fn class(ending: TurnEnding) -> usize {
    usize::from(ending == TurnEnding::ToolCall)
}

fn bucket_bounds() -> impl Iterator<Item = f64> {
    let next = |bound: &f64| Some(bound * std::f64::consts::SQRT_2);
    std::iter::successors(Some(MIN_PAUSE_SECS), next).take(NUM_BUCKETS)
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Returns the retention in seconds after 100 pauses of each length.
    fn retention(pauses_secs: &[f64], fill_secs: f64) -> f64 {
        let mut model = PauseModel::default();
        for pause in pauses_secs.repeat(100) {
            model.record_pause(TurnEnding::ToolCall, Duration::ZERO);
            model.record_return(TurnEnding::ToolCall, Duration::from_secs_f64(pause));
        }

        let fill_time = Duration::from_secs_f64(fill_secs);
        assert_eq!(
            model.retention(TurnEnding::Answer, fill_time),
            Duration::ZERO
        );
        model
            .retention(TurnEnding::ToolCall, fill_time)
            .as_secs_f64()
    }

    #[test]
    fn retention_covers_the_pauses_that_cost_less_than_recomputing() {
        for scale in [0.05, 1.0] {
            let pauses = [5.0, 10.0, 600.0].map(|secs| secs * scale);
            let relative = |fill_secs: f64| retention(&pauses, fill_secs * scale) / scale;

            assert_eq!(relative(2.0), 0.0);
            assert!((10.0..15.0).contains(&relative(20.0)));
            assert!((600.0..850.0).contains(&relative(2_000.0)));
        }
    }

    #[test]
    fn sessions_that_rarely_return_are_not_kept() {
        let mut pauses = [1e6; 10];
        pauses[0] = 10.0;
        assert_eq!(retention(&pauses, 20.0), 0.0);
    }
}
