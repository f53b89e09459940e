//! Golden fixtures of the request plane's messages and of the hashes that identify a model.

use starling_golden::{Fixtures, Json, json};

use crate::codec::CodecReport;
use crate::disagg::WorkerRole;
use crate::generate::{AdmissionAck, GenerateFrame, MigrationEvent, WorkerRequest};
use crate::model::{Capabilities, ModelVersion};
use crate::pass_through::EngineApi;
use crate::routing::{RequestProgress, RouteReply, RouteRequest};
use crate::sampling::FinishReason;
use crate::status::{NodeStatus, WorkerStatus};
use crate::structured_output::StructuredOutput;
use crate::tokenizer::TokenizerBundle;
use crate::weights::WeightsTag;
use crate::worker_events::WorkerEvent;

fn worker(index: u16) -> Json {
    json!({"node": "a", "index": index})
}

fn source() -> Json {
    json!({
        "worker": worker(9), "incarnation": 1, "compute": true, "blocks": 2, "host": 3, "disk": 4,
        "read_ms": 5, "is_move": true,
    })
}

fn duration(secs: u64) -> Json {
    json!({"secs": secs, "nanos": 0})
}

fn outcome() -> Json {
    json!({
        "cached_tokens": 1, "output_tokens": 2, "ttft_ms": 3.5, "total_ms": 4.5, "resumed": 5,
        "is_stopped_early": true, "ending": "tool_call", "prompt_tokens": 6,
    })
}

fn kind() -> Json {
    json!({
        "is_pass_through": true, "is_python": false, "has_sampler_state": true,
        "is_buffered": false, "has_unshared_adapter": false, "is_rendering": true,
    })
}

fn tier_rates() -> Json {
    json!({
        "host_ms": 1.5, "disk_ms": 2.5, "disk_wait_ms": 3.5, "serves_peers": true, "max_blocks": 4,
        "exclusive_blocks": 5,
    })
}

#[test]
fn generate_messages() {
    let sampling = json!({
        "temperature": 0.5, "top_p": 0.75, "top_k": 3, "min_p": 0.25, "seed": 4,
        "repetition_penalty": 1.5, "presence_penalty": 0.125, "frequency_penalty": 0.375,
        "logit_bias": [[5, 2.5]], "prompt_logprobs": 6, "extra": {"key": "7"},
        "is_seed_generated": true, "omitted": 8,
    });
    let spec = json!({
        "model": "m", "prompt": ([1_u32, 70_000].map(u32::to_le_bytes).as_flattened()), "choices": 2, "sampling": sampling,
        "stop": {"max_tokens": 8, "min_tokens": 9, "token_ids": [10], "ignore_eos": true},
        "logprobs": 11, "cache_salt": "salt", "adapter": "lora", "adapter_digest": "digest",
        "partial_outputs": [{"tokens": [12], "finished": true}], "structured_output": "Object",
        "version": 13, "media": [],
        "codec": {"PassThrough": {
            "api": "Chat", "body": "{}", "extensions": ["x"], "estimated_prompt_tokens": 14,
            "has_media": true, "shape": {"features": 15, "constraint": 16},
        }},
    });
    let request = json!({
        "spec": spec, "worker": worker(1), "incarnation": 15, "source": source(),
        "migrate_from": {"worker": worker(2), "incarnation": 16, "attempt": 17},
        "supports_migration": true,
        "is_continuation": true,
    });

    let text_logprob = json!({"token": "t", "logprob": -0.5, "bytes": [116]});
    let parsed = json!({
        "text": "a", "reasoning": "b",
        "tool_calls": [{"index": 1, "id": "c", "name": "d", "arguments": "e"}],
        "logprobs": [{"sampled": text_logprob, "top": []}], "token_ids": [2],
        "prompt_token_ids": [3], "prompt_text": "f", "stop_string": "g", "document": "h",
        "new_tokens": 4, "prompt_tokens": 5, "reasoning_tokens": 6,
    });

    let frame = json!({
        "choice": 1, "tokens": [{"id": 2, "logprob": -0.5, "top": [{"id": 3, "logprob": -1.5}]}],
        "cached_tokens": 4, "finish": "Stop", "prompt_logprobs": [], "parsed": parsed,
    });

    let value = |enforcement: &str, syntax: Json| {
        let schema = json!({"text": "{}", "enforcement": enforcement});
        json!({"Value": [schema, syntax]})
    };
    let formats = json!([
        {"Optional": {"Literal": "a"}}, {"Repeated": {"Regex": "b"}}, {"OneOf": [{"Grammar": "c"}]},
        {"Until": {"end": "d", "excludes": ["e"]}},
        {"Triggered": {"rules": [["f", {"Literal": "g"}]], "excludes": ["h"]}},
        value("Strict", json!("Json")), value("BestEffort", json!("Python")),
        value("Shape", json!("Gemma")), value("TypeOnly", json!({"RawString": "i"})),
    ]);
    let reasoning =
        json!({"begin": "j", "end": "k", "is_open": true, "is_padded": false, "excludes": ["l"]});
    let structured_outputs = json!([
        {"Schema": "{}"}, {"Regex": "a"}, {"Choice": ["b"]}, {"Grammar": "c"},
        {"Tag": {"reasoning": reasoning, "format": {"Sequence": formats}}},
    ]);

    Fixtures::check("generate", |fixtures| {
        fixtures.positional::<WorkerRequest>("request", request);
        fixtures.positional::<GenerateFrame>("frame", frame);
        fixtures.positional::<Vec<StructuredOutput>>("structured_outputs", structured_outputs);
        let ack = json!({"position": 3});
        fixtures.positional::<AdmissionAck>("admission_ack", ack);
        let events = json!(["Requested", "Completed", {"ResumedAt": 1}]);
        fixtures.positional::<Vec<MigrationEvent>>("migration_events", events);
        let reasons = json!(["Stop", "Length", "Cancelled", "Error"]);
        fixtures.positional::<Vec<FinishReason>>("finish_reasons", reasons);
        let apis = json!([
            "Chat",
            "Completions",
            "Embeddings",
            "Rerank",
            "Tokenize",
            "Detokenize",
            "EmbedV2",
            "GenerativeScoring",
            "Decisions",
            "StructuredDecisions"
        ]);
        fixtures.positional::<Vec<EngineApi>>("engine_apis", apis);
    });
}

#[test]
fn route_messages() {
    let constraints = json!({
        "worker": worker(3), "selector": "zone=a", "tolerations": ["batch"], "explain": true,
        "revision": "r", "adapter": "lora", "adapter_digest": "digest", "tenant_slots_percent": 9,
        "pass_through": false, "has_other_tenants": true,
    });
    let request = json!({
        "request": 1, "model": {"name": "m", "version": 2}, "prompt_tokens": 4,
        "hashes": 3_u128.to_le_bytes(),
        "max_output_tokens": 5, "exclude": [worker(1)], "failed": [worker(2)], "choices": 6,
        "session": "s", "allow_queueing": true, "is_resumed": false, "weight": 7,
        "constraints": constraints, "migrate_from": worker(4), "best_effort": true,
        "fingerprint": 8, "blamed": [{"worker": worker(5), "had_output": true}],
        "timeouts": {
            "first_token": duration(1), "total": duration(2), "elapsed": duration(3),
            "learned": {"min": duration(4), "max": duration(5)},
        },
        "is_preemptible": true, "is_preempted": false, "kind": kind(),
        "shape": {"features": 9, "constraint": 10}, "was_held": true,
    });

    let candidate = json!({
        "worker": worker(1), "incarnation": 2, "hit_blocks": 3, "in_flight": 4, "queued_tokens": 5,
        "cost": 6.5, "terms": [["prefill", 7.5]], "ttft_ms": 8.5,
        "offloaded": {"host_blocks": 9, "disk_blocks": 10, "loaded": 11, "rates": tier_rates()},
    });
    let record = json!({
        "request": 1, "policy": "starling", "at": {"secs": 2, "nanos": 3}, "workers": 4,
        "prompt_tokens": 5, "candidates": [candidate], "chosen": 0, "num_ties": 6,
        "outcome": outcome(), "tenant": "t", "status": "preempted",
        "ejections": [[worker(2), {"reason": "errors", "is_recovering": true}]], "waited_ms": 7.5,
        "source": [worker(3), source()], "migration": [worker(4), 9.5, 10.5],
        "queue_reason": "busy", "cache_misses": [], "gateway_ms": 11.5, "waits": [],
        "observed": ["a"], "kind": kind(),
    });

    let reply = json!({
        "worker": worker(1), "incarnation": 2, "hit_blocks": 3, "source": source(),
        "record": record,
    });

    Fixtures::check("route", |fixtures| {
        fixtures.positional::<RouteRequest>("request", request);
        fixtures.positional::<RouteReply>("reply", reply);
        let failed = json!({"Failed": {"kind": "EngineLost", "is_retryable": true}});
        let progress = json!([{"Admitted": 1}, "Prefilled", {"Completed": outcome()}, failed]);
        fixtures.positional::<Vec<RequestProgress>>("progress", progress);
        fixtures.positional::<Vec<RequestProgress>>("output", json!(["Decoding", "Sustained"]));
        fixtures.positional::<Vec<WorkerRole>>("roles", json!(["both", "prefill", "decode"]));
    });
}

#[test]
fn worker_events() {
    let load = json!({
        "running": 1, "waiting": 2, "prefill_tokens": 3, "blocks_pinned": 4, "blocks_cached": 5,
        "blocks_total": 6, "tokens_generated": 7, "tokens_prefilled": 8, "tokens_cached": 9,
        "tokens_recomputed": 10,
    });

    let events = json!({
        "cache": {"Cache": {"updates": [1, u64::MAX], "ends_snapshot": true}},
        "load": {"Load": {
            "worker": worker(1), "incarnation": 2, "draining": true, "load": load,
            "rates": {"prefill_ms_per_token": 3.5, "decode_ms_per_sequence": 4.5, "step_ms": 5.5},
            "heartbeat_age_ms": 6, "admitted": 7,
            "transfer_rate": {"block_bytes": 8, "bytes_per_ms": 9.5}, "tiers": tier_rates(),
            "direct_rates": [], "unreachable_sources": [worker(10)],
        }},
        "hybrid_load": {"Load": {
            "worker": worker(1), "incarnation": 2, "draining": false, "load": load, "rates": null,
            "heartbeat_age_ms": 3, "admitted": 4, "transfer_rate": null, "tiers": null,
            "cache_groups": {"block_size": 5, "sparse": [
                {"kind": {"sliding_window": 6}, "block_size": 7, "num_parts": 8},
                {"kind": "recurrent", "block_size": 9, "num_parts": 10},
            ]},
            "direct_rates": [], "unreachable_sources": [],
        }},
        "direct_load": {"Load": {
            "worker": worker(1), "incarnation": 2, "draining": false, "load": load, "rates": null,
            "heartbeat_age_ms": 3, "admitted": 4, "transfer_rate": null, "tiers": null,
            "direct_rates": [{"source": worker(5), "path": "direct-ipc", "bytes_per_ms": 6.5}],
            "unreachable_sources": [],
        }},
    });

    Fixtures::check("worker_events", |fixtures| {
        for (name, event) in events.as_object().unwrap() {
            fixtures.positional::<WorkerEvent>(name, event.clone());
        }
    });
}

#[test]
fn model_identity() {
    let bundle = json!({
        "tokenizer_json": "{}", "chat_template": "a", "tool_chat_template": "b", "bos_token": "c",
        "eos_token": "d", "special_tokens": {"pad_token": "e"}, "add_bos": true,
        "sampling_defaults": {
            "temperature": 0.5, "top_p": 0.75, "top_k": 1, "min_p": 0.25, "repetition_penalty": 1.5,
        },
        "tool_parser": "f", "reasoning_parser": "g",
    });

    let capabilities = |processing: &str| {
        json!({
            "card": {
                "id": "m", "architecture": "llama", "checkpoint": "a", "context_length": 1,
                "vocab_size": 2, "block_size": 3, "bundle_digest": "b", "eos_ids": [4],
                "hash_seed": 5, "processing": processing, "weights": WeightsTag::default(),
                "retokenizes_media_prompts": false,
            },
            "layout_digest": 6,
            "limits": {
                "max_num_seqs": 7, "max_waiting": 8, "max_num_batched_tokens": 9, "kv_blocks": 10,
            },
        })
    };

    Fixtures::check("model", |fixtures| {
        let bundle: TokenizerBundle = fixtures.positional("tokenizer", bundle);
        fixtures.exact("tokenizer_digest", bundle.digest());
        for processing in ["Gateway", "Auto", "Engine", "Pooling"] {
            let name = format!("card_{}", processing.to_lowercase());
            let Capabilities { card, .. } = fixtures.positional(&name, capabilities(processing));
            let version = ModelVersion::from_card(&card);
            fixtures.exact(&format!("{name}_version"), version.0.to_be_bytes());
        }
    });
}

#[test]
fn published_statuses() {
    let worker = json!({
        "phase": "updating", "phase-reason": "a", "role": "decode", "epoch": 1, "scale-down": true,
        "wakes-on-request": false, "engine": "b", "in-process": true, "kv-events-disabled": false,
        "kv-connector": "c", "resumes-output": true, "no-token-media": false,
        "native-disaggregation": "d", "single-phase": true, "model-version": 2, "aliases": ["e"],
        "model-config": "f", "weights-epoch": "g", "adapter": {"h": "i"}, "adapter-slots": 3,
        "weights-tag": {"version": 4, "id": 5}, "finishing": false,
        "reconcile-error": "j", "startup-weights": "k", "failed-update": [7, "loading"],
        "codec": CodecReport::default(), "prefix-cache-disabled": true, "probe": [[8, -9]],
        "is-stalled": false, "engine-url": "l",
    });
    let node = json!({
        "desired-state": {"term": 1, "counter": 4, "writer_id": 5},
        "partitions": {"a": 2}, "on-demand": ["b"], "keyless": true,
        "engine-group": {"name": "c", "summary": "d", "announcement": [3], "local-ranks": true},
        "profile": {"e": ["f", "prefill"]}, "launched": ["g"], "check-gpus": "done",
        "writer": true, "keyed-engine": false, "allow-unauthenticated": true,
        "evicting-responses": false, "awaits-writer": true,
        "servers": {
            "h": "connecting", "i": {"unusable": "j"}, "k": "standby", "l": "starting",
            "m": "serving", "n": "down", "o": "leaving",
        },
        "evicting-records": true, "engine-flag": {"p": "q"}, "standby-models": ["r"],
    });

    Fixtures::check("published_status", |fixtures| {
        fixtures.positional::<WorkerStatus>("worker", worker);
        fixtures.positional::<NodeStatus>("node", node);
    });
}
