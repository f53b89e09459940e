//! Request rate forecasting.

/// Forecasting method.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Default, strum::Display)]
#[strum(serialize_all = "lowercase")]
pub enum PredictorKind {
    /// Repeats the last observation.
    #[default]
    Constant,
    /// Holt's linear exponential smoothing, which anticipates ramps.
    Trend,
}

/// Weight of the newest value in the level.
const LEVEL_ALPHA: f64 = 0.5;
/// Weight of the newest step in the trend.
const TREND_BETA: f64 = 0.3;
const HORIZON_INTERVALS: f64 = 2.0;
/// Caps the forecast relative to the larger of the last observation and the level.
const MAX_GROWTH_FACTOR: f64 = 2.0;

/// Forecasts a non-negative time series.
#[derive(Debug, Clone)]
pub struct LoadPredictor {
    kind: PredictorKind,
    last: Option<f64>,
    level: f64,
    trend: f64,
}

impl LoadPredictor {
    /// Creates a predictor with no history.
    pub fn new(kind: PredictorKind) -> Self {
        Self {
            kind,
            last: None,
            level: 0.0,
            trend: 0.0,
        }
    }

    /// Records one interval's value, ignoring negative and non-finite ones.
    pub fn observe(&mut self, value: f64) {
        if !value.is_finite() || value < 0.0 {
            return;
        }
        if self.last.is_none() {
            self.level = value;
        } else {
            let level = LEVEL_ALPHA * value + (1.0 - LEVEL_ALPHA) * (self.level + self.trend);
            self.trend = TREND_BETA * (level - self.level) + (1.0 - TREND_BETA) * self.trend;
            self.level = level;
        }
        self.last = Some(value);
    }

    /// Returns a non-negative forecast, or 0 without history.
    pub fn predict(&self) -> f64 {
        let Some(last) = self.last else { return 0.0 };
        match self.kind {
            PredictorKind::Constant => last,
            PredictorKind::Trend => (self.level + HORIZON_INTERVALS * self.trend)
                .clamp(0.0, last.max(self.level) * MAX_GROWTH_FACTOR),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn trend_leads_ramp_and_converges_on_plateau() {
        let mut constant = LoadPredictor::new(PredictorKind::Constant);
        let mut trend = LoadPredictor::new(PredictorKind::Trend);
        for step in 0..20 {
            constant.observe(f64::from(step));
            trend.observe(f64::from(step));
        }
        assert!(
            (constant.predict() - 19.0).abs() < 1e-9 && trend.predict() > 20.0,
            "{}",
            trend.predict()
        );
        (0..40).for_each(|_| trend.observe(19.0));
        assert!((trend.predict() - 19.0).abs() < 0.1, "{}", trend.predict());
        (0..60).for_each(|_| trend.observe(0.0));
        assert!(trend.predict() < 0.01);
    }

    proptest! {
        #[test]
        fn prediction_is_finite_and_bounded(
            kind in prop_oneof![Just(PredictorKind::Constant), Just(PredictorKind::Trend)],
            values in proptest::collection::vec(prop_oneof![0.0f64..1e6, Just(f64::NAN), Just(-3.0)], 0..40),
        ) {
            let mut predictor = LoadPredictor::new(kind);
            values.iter().for_each(|value| predictor.observe(*value));
            let peak = values.iter().copied().filter(|value| value.is_finite()).fold(0.0, f64::max);
            let next = predictor.predict();
            prop_assert!(next.is_finite() && next >= 0.0 && next <= peak * 4.0 + 1e-9, "{} of {}", next, peak);
        }
    }
}
