//! Golden fixtures of the KV transfer lease messages.

use starling_golden::{Fixtures, json};

use crate::transfer::wire::{ConsumerMsg, KvTransferAccepted, KvTransferRequest, ProducerMsg};

#[test]
fn lease_messages() {
    let layout = json!({
        "layers": 1, "kv_heads": 2, "head_dim": 3, "dtype": "bf16", "block_size": 4,
        "order": "layer_kv_token_head_dim", "tp_rank": 5, "tp_size": 6,
    });
    let peer = |node: &str| json!({"worker": {"node": node, "index": 1}, "incarnation": 2});
    let lease_request = json!({
        "consumer": peer("a"), "lease_id": 3, "producer": peer("b"), "request": 4, "attempt": 5,
        "layout_digest": 6, "block_bytes": 7, "choice": 8, "kv_layout": layout,
        "numerics_digest": 9,
    });

    let sampling = json!({
        "temperature": 0.5, "top_p": 1.0, "top_k": 0, "min_p": 0.0, "seed": 1,
        "repetition_penalty": 1.0, "presence_penalty": 0.0, "frequency_penalty": 0.0,
        "logit_bias": [], "extra": {},
    });
    let spec = json!({
        "model": "m", "prompt": [1], "choices": 1, "sampling": sampling, "partial_outputs": [],
        "stop": {"max_tokens": 1, "min_tokens": 0, "token_ids": [], "ignore_eos": false},
    });

    let request = json!({
        "lease_request": lease_request, "spec": spec, "run_prefill": true, "max_blocks": 1,
        "priority": -2, "migrating_attempt": 3, "first_block": 4,
    });

    let token = [7; 16];
    let memory = json!({
        "version": 1, "host": 2, "boot_id": "boot", "region": 4, "len": 5,
        "layout_digest": 6, "connect_token": token,
        "offers": (["mem", "shm", "ucx", "tcp"].map(|kind| json!({"kind": kind, "address": "a"}))),
    });

    let producer_messages = json!([
        {"Blocks": [token, [{"index": 1, "block_id": 2, "checksum": 3}]]},
        {"Frame": {"choice": 1, "tokens": [], "prompt_logprobs": []}},
        {"Cutover": {
            "tokens": [1], "num_computed_tokens": 2, "cutover_delay_us": -3, "paused_for_us": 4,
        }},
        "EndOfBlocks", "Heartbeat", "Finished",
    ]);
    let consumer_messages = ["Renew", "Complete", "Abort", "Cutover"]
        .map(|op| json!({"lease_id": 1, "attempt": 2, "op": op}));

    Fixtures::check("transfer", |fixtures| {
        fixtures.positional::<KvTransferRequest>("request", request);
        let accepted = json!({"lease_id": 1, "memory": memory, "kv_layout": layout});
        fixtures.positional::<KvTransferAccepted>("accepted", accepted);
        fixtures.positional::<Vec<ProducerMsg>>("producer_messages", producer_messages);
        fixtures.positional::<Vec<ConsumerMsg>>("consumer_messages", json!(consumer_messages));
    });
}
