//! Disaggregated prefill and decode: worker roles, KV transfer cost and the remote source of KV blocks.

use serde::Deserialize;
use serde::Serialize;
use starling_ids::Incarnation;
use starling_ids::WorkerId;
use std::fmt;
use std::str::FromStr;

/// What a worker is for.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Role {
    /// Computes prompts and answers.
    #[default]
    Both,
    /// Computes prompts for others; whole requests only when there is nobody else.
    Prefill,
    /// Computes answers; long prompts are computed by others when there are any.
    Decode,
}

impl Role {
    /// Whether it computes prompts for others.
    #[must_use]
    pub const fn prefills(self) -> bool {
        matches!(self, Self::Both | Self::Prefill)
    }

    /// Whether it takes requests.
    #[must_use]
    pub const fn decodes(self) -> bool {
        matches!(self, Self::Both | Self::Decode)
    }
}

impl fmt::Display for Role {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Both => "both",
            Self::Prefill => "prefill",
            Self::Decode => "decode",
        })
    }
}

/// A word that is no role.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("`{0}` is no role; roles are prefill, decode and both")]
pub struct NoRole(String);

impl FromStr for Role {
    type Err = NoRole;

    fn from_str(text: &str) -> Result<Self, NoRole> {
        match text {
            "both" => Ok(Self::Both),
            "prefill" => Ok(Self::Prefill),
            "decode" => Ok(Self::Decode),
            other => Err(NoRole(other.to_owned())),
        }
    }
}

/// How fast blocks come to a worker, as it tells.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub struct KvLink {
    /// Bytes of one of its blocks; 0 when its blocks cannot be reached.
    pub block_bytes: u64,
    /// Learned speed of transfers to its node.
    pub bytes_per_ms: f64,
}

impl KvLink {
    /// Milliseconds that so many blocks take; none when they cannot come.
    #[must_use]
    pub fn transfer_ms(&self, blocks: u32) -> Option<f64> {
        let known = self.block_bytes > 0 && self.bytes_per_ms > 0.0;
        // Below 2^52 bytes, so exact.
        known.then(|| self.block_bytes as f64 * f64::from(blocks) / self.bytes_per_ms)
    }
}

/// Another worker that computes a prompt, or holds the beginning of it.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct KvSource {
    /// Who.
    pub worker: WorkerId,
    /// In which life.
    pub incarnation: Incarnation,
    /// It computes the prompt and its first token; else it gives what it has.
    pub compute: bool,
    /// Leading blocks of the prompt that are expected from there.
    pub blocks: u32,
    /// Of those that it gives, the ones that it must read from its host's memory first.
    #[serde(default)]
    pub host: u32,
    /// Of those that it gives, the ones that it must read from its disk first.
    #[serde(default)]
    pub disk: u32,
    /// Milliseconds that this reading is expected to take, beside the transfer.
    #[serde(default)]
    pub reading_ms: u32,
}
