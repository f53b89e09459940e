//! Step latency models for the simulated engine.

use std::ops::{Range, RangeInclusive};
use std::time::Duration;

use serde::{Deserialize, Serialize};
use thiserror::Error;

/// Predicts the duration of a simulated step.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct TimingModel {
    /// Step latency on the modeled hardware.
    pub curve: LatencyCurve,
    /// Positive divisor applied to all durations.
    pub speedup: f64,
    /// How many adapters the engine can load on demand.
    pub adapter_slots: u32,
}

/// Step latency as a function of the batch.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub enum LatencyCurve {
    /// Linear in tokens, attention pairs and sequences.
    Terms(LinearCoefficients),
    /// Quadratic in prefill tokens and KV cache utilization.
    Polynomial(PolynomialCoefficients),
}

/// Non-negative coefficients of [`LatencyCurve::Terms`], in milliseconds.
///
/// The defaults model about 8B parameters on one large GPU: a 2,000-token prefill takes 48 ms, and
/// decoding 64 sequences of 1,000 tokens takes 12 ms.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct LinearCoefficients {
    /// Fixed cost per step: kernel launches and one pass over the weights.
    pub step_ms: f64,
    /// Cost per prefill token.
    pub prefill_token_ms: f64,
    /// Cost per million query-key pairs in prefill.
    pub attention_million_ms: f64,
    /// Cost per decoding sequence.
    pub decode_sequence_ms: f64,
    /// Cost per context token of a decoding sequence.
    pub context_token_ms: f64,
}

/// Coefficients of [`LatencyCurve::Polynomial`], in milliseconds.
///
/// Prefilling `t > 0` tokens costs `p₀ + p₁ t + p₂ t²`. Decoding adds `max(1, d₀ + d₁ u + d₂ u²)`,
/// where `u` is the fraction of the KV cache used by decoding sequences. The defaults are from
/// NVIDIA Dynamo's mock engine (Apache-2.0), where they were fitted to one GPU.
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields, default)]
pub struct PolynomialCoefficients {
    /// Prefill coefficients `[p₀, p₁, p₂]`.
    pub prefill: [f64; 3],
    /// Decode coefficients `[d₀, d₁, d₂]`.
    pub decode: [f64; 3],
}

impl Default for TimingModel {
    fn default() -> Self {
        Self {
            curve: LatencyCurve::Terms(LinearCoefficients::default()),
            speedup: 1.0,
            adapter_slots: 2,
        }
    }
}

impl Default for LinearCoefficients {
    fn default() -> Self {
        Self {
            step_ms: 7.0,
            prefill_token_ms: 0.02,
            attention_million_ms: 0.4,
            decode_sequence_ms: 0.03,
            context_token_ms: 0.000_05,
        }
    }
}

impl Default for PolynomialCoefficients {
    fn default() -> Self {
        Self {
            prefill: [16.501_42, 1.518_344e-2, 4.209_989e-7],
            decode: [5.74, 54.01, -25.74],
        }
    }
}

/// A timing parameter is out of range.
#[derive(Debug, Clone, PartialEq, Error)]
#[error("timing {name} is {value}; expected a value from {bound}")]
pub struct TimingError {
    /// Parameter name.
    pub name: &'static str,
    /// Rejected value.
    pub value: f64,
    /// Allowed range.
    pub bound: &'static str,
}

/// The batch statistics that determine step latency.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub(super) struct StepWork {
    pub(super) prefill_tokens: usize,
    /// Query-key pairs in prefill.
    pub(super) attention_pairs: f64,
    /// Number of decoding sequences.
    pub(super) decodes: usize,
    /// Total context length of the decoding sequences.
    pub(super) context_tokens: usize,
    /// KV cache capacity.
    pub(super) cache_tokens: usize,
}

impl StepWork {
    /// Adds a chunk of `count` tokens starting at position `start`.
    pub(super) fn add(&mut self, start: usize, count: usize) {
        if count == 1 && start > 0 {
            self.decodes += 1;
            self.context_tokens += start;
        } else {
            self.prefill_tokens += count;
            self.attention_pairs += count as f64 * (start as f64 + (count as f64 - 1.0) / 2.0);
        }
    }
}

impl TimingModel {
    /// Returns the timing of Dynamo's mock engine, without speedup.
    pub fn dynamo_mocker() -> Self {
        Self {
            curve: LatencyCurve::Polynomial(PolynomialCoefficients::default()),
            ..Self::default()
        }
    }

    /// Validates all parameters.
    ///
    /// # Errors
    /// Reports the first parameter that is out of range.
    pub fn validated(self) -> Result<Self, TimingError> {
        let check = |name, value, range: RangeInclusive<f64>, bound| {
            if range.contains(&value) {
                Ok(())
            } else {
                Err(TimingError { name, value, bound })
            }
        };
        let non_negative = |name, value| check(name, value, 0.0..=60_000.0, "0 to 60000");
        let signed = |name, value| check(name, value, -60_000.0..=60_000.0, "-60000 to 60000");

        match self.curve {
            LatencyCurve::Terms(terms) => {
                non_negative("step_ms", terms.step_ms)?;
                non_negative("prefill_token_ms", terms.prefill_token_ms)?;
                non_negative("attention_million_ms", terms.attention_million_ms)?;
                non_negative("decode_sequence_ms", terms.decode_sequence_ms)?;
                non_negative("context_token_ms", terms.context_token_ms)?;
            }
            LatencyCurve::Polynomial(PolynomialCoefficients { prefill, decode }) => {
                non_negative("prefill[0]", prefill[0])?;
                non_negative("prefill[1]", prefill[1])?;
                non_negative("prefill[2]", prefill[2])?;
                non_negative("decode[0]", decode[0])?;
                // These may be negative, because the decode time is clamped to at least 1 ms.
                signed("decode[1]", decode[1])?;
                signed("decode[2]", decode[2])?;
            }
        }

        check("speedup", self.speedup, 1e-3..=1e9, "0.001 to 1e9")?;
        Ok(self)
    }

    /// Returns the time to prefill `tokens` on an idle engine in chunks of `chunk_size`.
    pub fn prefill_time(&self, tokens: u64, chunk_size: u32) -> Duration {
        let mut start = 0;
        let mut time = Duration::ZERO;
        while start < tokens {
            let count = (tokens - start).min(u64::from(chunk_size.max(1)));
            let attention_pairs = count as f64 * (start as f64 + (count as f64 - 1.0) / 2.0);
            time += self.step_time(StepWork {
                prefill_tokens: count as usize,
                attention_pairs,
                ..StepWork::default()
            });
            start += count;
        }
        time
    }

    /// Returns the duration of a step that computes these token positions, one range per sequence,
    /// on an engine whose KV cache holds `cache_tokens`.
    pub fn batch_time(
        &self,
        chunks: impl IntoIterator<Item = Range<usize>>,
        cache_tokens: usize,
    ) -> Duration {
        let mut work = StepWork {
            cache_tokens,
            ..StepWork::default()
        };
        for chunk in chunks {
            work.add(chunk.start, chunk.len());
        }
        self.step_time(work)
    }

    pub(super) fn step_time(&self, work: StepWork) -> Duration {
        if work.prefill_tokens == 0 && work.decodes == 0 {
            return Duration::ZERO;
        }
        let step_time_ms = match &self.curve {
            LatencyCurve::Terms(terms) => terms.step_time_ms(&work),
            LatencyCurve::Polynomial(polynomial) => polynomial.step_time_ms(&work),
        };
        // Validated coefficients and bounded batches cannot overflow a `Duration`.
        Duration::try_from_secs_f64(step_time_ms / 1e3 / self.speedup).unwrap_or(Duration::MAX)
    }
}

impl LinearCoefficients {
    fn step_time_ms(&self, work: &StepWork) -> f64 {
        self.step_ms
            + self.prefill_token_ms * work.prefill_tokens as f64
            + self.attention_million_ms * work.attention_pairs / 1e6
            + self.decode_sequence_ms * work.decodes as f64
            + self.context_token_ms * work.context_tokens as f64
    }
}

impl PolynomialCoefficients {
    fn step_time_ms(&self, work: &StepWork) -> f64 {
        let evaluate = |[c0, c1, c2]: [f64; 3], x: f64| c0 + x * (c1 + x * c2);
        let prefill = if work.prefill_tokens == 0 {
            0.0
        } else {
            evaluate(self.prefill, work.prefill_tokens as f64)
        };
        let utilization = work.context_tokens as f64 / work.cache_tokens.max(1) as f64;
        let decode = if work.decodes == 0 {
            0.0
        } else {
            evaluate(self.decode, utilization.min(1.0)).max(1.0)
        };
        prefill + decode
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn polynomial_matches_dynamo_reference_values() {
        let step_time_ms = |work| TimingModel::dynamo_mocker().step_time(work).as_secs_f64() * 1e3;
        let prefill = |prefill_tokens| StepWork {
            prefill_tokens,
            ..StepWork::default()
        };
        let decode = |context_tokens| StepWork {
            decodes: 8,
            context_tokens,
            cache_tokens: 1_000,
            ..StepWork::default()
        };
        assert!((step_time_ms(prefill(2_048)) - 49.4).abs() < 0.1);
        assert!((step_time_ms(prefill(8_192)) - 169.1).abs() < 0.1);
        assert!((step_time_ms(decode(100)) - 10.9).abs() < 0.1);
        assert!((step_time_ms(decode(900)) - 33.5).abs() < 0.1);
    }
}
