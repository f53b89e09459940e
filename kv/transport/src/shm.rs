//! Shared-memory transport: the client maps a memory region of the peer (the *owner*) and copies
//! each batch of pages (byte ranges) itself.
//!
//! A batch needs a *grant* from the owner, a permission that lasts for a limited time (its
//! *lease*). A Unix socket passes the region's memfd once, read-only, and carries a
//! control message before and after each batch. These authorize the batch, mark the grant as in use
//! and detect a dead or stalled owner. A mapping exposes the whole region, so peers must run as the
//! same user or root (`SO_PEERCRED`).
//!
//! Small pulls with checksums are copied speculatively while authorization is pending, and succeed
//! only once authorized. Matching checksums prove that the pages were not overwritten, so no final
//! lease check is needed: the closing `End` message is sent after completion, without waiting for
//! its response.

use std::collections::HashMap;
use std::os::fd::AsFd;
use std::time::{Duration, Instant};

use rustix::io;

use crate::batch::{Batch, RegionId};
use crate::deadline_io::is_closed;
use crate::descriptor::{HostId, RegionDescriptor};
use crate::error::{ConnectError, PeerRejection, TransferError};
use crate::in_process::copy_pages;
use crate::kind::TransportKind;
use crate::protocol::{Op, RESPONSE_BYTES, decode_response};
use crate::region::Region;
use crate::session::{Session, TransportClient};
use crate::stream::MaybeTlsStream;
use crate::tcp::{control_request, read_response, send_request};
use crate::transfer_handle::TransferProgress;
use crate::{Transport, sockets};

/// Transport between processes of the same user on one machine.
#[derive(Debug)]
pub struct ShmTransport {
    pub(crate) host: HostId,
    pub(crate) boot_id: Option<String>,
}

impl Transport for ShmTransport {
    fn kind(&self) -> TransportKind {
        TransportKind::Shm
    }

    fn address(&self, _: RegionId, region: &Region) -> Option<String> {
        region.fd().map(|_| sockets::unix_socket_name(self.host))
    }

    fn connect(&self, peer: &RegionDescriptor) -> Result<Session, TransferError> {
        let socket_name = peer
            .address(TransportKind::Shm)
            .filter(|_| peer.is_on_machine(self.boot_id.as_deref()))
            .ok_or(ConnectError::NotOffered(TransportKind::Shm))?;

        let client = ShmClient {
            socket_name: socket_name.to_owned(),
            socket: None,
            deferred_end: None,
            response_pending: false,
            mappings: HashMap::new(),
        };
        Session::start(TransportKind::Shm, || client)
    }
}

/// Largest pull that is copied before authorization arrives. Above this size, the round trip is
/// negligible compared with the copy.
const MAX_SPECULATIVE_BYTES: u64 = 1 << 20;

struct ShmClient {
    socket_name: String,
    socket: Option<MaybeTlsStream>,
    /// Encoded `End` request for the last batch, not yet sent.
    deferred_end: Option<Vec<u8>>,
    /// Whether the response to a deferred `End` is still unread.
    response_pending: bool,
    /// Cached mappings of the peer's regions. They stay valid across reconnects, because a
    /// restarted peer gets a new socket name and needs a new client.
    mappings: HashMap<RegionId, Region>,
}

impl TransportClient for ShmClient {
    fn run(&mut self, batch: &Batch, progress: &TransferProgress) -> Result<(), TransferError> {
        let cached_socket = self.socket.take();
        let socket = match cached_socket.filter(|socket| !is_closed(socket.as_fd())) {
            Some(socket) => socket,
            None => {
                self.response_pending = false;
                self.deferred_end = None;
                sockets::connect_unix(&self.socket_name, progress)?.into()
            }
        };

        // Returning an error closes the socket, and the owner then marks the grant as no longer in
        // use.
        match self.mappings.get(&batch.remote).cloned() {
            Some(remote) if batch.bytes() <= MAX_SPECULATIVE_BYTES && batch.checksums.is_some() => {
                self.copy_speculatively(&socket, batch, &remote, progress)?;
            }
            cached => {
                self.discard_pending_response(&socket, progress)?;
                let remote =
                    cached.map_or_else(|| self.map_region(&socket, batch, progress), Ok)?;
                let mut transfer = OneSidedTransfer::begin(&socket, batch, progress)?;
                copy_pages(batch, &remote, progress, || transfer.check_lease())?;
                transfer.finish()?;
            }
        }

        self.socket = Some(socket);
        Ok(())
    }

    fn after_batch(&mut self) {
        let Some(end) = self.deferred_end.take() else {
            return;
        };
        let written = self
            .socket
            .as_ref()
            .and_then(|socket| io::write(socket, &end).ok());
        self.response_pending = written == Some(end.len());
        if !self.response_pending {
            // Closing the connection also ends the transfer.
            self.socket = None;
        }
    }
}

impl ShmClient {
    fn discard_pending_response(
        &mut self,
        socket: &MaybeTlsStream,
        progress: &TransferProgress,
    ) -> Result<(), TransferError> {
        if std::mem::take(&mut self.response_pending) {
            let mut response = [0; RESPONSE_BYTES];
            socket.receive(&mut response, progress)?;
        }
        Ok(())
    }

    /// Copies while authorization is pending.
    fn copy_speculatively(
        &mut self,
        socket: &MaybeTlsStream,
        batch: &Batch,
        remote: &Region,
        progress: &TransferProgress,
    ) -> Result<(), TransferError> {
        let pending = OneSidedTransfer::send_begin(socket, batch, progress)?;
        let copy_result = copy_pages(batch, remote, progress, || Ok(()));
        self.discard_pending_response(socket, progress)?;
        // A rejection takes precedence over a copy error.
        let transfer = pending.wait_authorized()?;
        copy_result?;
        if Instant::now() >= transfer.lease_expiry {
            return transfer.finish();
        }
        self.deferred_end = Some(control_request(Op::End, batch, progress).encode());
        Ok(())
    }

    /// Maps the peer's region using the batch's grant, and caches the mapping.
    fn map_region(
        &mut self,
        socket: &MaybeTlsStream,
        batch: &Batch,
        progress: &TransferProgress,
    ) -> Result<Region, TransferError> {
        let request = control_request(Op::Map, batch, progress);
        socket.send(&request.encode(), progress)?;
        let (response, fd) = sockets::receive_with_fd(socket.as_fd(), progress)?;
        decode_response(&response)?;

        let region = Region::from_peer_fd(fd.ok_or(PeerRejection::Malformed)?, false)?;
        self.mappings.insert(batch.remote, region.clone());
        Ok(region)
    }
}

/// Control protocol for a batch in which the client reads the peer's memory directly.
pub(crate) struct OneSidedTransfer<'a> {
    socket: &'a MaybeTlsStream,
    batch: &'a Batch,
    progress: &'a TransferProgress,
    /// Last known expiry. The owner may have renewed the lease since.
    lease_expiry: Instant,
}

impl<'a> OneSidedTransfer<'a> {
    /// Requests authorization and waits for it.
    pub(crate) fn begin(
        socket: &'a MaybeTlsStream,
        batch: &'a Batch,
        progress: &'a TransferProgress,
    ) -> Result<Self, TransferError> {
        Self::send_begin(socket, batch, progress)?.wait_authorized()
    }

    /// Sends the request only. Follow with [`OneSidedTransfer::wait_authorized`].
    fn send_begin(
        socket: &'a MaybeTlsStream,
        batch: &'a Batch,
        progress: &'a TransferProgress,
    ) -> Result<Self, TransferError> {
        send_request(socket, Op::BeginPull, batch, progress)?;
        Ok(Self {
            socket,
            batch,
            progress,
            lease_expiry: Instant::now(),
        })
    }

    fn wait_authorized(mut self) -> Result<Self, TransferError> {
        self.lease_expiry = deadline_after_ms(read_response(self.socket, self.progress)?);
        Ok(self)
    }

    /// Checks the connection and the lease. Queries the owner only after the last known expiry.
    pub(crate) fn check_lease(&mut self) -> Result<(), TransferError> {
        if is_closed(self.socket.as_fd()) {
            return Err(TransferError::PeerDisconnected);
        }
        if Instant::now() >= self.lease_expiry {
            self.lease_expiry = deadline_after_ms(self.call(Op::CheckLease)?);
        }
        Ok(())
    }

    /// Ends the transfer. The owner confirms that the lease was valid.
    pub(crate) fn finish(self) -> Result<(), TransferError> {
        self.call(Op::End).map(drop)
    }

    fn call(&self, op: Op) -> Result<u32, TransferError> {
        let request = control_request(op, self.batch, self.progress);
        self.socket.send(&request.encode(), self.progress)?;
        read_response(self.socket, self.progress)
    }
}

fn deadline_after_ms(ms: u32) -> Instant {
    Instant::now() + Duration::from_millis(u64::from(ms))
}
