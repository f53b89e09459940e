//! Decides from logprobs whether restored KV blocks equal computed ones.
//!
//! No fixed tolerance suits both float32 and bfloat16, so a restore's error is compared with two
//! other measurements: rounding noise, and the effect of blocks that are wrong on purpose.

use starling_kv_direct::DirectError;
use starling_protocol::sampling::{SampledToken, TokenLogprob};

/// An error of up to this many times the noise is rounding.
const MAX_ERROR_TO_NOISE: f32 = 4.0;
/// So is one this far below the weakest control, because the measured noise can be zero.
const NEGLIGIBLE_ERROR_TO_CONTROL: f32 = 0.1;
const MIN_CONTROL_TO_ERROR: f32 = 4.0;
const MIN_CONTROL_TO_NOISE: f32 = 2.0;
const MIN_CONTROL: f32 = 1e-3;

const MAX_MISMATCHES: u32 = 2;
const MAX_INCONCLUSIVE: u32 = 4;

const REMEDY: &str = "install a qualified vLLM release, and run `starling check-gpus`";

/// Why an engine did not pass.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
pub(crate) enum CheckError {
    #[error("restored KV blocks change the logprobs ({0}); {REMEDY}")]
    Mismatch(Margins),
    #[error("wrong KV blocks cannot be told from right ones ({0}); {REMEDY}")]
    Blind(Margins),
    #[error("a KV block that was copied to the engine reads back differently; {REMEDY}")]
    ReadBack,
    #[error("failed to copy KV blocks: {0}; {REMEDY}")]
    Copy(#[from] DirectError),
    #[error("the engine did not save the blocks of a prompt; {REMEDY}")]
    NotSaved,
    #[error("the engine did not load the blocks of a prompt; {REMEDY}")]
    NotLoaded,
    #[error("the engine returned no logprobs; raise its --max-logprobs")]
    NoLogprobs,
    #[error("the engine refused a request: {0}")]
    Refused(String),
    #[error(
        "the engine exited during {0} checks in a row; see its log, and restart the node to try again"
    )]
    Crashed(u32),
    #[error("there is no room to restore one KV block; raise {0}")]
    NoRoom(&'static str),
    #[error("the connector has not said where the indexer's pages are; {REMEDY}")]
    NoIndexer,
    #[error(
        "for the sparse-attention indexer, which needs room for twice its top-k in --max-model-len and --kv-host-size: {0}"
    )]
    Indexer(Box<Self>),
}

impl CheckError {
    /// Returns whether other requests can cause this error, through noise or a lack of blocks.
    pub(super) fn may_come_from_load(&self) -> bool {
        matches!(self, Self::Blind(_) | Self::NotSaved | Self::NotLoaded)
    }

    /// Returns whether the engine refused a request, for either prompt.
    pub(super) fn is_refusal(&self) -> bool {
        match self {
            Self::Indexer(cause) => cause.is_refusal(),
            error => matches!(error, Self::Refused(_)),
        }
    }
}

/// The outputs for one prompt, by the origin of its prefix's KV blocks.
#[derive(Debug, Default)]
pub(super) struct Outputs {
    pub(super) cold: Vec<SampledToken>,
    /// From the engine's own prefix cache, which splits the steps as a restore does.
    pub(super) cached: Vec<SampledToken>,
    pub(super) restored: Vec<SampledToken>,
    /// For each kind of cache group, a restore in which that kind has another prompt's blocks.
    pub(super) controls: Vec<Vec<SampledToken>>,
}

/// Mean absolute differences of logprobs.
#[derive(Debug, Clone, Copy, PartialEq, derive_more::Display)]
#[display("error {error:.1e}, noise {noise:.1e}, control {control:.1e}")]
pub(crate) struct Margins {
    error: f32,
    noise: f32,
    /// The weakest of the groups' controls.
    control: f32,
}

impl Outputs {
    pub(super) fn judge(&self) -> Result<Margins, CheckError> {
        let deviation = |output: &Vec<SampledToken>| {
            distance(output, &self.cold).min(distance(output, &self.cached))
        };
        let error = deviation(&self.restored);
        let noise = distance(&self.cold, &self.cached);
        let controls = self.controls.iter().map(deviation);
        let control = controls.reduce(f32::min).unwrap_or(0.0);
        let margins = Margins {
            error,
            noise,
            control,
        };

        let tolerance = (MAX_ERROR_TO_NOISE * noise).max(NEGLIGIBLE_ERROR_TO_CONTROL * control);
        let min_control = (MIN_CONTROL_TO_ERROR * error).max(MIN_CONTROL_TO_NOISE * noise);
        if !noise.is_finite() {
            Err(CheckError::NoLogprobs)
        } else if !(error + control).is_finite() || error > tolerance {
            Err(CheckError::Mismatch(margins))
        } else if control < min_control.max(MIN_CONTROL) {
            Err(CheckError::Blind(margins))
        } else {
            Ok(margins)
        }
    }
}

/// Compares two greedy outputs up to and including their first different token. Returns infinity
/// if logprobs are missing or not numbers.
fn distance(left: &[SampledToken], right: &[SampledToken]) -> f32 {
    let mut all = Vec::new();
    for (left, right) in left.iter().zip(right) {
        all.extend(differences(&left.top, &right.top));
        all.extend(differences(&right.top, &left.top));
        if left.id != right.id {
            break;
        }
    }

    let mean = all.iter().sum::<f32>() / all.len() as f32;
    if mean.is_nan() { f32::INFINITY } else { mean }
}

/// A token that `other` does not list counts with the least difference that this implies.
fn differences(top: &[TokenLogprob], other: &[TokenLogprob]) -> impl Iterator<Item = f32> {
    let cutoff = other.last().map_or(f32::NAN, |token| token.logprob);
    top.iter().map(
        move |token| match other.iter().find(|each| each.id == token.id) {
            Some(same) => (token.logprob - same.logprob).abs(),
            None => (token.logprob - cutoff).clamp(0.0, f32::INFINITY),
        },
    )
}

/// Combines attempts into a verdict. One mismatch can be an outlier, as when rounding selects
/// another expert, so two passes outvote it.
#[derive(Debug, Default)]
pub(super) struct Tally {
    passes: u32,
    mismatches: u32,
    inconclusive: u32,
    pub(super) refusals: u32,
}

impl Tally {
    /// Returns whether `result` is final.
    pub(super) fn record(&mut self, result: &Result<Margins, CheckError>) -> bool {
        match result {
            Ok(_) => self.passes += 1,
            Err(CheckError::Mismatch(_)) => self.mismatches += 1,
            Err(CheckError::ReadBack | CheckError::Crashed(_) | CheckError::NoRoom(_)) => {
                return true;
            }
            Err(error) => {
                self.inconclusive += 1;
                self.refusals += u32::from(matches!(error, CheckError::Refused(_)));
            }
        }

        self.passes > self.mismatches
            || self.mismatches >= MAX_MISMATCHES
            || self.inconclusive >= MAX_INCONCLUSIVE
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn token(id: u32, logprob: f32) -> SampledToken {
        SampledToken {
            id,
            logprob: Some(logprob),
            top: vec![TokenLogprob { id, logprob }],
        }
    }

    fn judge(error: f32, noise: f32, controls: &[f32]) -> Result<Margins, CheckError> {
        let output = |offset: f32| vec![token(0, -1.0 - offset)];
        let outputs = Outputs {
            cold: output(0.0),
            cached: output(-noise),
            restored: output(error),
            controls: controls.iter().copied().map(output).collect(),
        };
        outputs.judge()
    }

    #[test]
    fn tolerance_follows_the_noise() {
        assert!(judge(0.05, 0.03, &[0.3]).is_ok());
        assert!(judge(1e-5, 0.0, &[0.3]).is_ok());
        assert!(matches!(
            judge(0.05, 1e-6, &[0.3]),
            Err(CheckError::Mismatch(_))
        ));
    }

    #[test]
    fn every_control_must_stand_out() {
        for result in [
            judge(0.0, 0.0, &[1.0, 0.0]),
            judge(0.0, 0.2, &[0.3]),
            judge(0.2, 0.1, &[0.3]),
        ] {
            assert!(matches!(result, Err(CheckError::Blind(_))), "{result:?}");
        }
    }

    #[test]
    fn invalid_logprobs_never_pass() {
        for invalid in [f32::NAN, f32::INFINITY] {
            assert!(judge(invalid, 0.0, &[1.0]).is_err());
            assert!(judge(0.0, invalid, &[1.0]).is_err());
            assert!(judge(1.0, 0.0, &[invalid]).is_err());
        }
        assert_eq!(Outputs::default().judge(), Err(CheckError::NoLogprobs));
    }

    #[test]
    fn outputs_are_not_compared_after_a_tie_breaks_differently() {
        let left = [token(1, -1.0), token(3, -0.1)];
        let right = [token(2, -1.0), token(3, -5.0)];
        assert!(distance(&left, &right) < f32::EPSILON);
    }

    #[test]
    fn only_two_passes_outvote_a_mismatch() {
        let pass = &judge(0.0, 0.0, &[1.0]);
        let mismatch = &judge(1.0, 0.0, &[1.0]);
        let blind = &judge(0.0, 0.0, &[0.0]);

        for results in [
            &[pass][..],
            &[blind, pass],
            &[blind; 4],
            &[mismatch, pass, pass],
            &[mismatch, pass, mismatch],
            &[&Err(CheckError::ReadBack)],
        ] {
            let mut tally = Tally::default();
            let last = results.iter().position(|result| tally.record(result));
            assert_eq!(last, Some(results.len() - 1), "{results:?}");
        }
    }
}
