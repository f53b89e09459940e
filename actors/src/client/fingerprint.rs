//! Computes the fingerprint by which routers recognize a request that has crashed engines.

use std::hash::Hasher;

use starling_ids::BlockHash;
use starling_protocol::generate::GenerateSpec;
use starling_protocol::health::Fingerprint;
use starling_protocol::sampling::SamplingParams;
use twox_hash::XxHash3_64;

/// `last_hash` stands for the whole blocks of the prompt, and `tail` is the rest. The seed is left
/// out, because each retry of a request without one gets another.
pub(super) fn fingerprint(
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
    if let Some(request) = &spec.pass_through {
        hasher.write(&request.body);
    }
    Fingerprint(hasher.finish())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::test_harness::spec;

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
}
