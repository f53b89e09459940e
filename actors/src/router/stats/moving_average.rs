//! A moving average with its mean deviation, as in TCP's round-trip time estimate (RFC 6298).

/// The average spans about this many samples.
const WINDOW: u32 = 16;

#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct MovingAverage {
    mean: f64,
    deviation: f64,
    num_samples: u32,
}

impl MovingAverage {
    pub(crate) fn record(&mut self, value: f64) {
        // The first samples have equal weights, so that the initial zero has none.
        self.num_samples = WINDOW.min(self.num_samples + 1);
        let weight = f64::from(self.num_samples).recip();
        if self.num_samples > 1 {
            self.deviation += weight * ((value - self.mean).abs() - self.deviation);
        }
        self.mean += weight * (value - self.mean);
    }

    pub(crate) fn is_warm(&self) -> bool {
        self.num_samples == WINDOW
    }

    pub(crate) fn mean(&self) -> Option<f64> {
        (self.num_samples > 0).then_some(self.mean)
    }

    /// Returns a value that about nine samples in ten exceed, or 0 without samples.
    pub(crate) fn lower_estimate(&self) -> f64 {
        (self.mean - 2.0 * self.deviation).max(0.0)
    }

    /// Returns a value that about nine samples in ten stay below, or 0 without samples.
    pub(crate) fn upper_estimate(&self) -> f64 {
        self.mean + 2.0 * self.deviation
    }
}
