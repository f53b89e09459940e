//! Checks the KV transport, UCX, the locked memory that RDMA needs, and the CUDA driver.

use std::path::Path;

use rustix::process::{Resource, getrlimit};
use starling_cuda::CudaError;
use starling_kv_transport::{TransportKind, UcxConfig};
use ucx_sys::MemoryType;

use super::finding::{Finding, Status, format_size};
use super::limits::kv_memory_bytes;
use crate::config::Config;

const UCX_REMEDY: &str = "use Starling's image, or point --ucx-lib to a build with CUDA and verbs, such as conda-forge's";

/// What this machine offers for KV transfer.
#[derive(Clone, Copy)]
struct Hardware {
    has_rdma: bool,
    has_gpu_cache: bool,
}

pub(super) fn check(config: &Config) -> Vec<Finding> {
    // Only the connector accesses GPU memory from the node's process.
    let server = config.remote_engine.as_ref();
    let has_connector = server.is_some_and(|server| server.connector_socket.is_some());
    let gpus = has_connector.then(starling_cuda::device_count);
    let hardware = Hardware {
        has_rdma: std::fs::read_dir("/sys/class/infiniband")
            .is_ok_and(|mut devices| devices.next().is_some()),
        has_gpu_cache: matches!(gpus, Some(Ok(1..))),
    };

    let mut findings = Vec::new();
    let mut can_use_ucx = false;
    // The config check reports invalid options.
    let is_valid = config.ucx().validate().is_ok();
    if is_valid && matches!(config.kv_transport, None | Some(TransportKind::Ucx)) {
        can_use_ucx = check_ucx(config, hardware, &mut findings);
        if hardware.has_rdma {
            let limit = getrlimit(Resource::Memlock).current;
            findings.push(memlock_finding(limit, kv_memory_bytes(config)));
        }
    }

    let transport = describe_transport(config.kv_transport, hardware, can_use_ucx);
    findings.push(Finding::ok("kv-transport", transport));

    let has_gpu = Path::new("/proc/driver/nvidia").exists();
    findings.extend(gpus.map(|gpus| cuda_finding(gpus, has_gpu)));
    findings
}

/// Names the transports to a peer that is set up like this node, and any faster alternative.
fn describe_transport(
    forced: Option<TransportKind>,
    hardware: Hardware,
    can_use_ucx: bool,
) -> String {
    let ipc = if hardware.has_gpu_cache {
        "CUDA IPC or "
    } else {
        ""
    };
    if let Some(kind) = forced {
        return format!(
            "only {kind}, without {ipc}a fallback; --kv-transport auto selects one for each peer"
        );
    }

    let remote = match (hardware.has_rdma, can_use_ucx) {
        (true, true) => "UCX between machines, with TLS as the fallback",
        (true, false) => "TLS between machines; RDMA would be faster, see the ucx check",
        (false, _) => {
            "TLS between machines; RDMA would be faster, but /sys/class/infiniband lists no device"
        }
    };
    format!("{ipc}shared memory within this PID namespace, and {remote}")
}

/// Returns whether UCX starts and is allowed.
fn check_ucx(config: &Config, hardware: Hardware, findings: &mut Vec<Finding>) -> bool {
    let ucx = config.ucx();

    let is_requested = config.kv_transport.is_some() || ucx != UcxConfig::default();
    let status = if is_requested {
        Status::Error
    } else {
        Status::Warning
    };

    let is_needed = is_requested || hardware.has_rdma;
    let needs_cuda = is_needed && hardware.has_gpu_cache;
    let context = ucx.open_context(None);
    findings.push(match &context {
        Ok(_) if hardware.has_rdma && !config.allow_unencrypted_kv => Finding::warning(
            "ucx",
            "RDMA is unused because UCX is not encrypted; pass --allow-unencrypted-kv on a trusted network",
        ),
        Ok(context) if needs_cuda && !context.supports(MemoryType::Cuda) => {
            let message = format!("this UCX cannot access GPU memory; {UCX_REMEDY}");
            Finding::warning("ucx", message)
        }
        Ok(context) => Finding::ok("ucx", format!("UCX {}", context.library().version())),
        Err(error) if is_needed => {
            let message = format!("{error}; check --ucx-tls, {UCX_REMEDY}");
            Finding::new(status, "ucx", message)
        }
        Err(_) => Finding::ok(
            "ucx",
            "not available, and not needed without an RDMA device",
        ),
    });
    context.is_ok() && config.allow_unencrypted_kv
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
    fn transport_is_named_with_its_faster_alternative() {
        for (forced, has_rdma, can_use_ucx, expected) in [
            (None, true, true, "UCX between machines"),
            (None, true, false, "RDMA would be faster, see the ucx check"),
            (None, false, true, "TLS between machines"),
            (Some(TransportKind::Tcp), true, false, "only tcp"),
        ] {
            for has_gpu_cache in [false, true] {
                let hardware = Hardware {
                    has_rdma,
                    has_gpu_cache,
                };
                let text = describe_transport(forced, hardware, can_use_ucx);
                assert!(text.contains(expected), "{text}");
                assert_eq!(text.contains("CUDA IPC"), has_gpu_cache, "{text}");
            }
        }
    }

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
