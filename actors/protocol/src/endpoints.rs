//! Names of the stream endpoints and control operations that the actors serve.

use starling_ids::EndpointName;

/// Accepts generation requests for a worker.
pub fn worker_generate(index: u16) -> EndpointName {
    endpoint_name(&format!("starling/worker-{index}/generate"))
}

/// Streams a worker's KV events and load reports.
pub fn worker_events(index: u16) -> EndpointName {
    endpoint_name(&format!("starling/worker-{index}/events"))
}

/// Serves a worker's KV blocks to other workers.
pub fn worker_kv(index: u16) -> EndpointName {
    endpoint_name(&format!("starling/worker-{index}/kv"))
}

/// Prefills for decode workers that fetch the KV blocks from the engine's own memory.
pub fn worker_direct_kv(index: u16) -> EndpointName {
    endpoint_name(&format!("starling/worker-{index}/direct-kv"))
}

/// Sends test patterns from the GPUs of `starling check-gpus`.
pub fn direct_kv_check() -> EndpointName {
    endpoint_name("starling/check/direct-kv")
}

/// Prefills for decode workers whose engines fetch the KV blocks themselves.
pub fn worker_native_prefill(index: u16) -> EndpointName {
    endpoint_name(&format!("starling/worker-{index}/native-prefill"))
}

/// Receives a control command for the workers of a node. Panics unless `command` is a valid name
/// segment.
pub fn worker_command(command: &'static str) -> EndpointName {
    endpoint_name(&format!("starling/workers/{command}"))
}

/// Accepts route requests for a router shard.
pub fn router_route() -> EndpointName {
    endpoint_name("starling/router/route")
}

/// Leases portions of a tenant's token rate limit to gateways, which spend them locally.
pub fn router_quota() -> EndpointName {
    endpoint_name("starling/router/quota")
}

/// Reports a router's traffic counters to planners.
pub fn router_traffic() -> EndpointName {
    endpoint_name("starling/router/traffic")
}

/// Tells a planner that requests are waiting for a model that is scaled to zero.
pub fn planner_activate() -> EndpointName {
    endpoint_name("starling/planner/activate")
}

/// Parses the worker index from a generate endpoint. Returns `None` for other endpoints.
pub fn worker_index(endpoint: &EndpointName) -> Option<u16> {
    let digits = endpoint
        .as_str()
        .strip_prefix("starling/worker-")?
        .strip_suffix("/generate")?;
    let index = digits.parse().ok()?;
    (worker_generate(index) == *endpoint).then_some(index)
}

fn endpoint_name(name: &str) -> EndpointName {
    EndpointName::new(name)
        .unwrap_or_else(|error| unreachable!("invalid built-in endpoint name: {error}"))
}

/// Router operation: takes a request ID as text and returns its `Vec<DecisionRecord>`.
pub const OP_EXPLAIN: &str = "router/explain";

/// Router operation: takes a `u32` count and returns recent decisions with their age as
/// `Vec<(ModelId, Duration, DecisionRecord)>`, newest first.
pub const OP_RECENT_DECISIONS: &str = "router/recent";

/// Router operation: returns its view of each worker as `Vec<WorkerStats>`.
pub const OP_WORKER_STATS: &str = "router/workers";

/// Router operation: returns `Vec<QuarantineEntry>`.
pub const OP_QUARANTINE: &str = "router/quarantine";

/// Router operation: takes an `Option<Fingerprint>`, ends its quarantine or that of all entries,
/// and returns them as `Vec<QuarantineEntry>`.
pub const OP_CLEAR_QUARANTINE: &str = "router/clear-quarantine";

/// Router operation: returns the latest scaling plan of each model for which this node is the lead
/// planner.
pub const OP_PLAN: &str = "planner/plan";

/// Runs the CLI's commands for adapters and weights.
pub fn admin_command() -> EndpointName {
    endpoint_name("starling/node/command")
}

/// Replicates the desired state.
pub fn desired_state(operation: &str) -> EndpointName {
    endpoint_name(&format!("starling/desired-state/{operation}"))
}

/// Worker operation: returns KV cache statistics for each worker and tier.
pub const OP_CACHES: &str = "worker/caches";
/// Returns a sample of the block hashes that a node's workers hold in memory.
pub const OP_CACHE_SAMPLE: &str = "worker/cache-sample";

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn worker_index_parses_only_canonical_generate_endpoints() {
        assert_eq!(worker_index(&worker_generate(0)), Some(0));
        assert_eq!(worker_index(&worker_generate(u16::MAX)), Some(u16::MAX));
        for other in [
            worker_events(1),
            worker_kv(1),
            router_route(),
            endpoint_name("starling/worker-01/generate"),
        ] {
            assert_eq!(worker_index(&other), None, "{other}");
        }
    }
}
