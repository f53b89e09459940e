//! Golden fixtures of control messages, block hashes and the data directory.

use starling_actors::planner::PlannerMessage;
use starling_actors::planner::policy::{PlannerMode, ScalingAction};
use starling_actors::planner::status::ModelScalingStatus;
use starling_actors::rate_limit::quota::{LeaseRequest, QuotaLease};
use starling_actors::router::shard::ShardQuery;
use starling_actors::router::stats::traffic::TrafficSnapshot;
use starling_actors::worker::messages::WorkersMessage;
use starling_cluster::membership::boot_counter;
use starling_engine::identity::KvIdentity;
use starling_golden::{Fixtures, json};
use starling_ids::{Incarnation, ModelId};
use starling_kv::hash::block_hashes;

use crate::admin::{
    ActorsResponse, AdminMessage, CachesResponse, ClusterStatus, InstanceRow, NodeRow,
};
use crate::node::data_dir::NodeFile;

#[test]
fn control_messages() {
    let node = json!({
        "name": "a", "state": "alive", "incarnation": 1, "address": "b", "http": "c",
        "roles": ["worker"], "instances": 2, "software": "d", "lifecycle": "serving",
        "labels": {"zone": "e"}, "name_conflict": "f", "status": {"g": "h"},
    });
    let instance = json!({
        "endpoint": "a", "node": "b", "incarnation": 1, "kind": "worker", "lifecycle": "serving",
        "node_state": "alive", "model": "m", "labels": {}, "capacity": 2, "routable": "yes",
        "version": "c", "excluded": "d", "processing": "e", "worker": "b/0", "status": {"f": "g"},
    });
    let actor = json!({
        "node": "a", "path": "b", "kind": "c", "state": "running", "restarts": 1,
        "mailbox_depth": 2, "uptime_secs": 3, "owner": "d",
    });
    let cache = json!({
        "worker": "a/0", "tier": "host", "blocks": 1, "max_blocks": 2, "block_bytes": 3,
        "lookups": 4, "hits": 5, "stored": 6, "evicted": 7, "rejected": 8, "errors": 9,
        "timeouts": 10, "bytes_per_second": 11.5,
    });
    let counters = json!({
        "epoch": 1, "arrivals": 2, "prompt_tokens": 3, "blocks": 4, "hit_blocks": 5, "completed": 6,
        "output_tokens": 7, "ttft": [8], "itl": [9], "queue_time": [10], "queue_depth": 11,
        "batch_seqs": 12,
    });
    let quota_request = json!({
        "tenant": "a", "per_minute": 1, "requested": 2, "debt": 3,
        "debt_age": {"secs": 4, "nanos": 5},
    });

    Fixtures::check("operations", |fixtures| {
        fixtures.named::<NodeRow>("node", node);
        fixtures.named::<InstanceRow>("instance", instance);
        let missing = json!([{"node": "a", "reason": "b"}]);
        fixtures.named::<ActorsResponse>("actors", json!({"actors": [actor], "missing": missing}));
        fixtures.positional::<CachesResponse>("caches", json!({"caches": [cache], "missing": []}));
        fixtures
            .named::<TrafficSnapshot>("traffic", json!({"epoch": 12, "models": [["m", counters]]}));
        fixtures.named::<LeaseRequest>("quota_request", quota_request);
        let lease = json!({"tokens": 1, "retry_after_ms": 2, "remaining": 3});
        fixtures.named::<QuotaLease>("quota_lease", lease);
    });
}

#[test]
fn messages_to_actors() {
    let filter = json!({
        "id": "a", "tenant": "b", "key": "c", "model": "d", "is_failed": true, "min_duration_ms": 1.5,
        "min_ttft_ms": 2.5, "since": "2027-01-01T00:00:00Z", "until": "2027-01-02T00:00:00Z", "limit": 3,
    });
    let usage = json!({
        "since": "2027-01-01", "until": "2027-01-02", "by": ["day", "tenant", "key", "model"],
        "tenant": "a", "key": "b", "model": "c",
    });
    let records = json!([
        {"Find": [filter, null]}, {"Usage": [usage, null]}, {"CopyUsage": null},
        {"UsageChanges": [[{"source": 1, "version": 2}], null]},
    ]);
    let usage_change = json!({
        "at": {"source": 1, "version": 2}, "counts": [3, 4, 5, 6, 7, 8, 9, 10],
        "key": {"day": "2027-01-01", "tenant": "a", "key": "b", "model": "c"},
    });
    let admin = json!([
        {"Status": null}, {"Nodes": null}, {"Instances": null}, {"Actors": null},
        {"LocalActors": null}, {"KeyedActors": ["a", "b", null]}, {"Explain": ["a", null]},
        {"Requests": [filter, null]}, {"Usage": [usage, null]},
        {"Plans": null}, {"Caches": null}, {"Workers": null},
        {"SetRole": ["a/0", "prefill", null]}, {"Drain": ["a/0", null]}, {"Undrain": ["a/0", null]},
        {"InjectFault": ["a/0", "Crash", null]}, {"Quarantine": null},
        {"ClearQuarantine": [2, null]}, {"Keys": [{"Use": "a"}, null]}, {"Panic": ["a", null]},
    ]);
    let router = json!([
        {"Explain": [1, null]}, {"Traffic": null},
        {"WorkerStats": null}, {"Quarantine": null}, {"ClearQuarantine": [3, null]},
    ]);
    let workers = json!([
        {"CacheStats": null}, {"CacheSample": null}, {"SetRole": [1, "decode", null]},
        {"Drain": [2, null]}, {"Undrain": [3, null]}, {"DrainForRemoval": [4, null]},
        {"InjectFault": [5, "Hang", null]},
    ]);
    let planner = json!([{"Statuses": null}, {"Activate": ["m", null]}]);

    Fixtures::check("actor_messages", |fixtures| {
        fixtures.named::<AdminMessage>("local_queue", json!({"LocalQueue": null}));
        fixtures.named::<Vec<AdminMessage>>("admin", admin);
        fixtures.named::<Vec<ShardQuery>>("router", router);
        fixtures.named::<Vec<WorkersMessage>>("workers", workers);
        fixtures.named::<Vec<PlannerMessage>>("planner", planner);
        fixtures.named::<Vec<starling_records::actor::RecordsMessage>>("records", records);
        fixtures.positional::<starling_records::usage::UsageChange>("usage_change", usage_change);
    });
}

#[test]
fn cluster_status() {
    let models = ["unavailable", "paused", "serving", "scaled_to_zero"].map(|state| {
        json!({
            "name": "m", "state": state, "workers": 1, "serving": 2, "versions": 3, "running": 4,
            "waiting": 5, "requests": 6, "errors": 7, "adapters": 8, "loaded_adapters": 9,
            "weights_version": 10, "capabilities": [],
        })
    });
    let problems = ["unavailable", "degraded"].map(
        |impact| json!({"impact": impact, "kind": "a", "name": "b", "state": "c", "reason": "d"}),
    );
    let status = json!({
        "health": "healthy", "observer": "a", "nodes": 1, "roles": {"worker": 2}, "router_queue": 3,
        "models": models, "actor_kinds": {"b": 4}, "problems": problems,
    });

    Fixtures::check("status", |fixtures| {
        fixtures.named::<ClusterStatus>("cluster", status);
    });
}

#[test]
fn planner_status() {
    let metrics = json!({
        "rate": 1.5, "forecast": 2.5, "waiting": 3, "prompt_tokens": 4.5, "output_tokens": 5.5,
        "cached": 0.5, "ttft_p50_ms": 6.5, "ttft_p99_ms": 7.5, "itl_p50_ms": 8.5, "itl_p99_ms": 9.5,
        "wait_p99_ms": 10.5, "prefill_utilization": 0.25, "decode_utilization": 0.75,
        "kv_utilization": 0.125,
    });
    let replicas = |first: u32| json!({"both": first, "prefill": first + 1, "decode": first + 2});
    let evaluation = json!({
        "decision": {"action": "Hold", "reason": "a"}, "current": replicas(1),
        "desired": replicas(4), "demand": {"prefill": 7.5, "decode": 8.5}, "load_ratio": 9.5,
        "metrics": metrics, "cooldown_remaining": {"secs": 10, "nanos": 11},
    });
    let status = json!({
        "model": "m", "leader": "a", "mode": "act", "leader_secs": 1, "evaluation_age_secs": 2,
        "interval_secs": 3, "ttft_ms": 4.5, "itl_ms": 5.5, "min": 6, "max": 7, "predictor": "b",
        "hook": true, "evaluation": evaluation,
        "history": [{"ago_secs": 8, "action": "c", "reason": "d", "outcome": "e"}],
    });

    let worker = json!({"node": "a", "index": 1});
    let actions = json!([
        {"Switch": {"worker": worker, "from": "prefill", "to": "decode"}},
        {"Scale": {"desired": replicas(2), "remove": [worker]}},
        {"Drain": {"worker": worker, "role": "both"}},
    ]);

    Fixtures::check("planner", |fixtures| {
        fixtures.named::<Vec<ModelScalingStatus>>("statuses", json!([status]));
        fixtures.named::<Vec<ScalingAction>>("actions", actions);
        fixtures.named::<Vec<PlannerMode>>("modes", json!(["off", "advise", "act"]));
    });
}

#[test]
fn block_hashes_and_layout_digest() {
    let identity = KvIdentity {
        model: &"m".parse::<ModelId>().unwrap(),
        checkpoint: "a",
        numerics: "b",
        bundle_digest: "c",
        revision: Some("d"),
    };
    let seed = identity.hash_seed().scoped(Some("adapter"), Some("salt"));
    let tokens: Vec<_> = (0..64).collect();

    Fixtures::check("kv_hashes", |fixtures| {
        for block_size in [16, 32] {
            let last = *block_hashes(seed, &tokens, block_size).last().unwrap();
            fixtures.exact(&format!("block_of_{block_size}"), last.0.to_be_bytes());
        }
    });
}

#[test]
fn data_directory() {
    let node_file = json!({
        "name": "a", "address": "10.0.0.1:7400", "http": "10.0.0.1:8000", "pid": 1, "started": 2,
        "key_file": "/cluster.key",
    });
    let node_file: NodeFile = serde_json::from_value(node_file).unwrap();
    let dir = tempfile::tempdir().unwrap();
    boot_counter::raise_above(dir.path(), Incarnation(41)).unwrap();
    Fixtures::check("data_dir", |fixtures| {
        fixtures.readable(
            "node_json",
            serde_json::to_vec(&node_file).unwrap(),
            |bytes| {
                assert_eq!(
                    serde_json::from_slice::<NodeFile>(bytes).unwrap(),
                    node_file
                );
            },
        );
        let counter = std::fs::read(dir.path().join("incarnation")).unwrap();
        fixtures.exact("incarnation", counter);
    });
}
