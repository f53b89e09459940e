//! Golden fixtures of the control messages of KV transfers.

use starling_golden::{Fixtures, Json, json};

use crate::transfer::wire::{Offer, ReceiverMsg, SenderMsg, TransferRequest};

const TOKEN: [u8; 16] = [7; 16];

fn cache_layout() -> Json {
    let segment = json!({"ranks": [1], "table": 2, "offset": 3, "stride": 4, "size": 5});
    json!({"num_blocks": 6, "groups": [[segment]]})
}

fn offer() -> Json {
    let cuda = json!({"Cuda": [{"device_uuid": "a", "ipc_handle": "b", "offset": 1, "size": 2}]});
    let shared = json!({
        "device": "c", "cache": cuda, "buffer": {"Memfd": {"pid": 3, "fd": 4, "inode": 5}},
        "ucx": {"Ok": {"worker": [6], "key": [7], "buffer": 8}},
    });
    let private =
        json!({"device": "d", "cache": "Private", "buffer": "Private", "ucx": {"Err": "e"}});

    json!({
        "id": 9, "boot_id": "f", "layout": cache_layout(),
        "ranks": [shared, private], "tcp": {"address": "10.0.0.1:2", "token": TOKEN, "is_encrypted": true},
    })
}

fn requests() -> Json {
    let sampling = json!({
        "temperature": 0.5, "top_p": 1.0, "top_k": 0, "min_p": 0.0, "seed": 1,
        "repetition_penalty": 1.0, "presence_penalty": 0.0, "frequency_penalty": 0.0,
        "logit_bias": [], "extra": {}, "is_seed_generated": false, "omitted": 0,
    });
    let spec = json!({
        "model": "m", "prompt": [1, 0, 0, 0], "choices": 1, "sampling": sampling, "partial_outputs": [],
        "stop": {"max_tokens": 1, "min_tokens": 0, "token_ids": [], "ignore_eos": false},
        "codec": "Gateway", "media": [],
    });

    let choice = |transport: &str| json!({"offer_id": 1, "transport": transport, "path_id": 2});
    let probe = |transport: &str, purpose: Json| {
        json!({"Probe": {
            "choice": choice(transport), "pairs": [{"source": 5, "target": 6}], "page_bytes": 7,
            "purpose": purpose,
        }})
    };
    let blocks = |transport: &str, purpose: Json| {
        let receiver = json!({"worker": {"node": "a", "index": 1}, "incarnation": 2});
        let query = json!({
            "purpose": purpose, "spec": spec, "choice": 3, "first_block": 4, "max_blocks": 5,
        });
        json!({"Blocks": {
            "choice": choice(transport), "receiver": receiver, "query": query,
            "layout": cache_layout(), "wanted": [{"group": 6, "end": 7}],
        }})
    };

    json!([
        {"Connect": 7},
        probe("shm", json!("Verify")),
        probe("ucx", json!({"Measure": {"num_rounds": 9}})),
        blocks("mem", json!("Pull")),
        blocks("tcp", json!("Prefill")),
        blocks("tcp-plaintext", json!({"Migration": 8})),
    ])
}

fn sender_messages() -> Json {
    let ready = |location: Json, checksums: Json| {
        let block = json!({"position": {"group": 3, "end": 4}, "ids": [5]});
        let slice = json!({"lane": 1, "turn": 2, "blocks": [block]});
        let slice = json!({"slice": slice, "location": location, "checksums": checksums});
        json!({"Ready": {"id": 8, "slice": slice}})
    };
    let sampled = |sample: Json| json!({"Sampled": {"sample": sample, "checksum": 7}});

    json!([
        ready(json!("Pages"), sampled(json!("Pattern"))),
        ready(json!({"Slot": 6}), sampled(json!({"Part": 9}))),
        ready(json!({"Server": TOKEN}), json!({"Full": [6]})),
        {"Event": {"Frame": {"choice": 1, "tokens": [], "prompt_logprobs": []}}},
        {"Event": "CaughtUp"},
        {"Event": {"Cutover": {
            "tokens": [1], "num_computed_tokens": 2,
        }}},
        {"Event": "Finished"},
        "Heartbeat", "Done", {"Failed": "a"},
    ])
}

#[test]
fn control_messages() {
    let receiver_messages = json!([{"Fetched": 1}, "Heartbeat", "Cutover"]);

    Fixtures::check("transfer", |fixtures| {
        fixtures.positional::<Offer>("offer", offer());
        fixtures.positional::<Vec<TransferRequest>>("requests", requests());
        fixtures.positional::<Vec<SenderMsg>>("sender_messages", sender_messages());
        fixtures.positional::<Vec<ReceiverMsg>>("receiver_messages", receiver_messages);
    });
}
