//! Replays recorded KV events of real engines through the translator and the router's indexes, and
//! compares the predicted hits with the engine's.
//!
//! `tests/engines/harness/hit_prediction.py` and `tests/engines/record_tier_events.py` write the
//! recordings.

use std::path::Path;

use serde::Deserialize;
use starling_ids::{NodeId, TokenId, WorkerId};
use starling_kv::engine_events::{EventTranslator, decode};
use starling_kv::hash::{HashSeed, block_hashes};
use starling_kv::index::LocalIndex;

const SEED: HashSeed = HashSeed(7);

#[derive(Deserialize)]
struct Request<'a> {
    prompt: Vec<TokenId>,
    cached_tokens: usize,
    /// The event messages up to the next request.
    #[serde(borrow)]
    messages: Vec<&'a [u8]>,
}

/// Returns the index and the excess in tokens of each wrong prediction. Without `use_checkpoints`,
/// the model is taken as dense.
fn wrong_predictions(name: &str, use_checkpoints: bool) -> Vec<(usize, isize)> {
    let directory = Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/recordings");
    let bytes = std::fs::read(directory.join(format!("{name}.msgpack"))).expect("recording exists");
    let mut deserializer = rmp_serde::Deserializer::from_read_ref(&bytes);
    let (block_size, requests): (usize, Vec<Request<'_>>) =
        Deserialize::deserialize(&mut deserializer).expect("recording is valid");

    let worker = WorkerId {
        node: NodeId::new("n").expect("name is valid"),
        index: 0,
    };
    let mut translator = EventTranslator::new(SEED, block_size, 1 << 20);
    let mut index = LocalIndex::default();
    let owner = index.owner(&worker);

    let mut wrong = Vec::new();
    for (number, request) in requests.into_iter().enumerate() {
        let num_tokens = request.prompt.len();
        let chain = block_hashes(SEED, &request.prompt, block_size);
        let overlaps = index.overlaps(&chain, num_tokens);
        let depth = overlaps.iter().map(|overlap| overlap.total as usize).max();
        let predicted = depth.unwrap_or(0).min((num_tokens - 1) / block_size) * block_size;
        // An offload tier can supply a last block without its last token.
        let cached = request.cached_tokens / block_size * block_size;
        if predicted != cached {
            wrong.push((number, predicted as isize - cached as isize));
        }

        let mut events = Vec::new();
        for message in request.messages {
            let batch = decode(message).expect("message is valid");
            translator
                .apply_batch(&batch.events, &mut events)
                .expect("block sizes match");
        }

        index.set_groups(owner, use_checkpoints.then(|| translator.groups()));
        for event in &events {
            index.apply(&worker, event);
        }
    }
    wrong
}

#[test]
fn hybrid_hits_equal_vllms_cached_tokens() {
    for model in [
        "gpt_oss",
        "gemma4",
        "gemma4_small_window_blocks",
        "qwen3_5",
        "nemotron_h",
    ] {
        assert_eq!(wrong_predictions(model, true), [], "{model}");
        assert_ne!(wrong_predictions(model, false), [], "{model}");
    }
}

#[test]
fn hits_in_an_engines_own_tiers_are_predicted() {
    for name in ["offloading_self_describing", "lmcache", "hicache"] {
        assert_eq!(wrong_predictions(name, true), [], "{name}");
    }
}

#[test]
fn hit_in_offloaded_chunks_is_overestimated_by_less_than_a_chunk() {
    // The events name each chunk of 96 tokens by its last block, and list no tokens.
    for (number, excess) in wrong_predictions("offloading_chunks", true) {
        assert!((0..96).contains(&excess), "request {number}: {excess}");
    }
}
