//! The kinds of KV transport.

use derive_more::Display;
use serde::{Deserialize, Serialize};

/// Identifies a KV transport.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord, Serialize, Deserialize, Display,
)]
#[serde(rename_all = "lowercase")]
#[display("{}", self.name())]
pub enum TransportKind {
    /// A copy within one node.
    Mem,
    /// Shared memory or CUDA IPC between processes on one machine.
    Shm,
    /// One-sided reads through UCX.
    Ucx,
    /// TCP with mutual TLS.
    Tcp,
    /// TCP without encryption.
    #[serde(rename = "tcp-plaintext")]
    TcpPlaintext,
    /// A transport added by a newer version.
    #[serde(other)]
    Unknown,
}

impl TransportKind {
    /// The name used in configuration, metric labels and CLI output.
    pub const fn name(self) -> &'static str {
        match self {
            Self::Mem => "mem",
            Self::Shm => "shm",
            Self::Ucx => "ucx",
            Self::Tcp => "tcp",
            Self::TcpPlaintext => "tcp-plaintext",
            Self::Unknown => "unknown",
        }
    }

    /// Whether the transport is TCP, with or without TLS.
    pub const fn is_tcp(self) -> bool {
        matches!(self, Self::Tcp | Self::TcpPlaintext)
    }

    /// Whether KV blocks can cross a network in plaintext.
    pub const fn is_unencrypted(self) -> bool {
        matches!(self, Self::Ucx | Self::TcpPlaintext)
    }
}
