//! Tests event translation against recorded vLLM traffic, synthetic events and a reference model.

use std::collections::{BTreeSet, HashMap};

use proptest::prelude::*;
use starling_ids::{BlockHash, TokenId};

use super::*;
use crate::hash::block_hashes;
use crate::hash::media::MediaDigest;

const SEED: HashSeed = HashSeed(7);

/// Returns `(sequence number, payload)` pairs recorded from vLLM 0.32 on CPU
/// (SmolLM2-135M-Instruct, block size 32). Each message in the file is a frame count followed by
/// length-prefixed frames; integers are little-endian u32.
fn recorded_messages() -> Vec<(u64, Vec<u8>)> {
    let mut messages = Vec::new();
    let mut rest = &include_bytes!("vllm_kv_events.bin")[..];
    let take = |rest: &mut &[u8], len: usize| {
        let (taken, remaining) = rest.split_at(len);
        *rest = remaining;
        taken.to_vec()
    };
    while !rest.is_empty() {
        let frames = u32::from_le_bytes(take(&mut rest, 4).try_into().unwrap());
        let mut parts: Vec<Vec<u8>> = Vec::new();
        for _ in 0..frames {
            let len = u32::from_le_bytes(take(&mut rest, 4).try_into().unwrap());
            parts.push(take(&mut rest, len as usize));
        }
        assert_eq!(parts[0], b"kv-events");
        messages.push((
            u64::from_be_bytes(parts[1][..].try_into().unwrap()),
            parts[2].clone(),
        ));
    }
    messages
}

/// Maps each recorded engine hash to the token prefix ending in that block.
fn sequences(messages: &[(u64, Vec<u8>)]) -> HashMap<EngineHash, Vec<TokenId>> {
    let mut sequences: HashMap<EngineHash, Vec<TokenId>> = HashMap::new();
    for (_, payload) in messages {
        for event in decode(payload).unwrap().events {
            let EngineEvent::Stored(stored) = event else {
                panic!("only stores were recorded")
            };
            let mut sequence = stored
                .parent
                .map(|parent| sequences[&parent].clone())
                .unwrap_or_default();
            for (hash, tokens) in stored
                .hashes
                .iter()
                .zip(stored.tokens.chunks(stored.block_size))
            {
                sequence.extend(tokens);
                sequences.insert(*hash, sequence.clone());
            }
        }
    }
    sequences
}

#[test]
fn recorded_vllm_events_translate_to_router_hashes() {
    let messages = recorded_messages();
    assert_eq!(messages.len(), 11);
    let sequences = sequences(&messages);
    for router_block_size in [8, 16, 32, 64, 128] {
        let mut sequencer =
            EventSequencer::new(EventTranslator::new(SEED, router_block_size, 1000));
        for (seq, payload) in &messages {
            let output = sequencer
                .handle_message(*seq, decode(payload).unwrap().events, MessageSource::Live)
                .unwrap();
            assert_eq!(output.replay_from, None);
        }
        let expected: BTreeSet<BlockHash> = sequences
            .values()
            .flat_map(|tokens| block_hashes(SEED, tokens, router_block_size))
            .collect();
        let actual: BTreeSet<BlockHash> = sequencer.translator().blocks(Tier::Device).collect();
        assert_eq!(actual, expected, "blocks of {router_block_size}");
        assert_eq!(sequencer.translator().skipped(), SkipCounts::default());
    }
}

#[test]
fn incompatible_block_sizes_are_rejected() {
    let (_, payload) = &recorded_messages()[0];
    let mut sequencer = EventSequencer::new(EventTranslator::new(SEED, 24, 1000));
    let error = sequencer
        .handle_message(0, decode(payload).unwrap().events, MessageSource::Live)
        .unwrap_err();
    assert_eq!(
        error,
        BlockSizeMismatch {
            engine_block_size: 32,
            router_block_size: 24
        }
    );
    assert!(error.to_string().contains("--block-size"));
}

fn pack(value: &serde_json::Value) -> Vec<u8> {
    rmp_serde::to_vec(value).unwrap()
}

/// Encodes `value` as a single-event message and decodes it.
fn event(value: serde_json::Value) -> EngineEvent {
    decode(&pack(&serde_json::json!([1.5, [value], 3])))
        .unwrap()
        .events
        .remove(0)
}

fn apply(translator: &mut EventTranslator, value: serde_json::Value) -> Vec<KvEvent> {
    let mut out = Vec::new();
    translator.apply(&event(value), &mut out).unwrap();
    out
}

#[test]
fn array_and_map_encodings_decode_equally() {
    let array = event(serde_json::json!([
        "BlockStored",
        [5, -1],
        4,
        [1, 2, 3, 4],
        2,
        null,
        "GPU",
        null,
        null,
        0
    ]));
    let map = event(serde_json::json!({
        "medium": "GPU", "block_hashes": [5, u64::MAX], "parent_block_hash": 4, "token_ids": [1, 2, 3, 4], "block_size": 2,
        "group_idx": 0, "new_in_a_later_version": {"a": [1]}, "type": "BlockStored",
    }));
    assert_eq!(array, map);

    assert_eq!(
        event(serde_json::json!(["AllBlocksCleared"])),
        EngineEvent::Cleared
    );
    assert_eq!(
        event(serde_json::json!({"type": "AllBlocksCleared"})),
        EngineEvent::Cleared
    );
    assert_eq!(
        event(serde_json::json!(["SomethingNew", 1, [2]])),
        EngineEvent::Other
    );

    let removed = RemovedBlocks {
        hashes: vec![EngineHash(9)],
        medium: Some("CPU".into()),
        group: None,
        is_remote: false,
    };
    assert_eq!(
        event(serde_json::json!(["BlockRemoved", [9], "CPU"])),
        EngineEvent::Removed(removed)
    );

    let batch = decode(&pack(
        &serde_json::json!({"ts": 1.0, "events": [], "data_parallel_rank": 3}),
    ))
    .unwrap();
    assert_eq!(
        batch,
        EngineBatch {
            events: Vec::new(),
            rank: 3
        }
    );
}

#[test]
fn decode_errors_identify_the_invalid_field() {
    let message = |value: serde_json::Value| {
        decode(&pack(&serde_json::json!([1.0, [value]])))
            .unwrap_err()
            .to_string()
    };
    let tokens = message(serde_json::json!([
        "BlockStored",
        [5, 6],
        null,
        [1, 2, 3],
        2
    ]));
    assert!(tokens.contains("requires 4 token_ids, found 3"), "{tokens}");
    assert!(message(serde_json::json!(["BlockStored", [], null, [], 0])).contains("block_size 0"));
    assert!(message(serde_json::json!({"block_hashes": []})).contains("type"));
    assert!(matches!(
        decode(&vec![0; MAX_PAYLOAD_BYTES + 1]),
        Err(EventDecodeError::TooLong(_))
    ));
}

#[test]
fn router_block_requires_all_single_token_pages() {
    let mut translator = EventTranslator::new(SEED, 4, 100);
    let store = |hashes: &[u64], parent: Option<u64>, tokens: &[u32]| {
        serde_json::json!(["BlockStored", hashes, parent, tokens, 1])
    };

    assert_eq!(
        apply(&mut translator, store(&[1, 2, 3], None, &[10, 11, 12])),
        []
    );

    let router_hashes = block_hashes(SEED, &[10, 11, 12, 13, 14, 15, 16, 17], 4);
    let first = KvEvent::Stored {
        parent: None,
        blocks: vec![router_hashes[0]],
    };
    assert_eq!(
        apply(&mut translator, store(&[4, 5], Some(3), &[13, 14])),
        [first]
    );

    let second = KvEvent::Stored {
        parent: Some(router_hashes[0]),
        blocks: vec![router_hashes[1]],
    };
    assert_eq!(
        apply(&mut translator, store(&[6, 7, 8], Some(5), &[15, 16, 17])),
        [second]
    );

    // Removing one single-token engine block removes the 4-token router block that contains it.
    // Removing the others then emits nothing.
    let removed = KvEvent::Removed {
        blocks: vec![router_hashes[1]],
    };
    assert_eq!(
        apply(&mut translator, serde_json::json!(["BlockRemoved", [6]])),
        [removed]
    );
    assert_eq!(
        apply(&mut translator, serde_json::json!(["BlockRemoved", [8, 7]])),
        []
    );
    assert_eq!(
        translator.blocks(Tier::Device).collect::<Vec<_>>(),
        [router_hashes[0]]
    );
}

#[test]
fn duplicate_engine_blocks_are_reference_counted() {
    let mut translator = EventTranslator::new(SEED, 2, 100);
    let store = serde_json::json!(["BlockStored", [1], null, [10, 11], 2]);
    assert_eq!(apply(&mut translator, store.clone()).len(), 1);
    assert_eq!(apply(&mut translator, store), []);
    let remove = serde_json::json!(["BlockRemoved", [1]]);
    assert_eq!(apply(&mut translator, remove.clone()), []);
    assert_eq!(apply(&mut translator, remove.clone()).len(), 1);
    assert_eq!(
        apply(&mut translator, remove),
        [],
        "a third removal is a no-op"
    );
}

/// Engine blocks that differ only in their second half share the router block for their first half.
/// This is common with vLLM on CPU: its blocks have 32 tokens, and many chat prompts share the
/// first 16.
#[test]
fn shared_prefix_of_larger_engine_blocks_is_reference_counted() {
    let mut translator = EventTranslator::new(SEED, 2, 100);
    let store =
        |hash: u64, last: u32| serde_json::json!(["BlockStored", [hash], null, [1, 2, 3, last], 4]);
    let one = block_hashes(SEED, &[1, 2, 3, 4], 2);
    let other = block_hashes(SEED, &[1, 2, 3, 5], 2);

    assert_eq!(
        apply(&mut translator, store(7, 4)),
        [KvEvent::Stored {
            parent: None,
            blocks: one.clone()
        }]
    );

    let second = KvEvent::Stored {
        parent: Some(one[0]),
        blocks: vec![other[1]],
    };
    assert_eq!(apply(&mut translator, store(8, 5)), [second]);

    // A duplicate store needs its own removal.
    assert_eq!(apply(&mut translator, store(7, 4)), []);
    assert_eq!(
        apply(&mut translator, serde_json::json!(["BlockRemoved", [7]])),
        []
    );
    let rest = KvEvent::Removed {
        blocks: vec![one[1]],
    };
    assert_eq!(
        apply(&mut translator, serde_json::json!(["BlockRemoved", [7]])),
        [rest]
    );

    let last = KvEvent::Removed {
        blocks: vec![one[0], other[1]],
    };
    assert_eq!(
        apply(&mut translator, serde_json::json!(["BlockRemoved", [8]])),
        [last]
    );
}

#[test]
fn media_map_to_tiers_and_unknown_media_are_skipped() {
    let mut translator = EventTranslator::new(SEED, 2, 100);
    let router_hashes = block_hashes(SEED, &[10, 11, 12, 13], 2);
    let store = |medium: &str| {
        serde_json::json!([
            "BlockStored",
            [1, 2],
            null,
            [10, 11, 12, 13],
            2,
            null,
            medium
        ])
    };

    assert_eq!(
        apply(&mut translator, store("GPU")),
        [KvEvent::Stored {
            parent: None,
            blocks: router_hashes.clone()
        }]
    );

    let offloaded = KvEvent::OffloadStored {
        tier: Tier::Host,
        parent: None,
        blocks: router_hashes.clone(),
    };
    assert_eq!(apply(&mut translator, store("CPU_PINNED")), [offloaded]);

    assert_eq!(apply(&mut translator, store("TAPE")), []);
    assert_eq!(translator.skipped().unknown_medium, 2);

    let removed = KvEvent::Removed {
        blocks: vec![router_hashes[0]],
    };
    assert_eq!(
        apply(
            &mut translator,
            serde_json::json!(["BlockRemoved", [1], "GPU"])
        ),
        [removed]
    );

    // A block can be stored on the device even though its sequence's first block is now only on the
    // host.
    let more = serde_json::json!(["BlockStored", [3], 2, [14, 15], 2, null, "GPU"]);
    assert_eq!(apply(&mut translator, more).len(), 1);

    let cleared = apply(&mut translator, serde_json::json!(["AllBlocksCleared"]));
    assert_eq!(
        cleared,
        [
            KvEvent::Cleared,
            KvEvent::OffloadCleared { tier: Tier::Host }
        ]
    );
}

#[test]
fn resolved_salt_seeds_adapter_blocks_of_vllm_and_sglang() {
    let vllm = ("extra_keys", serde_json::json!([["sql", "9"], ["sql"]]));
    let sglang = ("cache_salt", serde_json::json!("9"));
    for (field, salt) in [vllm, sglang] {
        let mut translator = EventTranslator::new(SEED, 2, 100)
            .with_salt_resolver(|salt| salt.parse().ok().map(HashSeed));
        let event = serde_json::json!({
            "type": "BlockStored", "block_hashes": [1, 2], "token_ids": [10, 11, 12, 13],
            "block_size": 2, "lora_name": "sql", field: salt,
        });
        let expected = KvEvent::Stored {
            parent: None,
            blocks: block_hashes(HashSeed(9), &[10, 11, 12, 13], 2),
        };
        assert_eq!(apply(&mut translator, event), [expected], "{field}");
    }
}

#[test]
fn media_blocks_have_the_hashes_of_the_marked_prompt() {
    let digest = MediaDigest(u128::MAX / 7);
    let mut marked = [5; 16];
    digest.toggle_mark(&mut marked, 6);
    let blocks = block_hashes(SEED.scoped(None, Some("salt")), &marked, 8);

    let translate = |id: &str| {
        let event = serde_json::json!({
            "type": "BlockStored", "block_hashes": [1, 2], "token_ids": vec![5; 16],
            "block_size": 8, "extra_keys": [[[id, 6], "salt"], [[id, -2]]],
        });
        apply(&mut EventTranslator::new(SEED, 8, 100), event)
    };
    let expected = [KvEvent::Stored {
        parent: None,
        blocks,
    }];
    assert_eq!(translate(&digest.to_string()), expected);
    assert_eq!(translate(&format!("uuid:{digest}")), expected);
    assert_eq!(translate("content:1f"), []);
}

/// Recorded from SGLang 1.0.1 with Qwen2-VL and a page size of 16.
#[test]
fn recorded_sglang_images_have_the_hashes_of_the_marked_prompt() {
    let batch = decode(include_bytes!("sglang_images.msgpack")).unwrap();
    let image = [vec![5], vec![7; 24], vec![6]].concat();
    let mut prompt: Vec<TokenId> = (100..113).chain(image.repeat(2)).chain(100..115).collect();
    MediaDigest(1).toggle_mark(&mut prompt, 14);
    MediaDigest(2).toggle_mark(&mut prompt, 40);

    for block_size in [8, 16, 32] {
        let mut translator = EventTranslator::new(SEED, block_size, 100);
        let mut out = Vec::new();
        translator.apply_batch(&batch.events, &mut out).unwrap();

        let blocks = block_hashes(SEED, &prompt, block_size);
        assert_eq!(
            out,
            [KvEvent::Stored {
                parent: None,
                blocks
            }]
        );
    }
}

#[test]
fn adjacent_sglang_images_are_marked_across_single_token_events() {
    let label = format!("7:6:{}", MediaDigest(1));
    let mut translator = EventTranslator::new(SEED, 8, 100);
    for position in 0..16_u32 {
        let mut event = serde_json::json!({
            "type": "BlockStored", "block_hashes": [position], "token_ids": [7],
            "parent_block_hash": position.checked_sub(1), "block_size": 1,
        });
        if (3..15).contains(&position) {
            event["token_ids"] = serde_json::json!([1_u64 << 60]);
            event["mm_routing_spans"] = serde_json::json!([[[0, 1, label]]]);
        }
        apply(&mut translator, event);
    }

    let mut prompt = [7; 16];
    MediaDigest(1).toggle_mark(&mut prompt, 3);
    MediaDigest(1).toggle_mark(&mut prompt, 9);
    let actual: BTreeSet<_> = translator.blocks(Tier::Device).collect();
    assert_eq!(actual, BTreeSet::from_iter(block_hashes(SEED, &prompt, 8)));
}

#[test]
fn unlabeled_sglang_image_does_not_discard_the_batch() {
    let event = serde_json::json!({
        "type": "BlockStored", "block_hashes": [1, 2], "block_size": 2,
        "token_ids": [1, 4093, 5, 2_593_598_738_359_613_882_u64],
    });
    let mut translator = EventTranslator::new(SEED, 2, 100);
    let out = apply(&mut translator, event);

    let blocks = block_hashes(SEED, &[1, 4093], 2);
    assert_eq!(
        out,
        [KvEvent::Stored {
            parent: None,
            blocks
        }]
    );
    assert_eq!(translator.skipped().unhashable, 1);
}

#[test]
fn adapter_blocks_get_the_digest_only_if_the_engine_reports_no_salts() {
    // An engine that lists extra keys would have listed our salt, so those blocks are not ours.
    let unsalted = serde_json::json!([["sql"]]);
    for (extra_keys, digest) in [(serde_json::Value::Null, Some("v2")), (unsalted, None)] {
        let mut translator = EventTranslator::new(SEED, 2, 100);
        translator.set_adapter_digests([("sql".to_owned(), "v2".to_owned())].into());
        let event = serde_json::json!({
            "type": "BlockStored", "block_hashes": [1], "token_ids": [10, 11],
            "block_size": 2, "lora_name": "sql", "extra_keys": extra_keys,
        });

        let seed = SEED.scoped(digest, None).scoped(Some("sql"), None);
        let expected = KvEvent::Stored {
            parent: None,
            blocks: block_hashes(seed, &[10, 11], 2),
        };
        assert_eq!(apply(&mut translator, event), [expected]);
    }
}

#[test]
fn hashes_include_adapter_and_salt_and_skip_multimodal_blocks() {
    let stored = |extra: serde_json::Value, lora: serde_json::Value, hash: u64| {
        serde_json::json!([
            "BlockStored",
            [hash],
            null,
            [10, 11],
            2,
            null,
            null,
            lora,
            [extra]
        ])
    };

    let hashes_for = |adapter, salt| block_hashes(SEED.scoped(adapter, salt), &[10, 11], 2);
    let mut translator = EventTranslator::new(SEED, 2, 100);
    let null = serde_json::Value::Null;
    let mut stored_hashes =
        |extra, lora, hash| match apply(&mut translator, stored(extra, lora, hash)).pop() {
            Some(KvEvent::Stored { blocks, .. }) => blocks,
            other => panic!("{other:?}"),
        };

    assert_eq!(
        stored_hashes(null.clone(), serde_json::json!("sql"), 1),
        hashes_for(Some("sql"), None)
    );
    assert_eq!(
        stored_hashes(
            serde_json::json!(["sql", "tenant-1"]),
            serde_json::json!("sql"),
            2
        ),
        hashes_for(Some("sql"), Some("tenant-1"))
    );
    assert_eq!(
        stored_hashes(serde_json::json!(["tenant-1"]), null.clone(), 3),
        hashes_for(None, Some("tenant-1"))
    );
    assert_eq!(
        stored_hashes(
            null.clone(),
            serde_json::json!({"cache_salt": "tenant-2"}),
            4
        ),
        hashes_for(None, Some("tenant-2"))
    );

    assert_eq!(
        apply(
            &mut translator,
            stored(serde_json::json!([["image", 3]]), null.clone(), 5)
        ),
        []
    );
    assert_eq!(
        apply(
            &mut translator,
            stored(serde_json::json!(["image", "tenant"]), null, 6)
        ),
        []
    );
    assert_eq!(translator.skipped().unhashable, 2);

    assert_eq!(
        apply(
            &mut translator,
            serde_json::json!(["BlockStored", [7], 6, [1, 2], 2])
        ),
        []
    );
    assert_eq!(
        translator.skipped().orphans,
        1,
        "children of skipped blocks are skipped"
    );
}

#[test]
fn only_first_full_attention_group_is_tracked() {
    let mut translator = EventTranslator::new(SEED, 2, 100);
    let store = |group: u32, kind: &str| {
        serde_json::json!({"type": "BlockStored", "block_hashes": [1], "token_ids": [1, 2], "block_size": 2, "group_idx": group,
            "kv_cache_spec_kind": kind})
    };
    assert_eq!(apply(&mut translator, store(0, "sliding_window")), []);
    assert_eq!(apply(&mut translator, store(1, "full_attention")).len(), 1);
    assert_eq!(apply(&mut translator, store(2, "full_attention")), []);
    assert_eq!(translator.skipped().ignored_group, 2);
    let remove = |group: u32| serde_json::json!({"type": "BlockRemoved", "block_hashes": [1], "group_idx": group});
    assert_eq!(apply(&mut translator, remove(0)), []);
    assert_eq!(apply(&mut translator, remove(1)).len(), 1);
}

#[test]
fn events_of_other_groups_do_not_discard_the_batch() {
    let store = |group: u32, kind: &str, block_size: usize, hashes: &[u64]| {
        serde_json::json!({"type": "BlockStored", "block_hashes": hashes, "token_ids": [1, 2, 3, 4],
            "block_size": block_size, "group_idx": group, "kv_cache_spec_kind": kind})
    };
    // Windows and states list only the blocks that they retain, and have their own block size.
    let events = [
        store(0, "sliding_window", 2, &[6]),
        store(1, "mamba", 3, &[]),
        store(2, "full_attention", 2, &[5, 6]),
    ];
    let batch = decode(&pack(&serde_json::json!([1.0, events]))).unwrap();

    let mut translator = EventTranslator::new(SEED, 2, 100);
    let mut out = Vec::new();
    for event in &batch.events {
        translator.apply(event, &mut out).unwrap();
    }

    let expected = KvEvent::Stored {
        parent: None,
        blocks: block_hashes(SEED, &[1, 2, 3, 4], 2),
    };
    assert_eq!(out, [expected]);
}

#[test]
fn offloading_placeholder_does_not_discard_the_batch() {
    let placeholder = serde_json::json!({"type": "BlockStored", "block_hashes": [5], "token_ids": [],
        "block_size": 0, "medium": "CPU", "group_idx": 0});
    let store = serde_json::json!(["BlockStored", [6], null, [1, 2], 2]);

    let batch = decode(&pack(&serde_json::json!([1.0, [placeholder, store]]))).unwrap();
    assert!(matches!(
        batch.events[..],
        [EngineEvent::Stored(_), EngineEvent::Stored(_)]
    ));
}

#[test]
fn blocks_over_the_limit_are_skipped() {
    let mut translator = EventTranslator::new(SEED, 2, 3);
    let store = serde_json::json!([
        "BlockStored",
        [1, 2, 3, 4, 5],
        null,
        [1, 2, 3, 4, 5, 6, 7, 8, 9, 10],
        2
    ]);
    apply(&mut translator, store);
    assert_eq!(
        (
            translator.blocks(Tier::Device).count(),
            translator.skipped().over_limit
        ),
        (3, 2)
    );
}

#[test]
fn tier_without_evictions_does_not_crowd_out_the_device() {
    let mut translator = EventTranslator::new(SEED, 2, 16);
    for id in 0..100 {
        let store =
            |medium| serde_json::json!(["BlockStored", [id], null, [id, id], 2, null, medium]);
        assert_eq!(apply(&mut translator, store("GPU"))[0].tier(), Tier::Device);
        apply(&mut translator, store("STORAGE"));
        apply(&mut translator, serde_json::json!(["BlockRemoved", [id]]));
    }
    assert_eq!(translator.skipped().over_limit, 0);
}

#[test]
fn full_table_forgets_only_the_oldest_offloaded_blocks() {
    let mut translator = EventTranslator::new(SEED, 2, 8_000);
    for id in 0..20_000 {
        let store = serde_json::json!(["BlockStored", [id], null, [id, id], 2, null, "STORAGE"]);
        apply(&mut translator, store);
    }

    let tracked = BTreeSet::from_iter(translator.blocks(Tier::Disk));
    let is_tracked = |id| tracked.contains(&block_hashes(SEED, &[id, id], 2)[0]);
    assert!((15_000..20_000).all(is_tracked));
    assert!(!(0..10_000).any(is_tracked));
    assert_eq!(
        translator.skipped().forgotten as usize,
        20_000 - tracked.len()
    );
}

#[test]
fn offloaded_block_without_a_salt_is_skipped_once_tenants_exist() {
    let mut translator = EventTranslator::new(SEED, 2, 100);
    let salted = serde_json::json!({"type": "BlockStored", "block_hashes": [1], "token_ids": [1, 2],
        "block_size": 2, "extra_keys": [["tenant"]]});
    apply(&mut translator, salted);

    let offloaded = |hash| serde_json::json!(["BlockStored", [hash], null, [1, 2], 2, null, "CPU"]);
    assert_eq!(apply(&mut translator, offloaded(7)), []);

    // The device's hash tells whose block it is.
    apply(&mut translator, offloaded(1));
    let expected = block_hashes(SEED.scoped(None, Some("tenant")), &[1, 2], 2);
    assert_eq!(translator.blocks(Tier::Host).collect::<Vec<_>>(), expected);
}

/// Builds a message that stores a root block unique to `id`.
fn message(id: u32) -> Vec<EngineEvent> {
    vec![event(serde_json::json!([
        "BlockStored",
        [id],
        null,
        [id, id],
        2
    ]))]
}

#[test]
fn gap_requests_one_replay_and_recovers() {
    let mut sequencer = EventSequencer::new(EventTranslator::new(SEED, 2, 100));
    assert_eq!(
        sequencer
            .handle_message(0, message(0), MessageSource::Live)
            .unwrap()
            .events
            .len(),
        1
    );

    assert_eq!(
        sequencer
            .handle_message(3, message(3), MessageSource::Live)
            .unwrap(),
        SequencerOutput {
            events: vec![],
            replay_from: Some(1)
        }
    );
    assert_eq!(
        sequencer
            .handle_message(4, message(4), MessageSource::Live)
            .unwrap(),
        SequencerOutput::default()
    );

    assert_eq!(
        sequencer
            .handle_message(1, message(1), MessageSource::Replayed)
            .unwrap()
            .events
            .len(),
        1
    );
    assert_eq!(
        sequencer
            .handle_message(2, message(2), MessageSource::Replayed)
            .unwrap()
            .events
            .len(),
        3
    );
    assert_eq!(
        sequencer
            .handle_message(3, message(3), MessageSource::Replayed)
            .unwrap(),
        SequencerOutput::default()
    );

    assert_eq!(
        sequencer.finish_replay().unwrap(),
        SequencerOutput::default()
    );
    assert_eq!(
        (
            sequencer.translator().blocks(Tier::Device).count(),
            sequencer.gaps()
        ),
        (5, 0)
    );
}

#[test]
fn unrecovered_gap_clears_tracked_blocks() {
    let mut sequencer = EventSequencer::new(EventTranslator::new(SEED, 2, 100));
    sequencer
        .handle_message(0, message(0), MessageSource::Live)
        .unwrap();
    sequencer
        .handle_message(2, message(2), MessageSource::Live)
        .unwrap();

    let output = sequencer.finish_replay().unwrap();
    assert_eq!(output.events[0], KvEvent::Cleared);
    assert_eq!(
        (
            sequencer.translator().blocks(Tier::Device).count(),
            sequencer.gaps()
        ),
        (1, 1)
    );

    // Without a replay, the gap is skipped when the buffer overflows.
    for seq in 4..=4 + MAX_BUFFERED_MESSAGES as u64 {
        sequencer
            .handle_message(seq, message(9), MessageSource::Live)
            .unwrap();
    }
    assert_eq!(sequencer.gaps(), 2);
}

#[test]
fn live_message_already_delivered_by_replay_is_not_a_restart() {
    let mut sequencer = EventSequencer::new(EventTranslator::new(SEED, 2, 100));
    for seq in 0..3 {
        sequencer
            .handle_message(seq, message(seq as u32), MessageSource::Replayed)
            .unwrap();
    }
    for seq in 1..3 {
        let output = sequencer.handle_message(seq, message(seq as u32), MessageSource::Live);
        assert_eq!(output, Ok(SequencerOutput::default()));
    }
    assert_eq!(sequencer.translator().blocks(Tier::Device).count(), 3);
}

#[test]
fn engine_restart_clears_tracked_blocks() {
    let mut sequencer = EventSequencer::new(EventTranslator::new(SEED, 2, 100));
    for seq in 0..3 {
        sequencer
            .handle_message(seq, message(seq as u32), MessageSource::Live)
            .unwrap();
    }
    let output = sequencer
        .handle_message(0, message(8), MessageSource::Live)
        .unwrap();
    assert_eq!(output.events.len(), 2);
    assert_eq!(output.events[0], KvEvent::Cleared);
    assert_eq!(sequencer.translator().blocks(Tier::Device).count(), 1);
}

#[derive(Debug, Clone)]
enum EngineOp {
    Extend {
        parent_index: usize,
        token: u32,
        blocks: usize,
    },
    StoreDuplicate {
        index: usize,
    },
    Evict {
        index: usize,
    },
}

fn ops() -> impl Strategy<Value = Vec<EngineOp>> {
    let op = prop_oneof![
        4 => (0usize..50, 0u32..3, 1usize..6).prop_map(|(parent_index, token, blocks)| EngineOp::Extend { parent_index, token, blocks }),
        1 => (0usize..50).prop_map(|index| EngineOp::StoreDuplicate { index }),
        3 => (0usize..50).prop_map(|index| EngineOp::Evict { index }),
    ];
    prop::collection::vec(op, 1..60)
}

/// Maps each cached block's full token prefix to its number of copies.
#[derive(Default)]
struct ReferenceEngine(std::collections::BTreeMap<Vec<TokenId>, u32>);

fn engine_hash(content: &[TokenId]) -> EngineHash {
    EngineHash(block_hashes(HashSeed(99), content, content.len())[0].0)
}

impl ReferenceEngine {
    fn store(&mut self, path: &[TokenId], engine_block_size: usize) -> EngineEvent {
        *self.0.entry(path.to_vec()).or_default() += 1;
        let (prefix, tokens) = path.split_at(path.len() - engine_block_size);
        EngineEvent::Stored(StoredBlocks {
            hashes: vec![engine_hash(path)],
            parent: (!prefix.is_empty()).then(|| engine_hash(prefix)),
            tokens: tokens.to_vec(),
            block_size: engine_block_size,
            adapter: Ok(None),
            salt: None,
            extra_keys: Vec::new(),
            media_spans: Vec::new(),
            medium: None,
            group: None,
            kind: None,
            sliding_window: None,
            is_remote: false,
        })
    }

    fn apply(&mut self, apply: &EngineOp, engine_block_size: usize) -> Vec<EngineEvent> {
        let paths: Vec<Vec<TokenId>> = self.0.keys().cloned().collect();
        let pick =
            |position: usize| (!paths.is_empty()).then(|| paths[position % paths.len()].clone());

        match *apply {
            EngineOp::Extend {
                parent_index,
                token,
                blocks,
            } => {
                let mut path = if parent_index == 0 {
                    Vec::new()
                } else {
                    pick(parent_index).unwrap_or_default()
                };

                let mut events = Vec::new();
                for _ in 0..blocks {
                    // A common prefix makes larger engine blocks share router blocks.
                    path.extend((0..engine_block_size).map(|position| {
                        if position < engine_block_size / 2 {
                            9
                        } else {
                            token
                        }
                    }));
                    if !self.0.contains_key(&path) {
                        events.push(self.store(&path, engine_block_size));
                    }
                }
                events
            }
            EngineOp::StoreDuplicate { index } => pick(index)
                .map(|path| self.store(&path, engine_block_size))
                .into_iter()
                .collect(),
            EngineOp::Evict { index } => {
                let Some(path) = pick(index) else {
                    return Vec::new();
                };
                if self
                    .0
                    .keys()
                    .any(|other| other.len() > path.len() && other.starts_with(&path))
                {
                    return Vec::new();
                }

                let remaining = self.0.get_mut(&path).unwrap();
                *remaining -= 1;
                if *remaining == 0 {
                    self.0.remove(&path);
                }

                let hashes = vec![engine_hash(&path)];
                vec![EngineEvent::Removed(RemovedBlocks {
                    hashes,
                    ..RemovedBlocks::default()
                })]
            }
        }
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn published_hashes_match_engine_contents(ops in ops(), engine_block_size in prop::sample::select(vec![1usize, 2, 4, 8, 16])) {
        let router_block_size = 4;
        let mut engine = ReferenceEngine::default();
        let mut translator = EventTranslator::new(SEED, router_block_size, 10_000);
        let mut published: BTreeSet<BlockHash> = BTreeSet::new();
        for op in &ops {
            for event in engine.apply(op, engine_block_size) {
                let mut out = Vec::new();
                translator.apply(&event, &mut out).unwrap();
                for event in out {
                    match event {
                        KvEvent::Stored { parent, blocks } => {
                            prop_assert!(parent.is_none_or(|parent| published.contains(&parent)));
                            for block in blocks {
                                prop_assert!(published.insert(block), "stored twice");
                            }
                        }
                        KvEvent::Removed { blocks } => {
                            for block in blocks {
                                prop_assert!(published.remove(&block), "removed twice");
                            }
                        }
                        other => prop_assert!(false, "{other:?}"),
                    }
                }
            }
            let expected: BTreeSet<BlockHash> = engine.0.keys().flat_map(|path| block_hashes(SEED, path, router_block_size)).collect();
            prop_assert_eq!(&published, &expected);
            prop_assert_eq!(&published, &translator.blocks(Tier::Device).collect::<BTreeSet<_>>());
        }
        prop_assert_eq!(translator.skipped(), SkipCounts::default());
    }

    #[test]
    fn arbitrary_bytes_do_not_panic(bytes in prop::collection::vec(any::<u8>(), 0..200)) {
        drop(decode(&bytes));
    }

    #[test]
    fn corrupted_messages_do_not_panic(index in 0usize..11, position in any::<prop::sample::Index>(), byte in any::<u8>()) {
        let mut payload = recorded_messages()[index].1.clone();
        let position = position.index(payload.len());
        payload[position] = byte;
        if let Ok(batch) = decode(&payload) {
            let mut translator = EventTranslator::new(SEED, 16, 100);
            for event in &batch.events {
                drop(translator.apply(event, &mut Vec::new()));
            }
        }
    }
}

#[test]
fn highest_sequence_number_does_not_overflow() {
    let mut sequencer = EventSequencer::new(EventTranslator::new(SEED, 2, 100));
    sequencer
        .handle_message(u64::MAX, Vec::new(), MessageSource::Live)
        .unwrap();

    sequencer.finish_replay().unwrap();
    assert_eq!(sequencer.gaps(), 1);
}
