//! Interface between the data plane server and a transport that needs a server-side worker (UCX).

use std::os::fd::BorrowedFd;
use std::sync::Arc;

use crate::error::TransferError;
use crate::page_io::PageList;
use crate::region::Region;
use crate::server_state::ServerWaitContext;

/// Creates per-connection workers.
pub(crate) trait ServerBackend: Send + Sync + 'static {
    /// Creates a worker that the calling thread must drive. `peer_address` is `None` in
    /// one-sided mode.
    fn open_worker(
        self: Arc<Self>,
        peer_address: Option<&[u8]>,
    ) -> Result<Box<dyn PeerWorker>, TransferError>;
}

/// An authorized transfer of pages (byte ranges of `region`) as UCX active messages.
pub(crate) struct MessageTransfer<'a> {
    pub(crate) region: &'a Region,
    pub(crate) pages: PageList<'a>,
    /// The control connection. Any input during the transfer is treated as a disconnect.
    pub(crate) fd: BorrowedFd<'a>,
    pub(crate) wait: &'a ServerWaitContext<'a>,
    /// Fails once the peer's permission to access the pages has expired or been revoked.
    pub(crate) check_lease: &'a dyn Fn() -> Result<(), TransferError>,
}

/// Server-side worker for one peer. Dropping it aborts the peer's outstanding operations.
pub(crate) trait PeerWorker {
    /// The worker address that the peer connects to.
    fn address(&self) -> &[u8];

    /// Drives the worker until the control connection is readable.
    fn progress_until_readable(
        &self,
        fd: BorrowedFd<'_>,
        wait: &ServerWaitContext<'_>,
    ) -> Result<(), TransferError>;

    /// Sends the pages. After an error, they may still be read until the worker is dropped.
    fn send(&self, transfer: &MessageTransfer<'_>) -> Result<(), TransferError>;
}
