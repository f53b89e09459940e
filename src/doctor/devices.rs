//! Checks UCX, the locked memory that RDMA needs, and the CUDA driver.

use std::path::Path;

use rustix::process::{Resource, getrlimit};
use starling_cuda::CudaError;
use starling_kv_transport::{TransportKind, UcxConfig};

use super::finding::{Finding, Status, format_size};
use super::limits::kv_memory_bytes;
use crate::config::Config;

pub(super) fn check(config: &Config) -> Vec<Finding> {
    let mut findings = Vec::new();
    if matches!(config.kv_transport, None | Some(TransportKind::Ucx)) {
        let has_rdma = std::fs::read_dir("/sys/class/infiniband")
            .is_ok_and(|mut devices| devices.next().is_some());
        findings.push(check_ucx(config, has_rdma));
        if has_rdma {
            let limit = getrlimit(Resource::Memlock).current;
            findings.push(memlock_finding(limit, kv_memory_bytes(config)));
        }
    }
    // Only the connector accesses GPU memory from the node's process.
    let server = config.remote_engine.as_ref();
    if server.is_some_and(|server| server.connector_socket.is_some()) {
        let has_gpu = Path::new("/proc/driver/nvidia").exists();
        findings.push(cuda_finding(starling_cuda::device_count(), has_gpu));
    }
    findings
}

fn check_ucx(config: &Config, has_rdma: bool) -> Finding {
    let ucx = UcxConfig {
        library: config.ucx_lib.clone(),
        transports: config.ucx_tls.clone(),
        ..UcxConfig::default()
    };

    let is_requested = config.kv_transport.is_some() || ucx != UcxConfig::default();
    let status = if is_requested {
        Status::Error
    } else {
        Status::Warning
    };

    match ucx.probe() {
        Ok(_) if has_rdma && !config.allow_unencrypted_kv => Finding::warning(
            "ucx",
            "RDMA is unused because UCX is not encrypted; pass --allow-unencrypted-kv on a trusted network",
        ),
        Ok(version) => Finding::ok("ucx", format!("UCX {version}")),
        Err(error) if is_requested || has_rdma => {
            let message =
                format!("{error}; install UCX (libucx0), or correct --ucx-lib and --ucx-tls");
            Finding::new(status, "ucx", message)
        }
        Err(_) => Finding::ok(
            "ucx",
            "not available, and not needed without an RDMA device",
        ),
    }
}

/// `limit` is `None` if unlimited. `needed` is `None` if the node sizes its cache from the engine's.
fn memlock_finding(limit: Option<u64>, needed: Option<u64>) -> Finding {
    match limit {
        Some(limit) if needed.is_none_or(|needed| limit < needed) => {
            let message = format!(
                "RDMA locks the KV cache in memory, but the limit is {}; remove it (ulimit -l unlimited, LimitMEMLOCK=infinity), or grant CAP_IPC_LOCK",
                format_size(limit)
            );
            Finding::warning("memlock", message)
        }
        _ => Finding::ok("memlock", "the limit covers the KV cache"),
    }
}

/// `has_gpu` tells whether NVIDIA's kernel driver is loaded.
fn cuda_finding(devices: Result<i32, CudaError>, has_gpu: bool) -> Finding {
    match devices {
        Ok(count) => Finding::ok("cuda", format!("visible GPUs: {count}")),
        Err(_) if !has_gpu => Finding::ok("cuda", "no NVIDIA GPU; the engine must run on the CPU"),
        Err(error) => Finding::error("cuda", error),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn memlock_limit_must_cover_the_kv_cache() {
        assert_eq!(memlock_finding(Some(8), Some(9)).status, Status::Warning);
        assert_eq!(memlock_finding(Some(8), None).status, Status::Warning);
        assert_eq!(memlock_finding(Some(8), Some(8)).status, Status::Ok);
        assert_eq!(memlock_finding(None, Some(9)).status, Status::Ok);
    }

    #[test]
    fn missing_cuda_library_is_an_error_only_on_a_machine_with_a_gpu() {
        let status = |has_gpu| cuda_finding(Err(CudaError::DriverNotFound), has_gpu).status;
        assert_eq!(status(true), Status::Error);
        assert_eq!(status(false), Status::Ok);
    }
}
