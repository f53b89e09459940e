//! How fast a worker is.
//!
//! Learned by each worker from its own steps, told in its load reports, used by the cost of [`crate::policy`]. Pure.

use starling_protocol::load::Rates;

/// The sum of what workers have learned.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Learned {
    sum: Rates,
    count: usize,
}

impl Default for Learned {
    fn default() -> Self {
        Self { sum: Rates { prefill_ms_per_token: 0.0, decode_ms_per_sequence: 0.0, step_ms: 0.0 }, count: 0 }
    }
}

impl Learned {
    /// One worker's rates changed.
    pub(crate) fn replace(&mut self, before: Option<Rates>, now: Option<Rates>) {
        if let Some(before) = before {
            self.add(before, -1.0);
            self.count = self.count.saturating_sub(1);
        }
        if let Some(now) = now {
            self.add(now, 1.0);
            self.count += 1;
        }
    }

    /// Workers that have learned theirs.
    pub(crate) fn count(&self) -> usize {
        self.count
    }

    /// The mean; the prior when nothing was learned.
    pub(crate) fn mean(&self) -> Rates {
        if self.count == 0 {
            return Rates::default();
        }
        let count = self.count as f64;
        Rates {
            prefill_ms_per_token: self.sum.prefill_ms_per_token / count,
            decode_ms_per_sequence: self.sum.decode_ms_per_sequence / count,
            step_ms: self.sum.step_ms / count,
        }
    }

    fn add(&mut self, rates: Rates, sign: f64) {
        self.sum.prefill_ms_per_token += sign * rates.prefill_ms_per_token;
        self.sum.decode_ms_per_sequence += sign * rates.decode_ms_per_sequence;
        self.sum.step_ms += sign * rates.step_ms;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn equal_machines_have_equal_rates_and_others_keep_theirs() {
        let with = |prefill_ms_per_token| Rates { prefill_ms_per_token, ..Rates::default() };
        let mut learned = Learned::default();
        assert_eq!(learned.mean(), Rates::default());
        [with(0.9), with(7.0), with(1.0)].into_iter().for_each(|rates| learned.replace(None, Some(rates)));
        learned.replace(Some(with(7.0)), Some(with(1.1)));
        let common = learned.mean();
        assert!((common.prefill_ms_per_token - 1.0).abs() < 1e-9);
        assert_eq!(with(0.9).near(common), with(1.1).near(common));
        assert_eq!(with(0.1).near(common), with(0.1));
    }
}
