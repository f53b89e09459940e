//! Computes the fingerprint and the shape by which routers recognize requests that crash engines.

use std::hash::Hasher;

use serde::Serialize;
use starling_ids::BlockHash;
use starling_protocol::generate::GenerateSpec;
use starling_protocol::health::{Fingerprint, RequestShape};
use starling_protocol::sampling::SamplingParams;
use twox_hash::XxHash3_64;

/// `last_hash` stands for the whole blocks of the prompt, and `tail` is the rest. The seed is left
/// out, because each retry of a request without one gets another.
pub(crate) fn fingerprint(
    spec: &GenerateSpec,
    last_hash: Option<BlockHash>,
    tail: &[u32],
) -> Fingerprint {
    let sampling = SamplingParams {
        seed: 0,
        is_seed_generated: false,
        ..spec.sampling.clone()
    };
    let fields = (
        (&spec.model, &spec.adapter, &spec.cache_salt),
        (last_hash, tail),
        (sampling, &spec.stop, spec.logprobs, &spec.structured_output),
    );

    let mut hasher = XxHash3_64::new();
    hasher.write(&rmp_serde::to_vec(&fields).unwrap_or_default());
    if let Some(request) = spec.codec.pass_through() {
        hasher.write(&request.body);
    }
    if let Some(chat) = spec.codec.rendered() {
        hasher.write(chat.fields.as_bytes());
    }
    Fingerprint(hasher.finish())
}

/// The values of sampling parameters are left out, because many clients vary them.
pub(crate) fn shape(spec: &GenerateSpec) -> RequestShape {
    if let Some(request) = spec.codec.pass_through() {
        let features = (request.api, request.has_media, request.shape.features);
        return RequestShape {
            features: hash(&(features, spec.adapter.is_some())),
            ..request.shape
        };
    }

    let sampling = &spec.sampling;
    let features = [
        spec.adapter.is_some(),
        spec.choices > 1,
        spec.logprobs.is_some(),
        !spec.media.is_empty(),
        spec.stop.min_tokens > 0,
        sampling.prompt_logprobs.is_some(),
        !sampling.logit_bias.is_empty(),
        sampling.depends_on_output(),
    ];
    RequestShape {
        features: hash(&features),
        constraint: spec
            .structured_output
            .as_ref()
            .map(hash)
            .or(spec.codec.grammar_hash()),
    }
}

fn hash(value: &impl Serialize) -> u64 {
    XxHash3_64::oneshot(&rmp_serde::to_vec(value).unwrap_or_default())
}

#[cfg(test)]
mod tests {
    use starling_protocol::structured_output::StructuredOutput;

    use super::*;
    use crate::tests::harness::spec;

    #[test]
    fn only_the_seed_may_differ_between_retries() {
        let original = spec(vec![1, 2, 3], 10);
        let with = |change: fn(&mut GenerateSpec)| {
            let mut spec = original.clone();
            change(&mut spec);
            fingerprint(&spec, None, &spec.prompt)
        };

        let unchanged = with(|_| {});
        assert_eq!(with(|spec| spec.sampling.seed += 1), unchanged);
        assert_eq!(
            with(|spec| spec.sampling.is_seed_generated = true),
            unchanged
        );
        assert_ne!(with(|spec| spec.prompt.push(4)), unchanged);
        assert_ne!(with(|spec| spec.sampling.top_k = 5), unchanged);
        assert_ne!(with(|spec| spec.logprobs = Some(1)), unchanged);
    }

    #[test]
    fn shape_depends_on_features_and_constraints_but_not_on_values() {
        let with = |change: fn(&mut GenerateSpec)| {
            let mut spec = spec(vec![1, 2, 3], 10);
            change(&mut spec);
            shape(&spec)
        };

        let unchanged = with(|_| {});
        assert_eq!(with(|spec| spec.prompt.push(4)), unchanged);
        assert_eq!(with(|spec| spec.sampling.temperature = 0.3), unchanged);
        assert_ne!(with(|spec| spec.logprobs = Some(1)), unchanged);

        let constrained = with(|spec| spec.structured_output = Some(StructuredOutput::Object));
        assert!(unchanged.constraint.is_none() && constrained.constraint.is_some());
    }
}
