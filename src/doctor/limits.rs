//! Checks the limits on open files, memory and shared memory.

use starling_kv_connector::host_memory::memory_limit;

use super::finding::{Finding, format_size};
use crate::config::{Config, EngineKind, MemoryBudget};
use crate::node::process::open_file_limit;

/// Engines pass tensors between their processes through `/dev/shm`. Containers default to 64 MiB.
const MIN_SHARED_MEMORY: u64 = 1 << 30;

pub(super) fn check_open_files(config: &Config) -> Finding {
    open_file_limit::raise();
    let requested = config
        .gateway_limits(MemoryBudget::detect())
        .max_connections;
    let allowed = open_file_limit::max_connections(requested);
    if allowed < requested && config.roles.gateway {
        let message = format!(
            "the open file limit allows {allowed} of {requested} connections; raise it (ulimit -Hn, LimitNOFILE), or lower --max-connections"
        );
        return Finding::warning("open-files", message);
    }
    Finding::ok(
        "open-files",
        format!("the limit allows {allowed} connections"),
    )
}

/// Returns the bytes of KV cache that the settings let this process keep in host memory, or
/// `None` if they set no size.
pub(super) fn kv_memory_bytes(config: &Config) -> Option<u64> {
    // A remote engine owns the device cache, and only its connector uses the host tier.
    let per_worker = match &config.remote_engine {
        Some(server) if server.connector_socket.is_none() => return None,
        Some(_) => config.kv_host_size,
        None => config.kv_host_size + config.kv_cache_bytes() as u64,
    };
    (per_worker > 0).then(|| per_worker.saturating_mul(config.workers.into()))
}

pub(super) fn check_memory(config: &Config) -> Option<Finding> {
    let needed = kv_memory_bytes(config)?;
    let limit = memory_limit()?;

    let summary = format!(
        "the KV caches need {} of {}",
        format_size(needed),
        format_size(limit)
    );
    if needed < limit {
        return Some(Finding::ok("memory", summary));
    }
    let message = format!(
        "{summary}; lower --kv-cache-memory-mib or --kv-host-size, which apply per worker, or raise the memory limit"
    );
    Some(Finding::error("memory", message))
}

/// Checks `/dev/shm` for a managed engine. The node's own shared memory does not use it.
pub(super) fn check_shared_memory(config: &Config) -> Option<Finding> {
    if matches!(config.engine, EngineKind::Remote(kind) if !kind.uses_shared_memory()) {
        return None;
    }
    let file_system = rustix::fs::statvfs("/dev/shm");
    let free = file_system.map_or(0, |stats| stats.f_bavail * stats.f_frsize);
    Some(shared_memory_finding(free))
}

fn shared_memory_finding(free: u64) -> Finding {
    let summary = format!("/dev/shm has {} free", format_size(free));
    if free >= MIN_SHARED_MEMORY {
        return Finding::ok("shared-memory", summary);
    }
    let message = format!(
        "{summary}, too little for a multi-process engine; provide at least 1 GiB (--shm-size, or an emptyDir with medium: Memory)"
    );
    Finding::warning("shared-memory", message)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::doctor::finding::Status;

    #[test]
    fn default_shared_memory_of_a_container_is_too_small() {
        assert_eq!(shared_memory_finding(64 << 20).status, Status::Warning);
        assert_eq!(shared_memory_finding(1 << 30).status, Status::Ok);
    }
}
