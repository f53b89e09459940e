//! Temperature, top-k, top-p and min-p sampling.
//!
//! To avoid sorting the whole vocabulary, only tokens whose weight (probability relative to the top
//! token) exceeds a threshold become candidates. The threshold is lowered if top-k or top-p needs
//! more tokens.

use std::cmp::Ordering;

use starling_ids::TokenId;
use starling_protocol::sampling::SamplingParams;

use super::math;
use super::rng::uniform;

/// Lower temperatures use greedy sampling to avoid overflow.
pub(super) const MIN_TEMPERATURE: f32 = 1e-5;

/// Candidate thresholds relative to the top token's weight, tried in order.
const WEIGHT_THRESHOLDS: [f32; 4] = [1.0 / 64.0, 1.0 / 16_384.0, 1e-9, 0.0];

/// Buffers reused across tokens.
#[derive(Debug, Default)]
pub(super) struct Scratch {
    processed: Vec<f32>,
    /// Unnormalized probability per token. The top token has weight 1.
    weights: Vec<f32>,
    /// Sorted by descending logit.
    candidates: Vec<Candidate>,
}

#[derive(Debug, Clone, Copy)]
struct Candidate {
    logit: f32,
    weight: f32,
    id: TokenId,
}

impl Scratch {
    pub(super) fn copy_logits(&mut self, logits: &[f32]) -> &mut [f32] {
        self.processed.clear();
        self.processed.extend_from_slice(logits);
        &mut self.processed
    }

    /// Samples from the buffer returned by `copy_logits`.
    pub(super) fn sample_processed(
        &mut self,
        params: &SamplingParams,
        max: f32,
        position: u64,
    ) -> TokenId {
        let processed = std::mem::take(&mut self.processed);
        let token = self.sample(&processed, params, max, position);
        self.processed = processed;
        token
    }

    /// Samples from `logits`, whose maximum is `max`.
    pub(super) fn sample(
        &mut self,
        logits: &[f32],
        params: &SamplingParams,
        max: f32,
        position: u64,
    ) -> TokenId {
        let quantile = uniform(params.seed, position);
        let top_k = if params.top_k == 0 {
            logits.len()
        } else {
            logits.len().min(params.top_k as usize)
        };

        let temperature = params.temperature;
        let filter = Filter {
            max,
            temperature,
            top_k,
            top_p: params.top_p,
            min_p: params.min_p,
        };

        if top_k == logits.len() && params.top_p >= 1.0 {
            self.weights.clear();
            self.weights
                .extend(logits.iter().map(|logit| filter.weight(*logit)));
            return sample_unsorted(&self.weights, params.min_p, quantile);
        }

        // Top-p is relative to the mass that remains after top-k. Without top-k that is the whole
        // vocabulary's mass. With it, `gather` sums the kept candidates.
        let total_mass =
            (top_k == logits.len()).then(|| math::exp_sum(logits, max, 1.0 / temperature));
        for threshold in WEIGHT_THRESHOLDS {
            if self.gather(logits, threshold, filter, total_mass) {
                break;
            }
        }
        self.sample_candidate(quantile)
    }

    /// Collects and filters the candidates above `threshold`. Returns false if a lower threshold is
    /// needed.
    fn gather(
        &mut self,
        logits: &[f32],
        threshold: f32,
        filter: Filter,
        total_mass: Option<f64>,
    ) -> bool {
        let is_last_pass = threshold == 0.0;
        self.candidates.clear();
        let min_logit = filter.max + threshold.ln() * filter.temperature;
        math::for_each_above(logits, min_logit, |id, logit| {
            let weight = filter.weight(logit);
            self.candidates.push(Candidate { logit, weight, id });
        });

        if total_mass.is_none() && self.candidates.len() < filter.top_k && !is_last_pass {
            return false;
        }

        if filter.top_k < self.candidates.len() {
            self.candidates
                .select_nth_unstable_by(filter.top_k - 1, by_descending_logit);
            self.candidates.truncate(filter.top_k);
        }
        self.candidates.sort_unstable_by(by_descending_logit);

        let target_mass =
            f64::from(filter.top_p.max(0.0)) * total_mass.unwrap_or_else(|| self.mass());
        let mut mass = 0.0;
        let cutoff = self.candidates.iter().position(|candidate| {
            mass += f64::from(candidate.weight);
            mass >= target_mass
        });
        match cutoff {
            Some(index) => self.candidates.truncate(index + 1),
            None if !is_last_pass && total_mass.is_some() => return false,
            None => {}
        }

        // The top token has weight 1, so min-p compares directly with weights.
        let kept = self
            .candidates
            .partition_point(|candidate| candidate.weight >= filter.min_p);
        self.candidates.truncate(kept.max(1));
        true
    }

    fn mass(&self) -> f64 {
        self.candidates
            .iter()
            .map(|candidate| f64::from(candidate.weight))
            .sum()
    }

    fn sample_candidate(&self, quantile: f64) -> TokenId {
        let mut remaining = quantile * self.mass();
        for candidate in &self.candidates {
            remaining -= f64::from(candidate.weight);
            if remaining < 0.0 {
                return candidate.id;
            }
        }
        // Only reachable through rounding error.
        self.candidates.last().map_or(0, |candidate| candidate.id)
    }
}

#[derive(Debug, Clone, Copy)]
struct Filter {
    max: f32,
    temperature: f32,
    /// Number of candidates to keep, from 1 to the vocabulary size.
    top_k: usize,
    top_p: f32,
    min_p: f32,
}

impl Filter {
    /// Returns a token's unnormalized probability after temperature scaling.
    #[inline]
    fn weight(&self, logit: f32) -> f32 {
        math::exp((logit - self.max) * (1.0 / self.temperature))
    }
}

/// Breaks ties by lowest token ID.
fn by_descending_logit(a: &Candidate, b: &Candidate) -> Ordering {
    b.logit.total_cmp(&a.logit).then(a.id.cmp(&b.id))
}

/// Inverse-CDF sampling in token ID order, ignoring weights below `min_p`.
fn sample_unsorted(weights: &[f32], min_p: f32, quantile: f64) -> TokenId {
    let kept = |weight: &f32| {
        if *weight >= min_p {
            f64::from(*weight)
        } else {
            0.0
        }
    };
    let total: f64 = weights.iter().map(kept).sum();
    let mut remaining = quantile * total;
    let mut last = 0;
    for (id, weight) in weights.iter().map(kept).enumerate() {
        if weight > 0.0 {
            remaining -= weight;
            last = id as TokenId;
            if remaining < 0.0 {
                break;
            }
        }
    }
    last
}
