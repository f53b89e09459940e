//! Limits the rate of background saves, which share the PCIe links with loads and transfers.

use std::time::{Duration, Instant};

/// About a sixth of a PCIe 4 link, and three times what an H100 produces for a 70B model at TP 4.
const BYTES_PER_SECOND_PER_RANK: f64 = 4e9;

/// A save holds the engine's blocks, so one that would start later than this is skipped.
const MAX_DELAY: Duration = Duration::from_secs(2);

#[derive(Debug)]
pub(super) struct SavePacer {
    bytes_per_second: f64,
    next_start: Instant,
}

impl SavePacer {
    pub(super) fn new(num_ranks: usize, now: Instant) -> Self {
        Self {
            bytes_per_second: BYTES_PER_SECOND_PER_RANK * num_ranks.max(1) as f64,
            next_start: now,
        }
    }

    /// Returns when to start a save of `num_bytes`, or `None` to skip it.
    pub(super) fn schedule(
        &mut self,
        num_bytes: u64,
        requested_at: Instant,
        now: Instant,
    ) -> Option<Instant> {
        let start = self.next_start.max(now);
        if start > requested_at + MAX_DELAY {
            return None;
        }

        self.next_start = start + Duration::from_secs_f64(num_bytes as f64 / self.bytes_per_second);
        Some(start)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn saves_beyond_the_rate_wait_and_then_are_skipped() {
        let zero = Instant::now();
        let at = |seconds| zero + Duration::from_secs(seconds);
        let mut pacer = SavePacer::new(2, zero);
        let mut schedule = |requested, now| pacer.schedule(8_000_000_000, at(requested), at(now));

        let burst = [(); 4].map(|()| schedule(0, 0));
        assert_eq!(burst, [Some(at(0)), Some(at(1)), Some(at(2)), None]);
        assert_eq!(schedule(1, 2), Some(at(3)));
        assert_eq!(schedule(10, 13), None, "an earlier copy was slow");
        assert_eq!(schedule(13, 13), Some(at(13)));
    }
}
