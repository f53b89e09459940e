//! KV transfer errors. They never contain block data or tokens.
//!
//! A transfer copies a batch of *pages* (byte ranges) from a peer's memory *region*. It needs a
//! *grant*, the peer's time-limited permission to read those ranges.

use rustix::io::Errno;
use thiserror::Error;
use ucx_sys::{LoadError, UcxError};

use crate::kind::TransportKind;

/// The reason a data plane request was rejected.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
pub enum PeerRejection {
    /// The grant was never issued or has been revoked.
    #[error("unknown grant")]
    UnknownGrant,
    /// The grant expired before the transfer completed. Received data must be discarded.
    #[error("the grant has expired")]
    Expired,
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

impl PeerRejection {
    /// Whether the server disconnects after sending this rejection.
    pub(crate) fn closes_connection(self) -> bool {
        matches!(
            self,
            Self::UnknownGrant | Self::Malformed | Self::VersionMismatch
        )
    }
}

/// The reason no connection to a peer could be made.
#[derive(Debug, Clone, PartialEq, Error)]
pub enum ConnectError {
    /// The peer offers none of this host's transports.
    #[error("no transport in common; give both nodes the same --kv-transport")]
    NoCommonTransport,
    /// The peer does not offer this transport, or only to another machine or process.
    #[error("the peer is not available over {0}")]
    NotOffered(TransportKind),
    /// The peer's descriptor has no TLS keys.
    #[error("the peer does not offer TLS")]
    NoTlsKeys,
    /// The socket could not connect.
    #[error(transparent)]
    Socket(Errno),
    /// The handshake failed or a record was corrupted.
    #[error("TLS: {0}")]
    Tls(rustls::Error),
    /// No UCX transport reaches the peer.
    #[error("failed to create UCX endpoint: {0}")]
    Ucx(UcxError),
}

/// The reason a transfer failed. After any error, the batch's pages are no longer accessed and the
/// session remains usable.
#[derive(Debug, Clone, PartialEq, Error)]
pub enum TransferError {
    /// No connection to the peer could be made.
    #[error("peer unreachable: {0}")]
    Unreachable(#[from] ConnectError),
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
        /// Index of the page in the batch.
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
    /// A batch has more than [`MAX_PAGES`](crate::MAX_PAGES) pages.
    #[error("batch of {pages} pages exceeds the limit of {limit}")]
    TooManyPages {
        /// Pages in the batch.
        pages: usize,
        /// The most pages that a batch may have.
        limit: usize,
    },
    /// A batch does not have one checksum per page.
    #[error("batch of {pages} pages has {checksums} checksums")]
    ChecksumCount {
        /// Checksums in the batch.
        checksums: usize,
        /// Pages in the batch.
        pages: usize,
    },
    /// Two ranges to be written overlap.
    #[error("destination ranges overlap")]
    Overlap,
    /// A write targets a mapping of a peer's region.
    #[error("the region is read-only")]
    ReadOnly,
    /// Another process's memfd could shrink while it is mapped.
    #[error("the shared memory is empty or not sealed against shrinking")]
    Unsealed,
    /// This host did not start the transport.
    #[error("transport {0} is not enabled; see --kv-transport")]
    Disabled(TransportKind),
    /// The thread or actor that ran the operation panicked or was stopped.
    #[error("the transfer's thread or actor has stopped")]
    Stopped,
    /// A system call failed.
    #[error(transparent)]
    Os(Errno),
    /// TLS keys could not be generated or loaded.
    #[error("TLS: {0}")]
    Tls(#[from] rustls::Error),
    /// The UCX library could not be loaded.
    #[error(transparent)]
    UcxLoad(#[from] LoadError),
    /// A UCX call failed locally.
    #[error("UCX: {0}")]
    Ucx(#[from] UcxError),
}

impl From<std::io::Error> for TransferError {
    fn from(error: std::io::Error) -> Self {
        use std::io::ErrorKind as Kind;

        if let Some(tls) = error.get_ref().and_then(|inner| inner.downcast_ref()) {
            return ConnectError::Tls(rustls::Error::clone(tls)).into();
        }

        let errno = Errno::from_io_error(&error).unwrap_or(Errno::IO);
        match error.kind() {
            Kind::ConnectionReset
            | Kind::BrokenPipe
            | Kind::UnexpectedEof
            | Kind::ConnectionAborted => Self::PeerDisconnected,
            Kind::ConnectionRefused
            | Kind::HostUnreachable
            | Kind::NetworkUnreachable
            | Kind::NotFound => ConnectError::Socket(errno).into(),
            Kind::TimedOut => Self::Timeout,
            _ => Self::Os(errno),
        }
    }
}

impl From<Errno> for TransferError {
    fn from(error: Errno) -> Self {
        std::io::Error::from(error).into()
    }
}
