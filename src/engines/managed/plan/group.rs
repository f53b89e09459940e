//! The flags of an engine that spans machines, and what its ranks must agree on.

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};
use starling_backend_remote::EngineProtocol;
use starling_cluster::blobs::BlobDigest;

use super::command::{EngineCommand, SECRET_FLAGS};
use crate::config::{GroupSettings, Key, MergedSettings};
use crate::engines::managed::LaunchError;

/// Flags whose values change with each generation of a group.
const ASSIGNED_FLAGS: &[&str] = &[
    "nnodes",
    "node-rank",
    "master-addr",
    "master-port",
    "data-parallel-address",
    "data-parallel-rpc-port",
    "dist-init-addr",
    "nccl-init-addr",
];
/// Flags that may differ between machines. `m` is Python's `-m`.
const LOCAL_FLAGS: &[&str] = &[
    "m",
    "host",
    "port",
    "config",
    "download-dir",
    "base-gpu-id",
    "kv-events-config",
    "disaggregation-ib-device",
];
/// Settings that must not depend on which member becomes the leader.
const SHARED_SETTINGS: [Key; 3] = [
    Key::served_model_name,
    Key::worker_role,
    Key::native_disaggregation,
];

/// What the members of a group must have in common.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct GroupSpec {
    pub(crate) size: u16,
    /// Digest of the model's name or path.
    pub(crate) model: u64,
    /// Digest of the engine's flags and of [`SHARED_SETTINGS`], without secrets.
    pub(crate) flags: u64,
}

/// A node's place in one generation of its group.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct RankAssignment {
    pub(crate) rank: u16,
    /// The address at which rank 0 awaits the other ranks.
    pub(crate) rendezvous: SocketAddr,
}

/// How a node takes part in an engine group.
#[derive(Debug, Clone)]
pub(crate) struct GroupPlan {
    pub(crate) name: String,
    pub(crate) spec: GroupSpec,
    /// The only rank that this node may take.
    pub(crate) rank: Option<u16>,
    pub(super) is_data_parallel: bool,
    protocol: EngineProtocol,
}

impl GroupPlan {
    /// Returns `None` without `--engine-group`.
    pub(super) fn new(
        command: &EngineCommand,
        settings: &MergedSettings,
    ) -> Result<Option<Self>, LaunchError> {
        let Some(GroupSettings { name, size, rank }) = GroupSettings::parse(settings)? else {
            return Ok(None);
        };

        let protocol = command.protocol;
        let flags = &command.flags;
        if !matches!(protocol, EngineProtocol::Vllm | EngineProtocol::Sglang) {
            return Err(LaunchError::GroupUnsupported);
        }
        if let Some(flag) = ASSIGNED_FLAGS.iter().find(|flag| flags.contains(flag)) {
            return Err(LaunchError::GroupFlag(flag));
        }

        let shared_flags = flags.canonical(&[LOCAL_FLAGS, SECRET_FLAGS].concat());
        let shared_settings = SHARED_SETTINGS.map(|key| Some(&settings.get(&key)?.text));
        // An unrecognized script may still take vLLM's `serve MODEL`.
        let after_serve = command.argv.iter().skip_while(|arg| *arg != "serve").nth(1);
        let model = command.model().or(after_serve.map(String::as_str));
        let model = model.filter(|model| !model.starts_with('-'));
        let spec = GroupSpec {
            size,
            model: digest(&json!(model)),
            flags: digest(&json!([protocol.label(), shared_flags, shared_settings])),
        };

        let data_parallel_size = flags.value(&["data-parallel-size", "dp-size", "dp"]);
        Ok(Some(Self {
            name,
            spec,
            rank,
            is_data_parallel: data_parallel_size.is_some_and(|size| size != "1"),
            protocol,
        }))
    }

    /// Returns the arguments that make the engine run the assigned rank.
    pub(crate) fn rank_args(&self, assignment: RankAssignment) -> Vec<String> {
        let RankAssignment { rank, rendezvous } = assignment;
        let mut args = format!("--nnodes {} --node-rank {rank}", self.spec.size);

        if self.protocol == EngineProtocol::Sglang {
            args += &format!(" --dist-init-addr {rendezvous}");
        } else {
            let port = rendezvous.port();
            args += &format!(" --master-addr {} --master-port {port}", rendezvous.ip());
            if self.is_data_parallel {
                args += &format!(" --data-parallel-rpc-port {}", port.saturating_add(1));
            }
            if rank > 0 {
                args += " --headless";
            }
        }

        args.split(' ').map(str::to_owned).collect()
    }

    /// Returns the variables that tell the engine its own address. By default it takes that of the
    /// default route, which the other ranks may be unable to reach.
    pub(crate) fn address_variables(&self) -> &'static [&'static str] {
        match self.protocol {
            EngineProtocol::Sglang => &["SGLANG_HOST_IP"],
            _ => &["VLLM_HOST_IP", "VLLM_NIXL_SIDE_CHANNEL_HOST"],
        }
    }
}

/// Returns the first 64 bits of the value's SHA-256.
fn digest(value: &Value) -> u64 {
    let BlobDigest(bytes) = BlobDigest::compute(value.to_string().as_bytes());
    u64::from_be_bytes(std::array::from_fn(|index| bytes[index]))
}
