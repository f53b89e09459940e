//! Names of the stream endpoints that the actors serve.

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

/// Receives a prefetch command for the workers of a node. Panics unless `command` is a valid name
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

/// Runs the CLI's commands for adapters and weights.
pub fn admin_command() -> EndpointName {
    endpoint_name("starling/node/command")
}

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
