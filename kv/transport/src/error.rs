//! KV transfer errors. They never contain block data or tokens.
//!
//! A transfer copies a batch of *pages* (byte ranges) to or from a peer's memory *region*. It needs
//! a *grant*, the peer's time-limited permission to access those ranges.

use serde::{Deserialize, Serialize};
use thiserror::Error;

/// The reason a data plane request was rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error, Serialize, Deserialize)]
pub enum PeerRejection {
    /// The grant was never issued or has been revoked.
    #[error("unknown grant")]
    UnknownGrant,
    /// The grant expired before the transfer completed. Received data must be discarded.
    #[error("the grant has expired")]
    Expired,
    /// The request's direction differs from the grant's.
    #[error("the grant is for the other direction")]
    WrongDirection,
    /// A page is outside the granted ranges.
    #[error("page {page} is outside the granted ranges")]
    NotGranted {
        /// Index of the first such page.
        page: u32,
    },
    /// The host has no such region.
    #[error("no such region")]
    UnknownRegion,
    /// A queue or a table is full; the same request may succeed later.
    #[error("busy")]
    Busy,
    /// The peers use different protocol versions.
    #[error("data plane protocol version mismatch")]
    VersionMismatch,
    /// The message could not be decoded or violates the protocol.
    #[error("malformed request")]
    Malformed,
    /// The connection does not support the requested mechanism (fd passing or UCX).
    #[error("transport not offered on this connection")]
    NotOffered,
}

/// The reason a transfer failed. After any error, the batch's pages are no longer accessed and the
/// session remains usable.
#[derive(Debug, Clone, PartialEq, Eq, Error)]
pub enum TransferError {
    /// No connection to the peer could be made.
    #[error("peer unreachable: {0}")]
    Unreachable(String),
    /// The peer exited or the connection broke.
    #[error("peer disconnected")]
    PeerDisconnected,
    /// The batch timed out. The peer may be stalled.
    #[error("transfer timed out")]
    Timeout,
    /// The caller canceled or dropped the transfer.
    #[error("transfer cancelled")]
    Cancelled,
    /// The data does not match the expected checksum.
    #[error("checksum mismatch on page {page}")]
    Checksum {
        /// Index of the page, or of the first page of its group, in the batch.
        page: usize,
    },
    /// A page lies outside the local or the remote region.
    #[error("page {page} is out of bounds")]
    OutOfBounds {
        /// Index of the page in the batch.
        page: usize,
    },
    /// The request was rejected.
    #[error("rejected: {0}")]
    Rejected(#[from] PeerRejection),
    /// This machine or region does not support the transfer.
    #[error("unsupported: {0}")]
    Unsupported(String),
    /// A local system or library call failed.
    #[error("local failure: {0}")]
    Local(String),
}

impl TransferError {
    pub(crate) fn overlap() -> Self {
        Self::Unsupported("destination ranges overlap".to_owned())
    }
}

impl From<std::io::Error> for TransferError {
    fn from(error: std::io::Error) -> Self {
        use std::io::ErrorKind as Kind;
        match error.kind() {
            Kind::ConnectionReset
            | Kind::BrokenPipe
            | Kind::UnexpectedEof
            | Kind::ConnectionAborted => Self::PeerDisconnected,
            Kind::ConnectionRefused
            | Kind::HostUnreachable
            | Kind::NetworkUnreachable
            | Kind::NotFound => Self::Unreachable(error.to_string()),
            Kind::InvalidData => Self::Unreachable(format!("TLS: {error}")),
            Kind::TimedOut => Self::Timeout,
            _ => Self::Local(error.to_string()),
        }
    }
}

impl From<rustix::io::Errno> for TransferError {
    fn from(error: rustix::io::Errno) -> Self {
        std::io::Error::from(error).into()
    }
}

impl From<rustls::Error> for TransferError {
    fn from(error: rustls::Error) -> Self {
        Self::Local(format!("TLS: {error}"))
    }
}
