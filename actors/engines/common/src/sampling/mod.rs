//! Samples the next token from logits.
//!
//! The order is: repetition, presence and frequency penalties; logit bias; stop token and grammar
//! masks; temperature; top-k; top-p; min-p. Log probabilities use the raw logits. Randomness
//! depends only on the seed and token position.

mod logprobs;
mod math;
mod rng;
mod state;
#[cfg(test)]
mod tests;
mod top_k_top_p;

pub use rng::uniform;
use starling_protocol::sampling::SampledToken;
pub use state::SamplingState;
use thiserror::Error;
use top_k_top_p::Scratch;

/// The logits contain NaN or +∞, or are all -∞.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
#[error("logits are not finite")]
pub struct NonFiniteLogits;

/// Token sampler. Its only state is reusable scratch memory.
#[derive(Debug, Default)]
pub struct Sampler {
    scratch: Scratch,
}

impl Sampler {
    /// Samples the token at `position` from vocabulary-sized `logits`.
    ///
    /// Call [`SamplingState::update_mask`] before sampling and [`SamplingState::accept`]
    /// afterwards.
    pub fn sample(
        &mut self,
        logits: &[f32],
        state: &SamplingState,
        position: u64,
    ) -> Result<SampledToken, NonFiniteLogits> {
        let params = state.params();
        let greedy =
            params.temperature.is_nan() || params.temperature < top_k_top_p::MIN_TEMPERATURE;
        let raw_max = math::finite_max(logits).ok_or(NonFiniteLogits)?;

        let id = if state.changes_logits() {
            let processed = self.scratch.copy_logits(logits);
            state.apply(processed);
            let max = math::finite_max(processed).ok_or(NonFiniteLogits)?;
            if greedy {
                math::index_of(processed, max)
            } else {
                self.scratch.sample_processed(params, max, position)
            }
        } else if greedy {
            math::index_of(logits, raw_max)
        } else {
            self.scratch.sample(logits, params, raw_max, position)
        };

        Ok(match state.logprobs() {
            Some(count) => logprobs::compute(logits, raw_max, id, count),
            None => SampledToken::without_logprobs(id),
        })
    }
}
