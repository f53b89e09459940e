//! Disaggregated prefill and decode: worker roles, KV transfer cost and the remote source of KV
//! blocks.

use std::str::FromStr;

use serde::{Deserialize, Serialize};
use starling_ids::{Incarnation, WorkerId};
use strum::Display;

/// The inference phases that a worker runs.
#[derive(Debug, Display, Clone, Copy, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[strum(serialize_all = "lowercase")]
#[serde(rename_all = "lowercase")]
pub enum WorkerRole {
    /// Aggregated serving: runs both prefill and decode.
    #[default]
    Both,
    /// Prefills for other workers. Serves whole requests only if no other worker can.
    Prefill,
    /// Decodes, and delegates long prompts to prefill workers when available.
    Decode,
}

impl WorkerRole {
    /// Returns whether the role prefills for other workers.
    pub const fn can_prefill(self) -> bool {
        matches!(self, Self::Both | Self::Prefill)
    }

    /// Returns whether the role generates output tokens.
    pub const fn can_decode(self) -> bool {
        matches!(self, Self::Both | Self::Decode)
    }
}

/// An unrecognized worker role name.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("invalid role `{0}`; expected prefill, decode or both")]
pub struct ParseRoleError(String);

impl FromStr for WorkerRole {
    type Err = ParseRoleError;

    fn from_str(text: &str) -> Result<Self, ParseRoleError> {
        let roles = [Self::Both, Self::Prefill, Self::Decode];
        let found = roles.into_iter().find(|role| role.to_string() == text);
        found.ok_or_else(|| ParseRoleError(text.to_owned()))
    }
}

/// A worker's reported rate for inbound KV transfers that have no [`DirectRate`].
#[derive(Debug, Clone, Copy, PartialEq, Serialize, Deserialize)]
pub struct KvTransferRate {
    /// Size of one KV block.
    pub block_bytes: u64,
    /// Estimated bandwidth to the worker's node.
    pub bytes_per_ms: f64,
}

impl KvTransferRate {
    /// Estimates the time to transfer `blocks` blocks. Returns `None` unless the bandwidth is
    /// positive.
    pub fn transfer_ms(&self, blocks: u32) -> Option<f64> {
        // Block sizes are far below 2^52 bytes, so the cast to `f64` is exact.
        let bytes = self.block_bytes as f64 * f64::from(blocks);
        (self.bytes_per_ms > 0.0).then(|| bytes / self.bytes_per_ms)
    }
}

/// How KV blocks move from one engine's memory to another's, without a copy in host memory.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, strum::IntoStaticStr, Display,
)]
pub enum DirectPath {
    /// A device copy from memory on the same machine.
    #[serde(rename = "direct-ipc")]
    #[strum(serialize = "direct-ipc")]
    Ipc,
    /// An RDMA read through UCX.
    #[serde(rename = "direct-ucx")]
    #[strum(serialize = "direct-ucx")]
    Ucx,
}

impl DirectPath {
    /// Returns the name in metrics, logs and CLI output.
    pub fn label(self) -> &'static str {
        self.into()
    }
}

/// The measured speed of a direct path that leads to the reporting worker.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct DirectRate {
    /// The prefill worker at which the path starts.
    pub source: WorkerId,
    /// The path in use.
    pub path: DirectPath,
    /// Bandwidth from engine to engine, over all ranks together. 0 while the path is being tested.
    pub bytes_per_ms: f64,
}

/// A remote worker that prefills a prompt or supplies a cached prefix of it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KvSource {
    /// The KV producer.
    pub worker: WorkerId,
    /// Incarnation (restart identifier) of the producer's node.
    pub incarnation: Incarnation,
    /// If set, the producer prefills the prompt and samples the first token. Otherwise it sends
    /// only cached blocks.
    pub compute: bool,
    /// Number of prefix blocks expected from the producer.
    pub blocks: u32,
    /// How many of `blocks` the producer must first onboard from host memory.
    pub host: u32,
    /// How many of `blocks` the producer must first onboard from disk.
    pub disk: u32,
    /// Estimated onboarding time, excluding the transfer.
    pub read_ms: u32,
    /// The direct path that the two workers had when the request was routed. Without one, an
    /// external engine's blocks are staged in host memory.
    pub path: Option<DirectPath>,
    /// Whether the request's session leaves the producer, which then evicts the blocks first.
    pub is_move: bool,
}
