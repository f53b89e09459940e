//! Shared-memory transport: the client maps a memory region of the peer (the *owner*) and copies
//! each batch of pages (byte ranges) itself.
//!
//! A batch needs a *grant* from the owner, a permission that lasts for a limited time (its
//! *lease*). A Unix socket passes the region's memfd once (read-only for pulls) and carries a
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

use parking_lot::Mutex;
use rustix::io;

use crate::batch::{Batch, Checksums, Direction, RegionId};
use crate::deadline_io::is_closed;
use crate::descriptor::{HostId, RegionDescriptor, TransportKind};
use crate::error::{PeerRejection, TransferError};
use crate::in_process::copy_pages;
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
    socket_name: String,
    boot_id: String,
    /// Regions backed by a memfd.
    shared_regions: Mutex<Vec<RegionId>>,
}

impl ShmTransport {
    pub(crate) fn new(host: HostId, boot_id: &str) -> Self {
        Self {
            socket_name: sockets::unix_socket_name(host),
            boot_id: boot_id.to_owned(),
            shared_regions: Mutex::default(),
        }
    }
}

impl Transport for ShmTransport {
    fn kind(&self) -> TransportKind {
        TransportKind::Shm
    }

    fn register(&self, id: RegionId, region: &Region) -> Result<(), TransferError> {
        if region.fd().is_some() {
            self.shared_regions.lock().push(id);
        }
        Ok(())
    }

    fn deregister(&self, id: RegionId) {
        self.shared_regions.lock().retain(|shared| *shared != id);
    }

    fn address(&self, region: RegionId) -> Option<String> {
        let is_shared = self.shared_regions.lock().contains(&region);
        is_shared.then(|| self.socket_name.clone())
    }

    fn connect(&self, peer: &RegionDescriptor) -> Result<Session, TransferError> {
        let socket_name = peer
            .address(TransportKind::Shm)
            .filter(|_| peer.boot_id == self.boot_id && !self.boot_id.is_empty());
        let socket_name = socket_name.ok_or_else(|| {
            TransferError::Unreachable("no shared memory with the peer".to_owned())
        })?;
        let client = ShmClient {
            socket_name: socket_name.to_owned(),
            socket: None,
            deferred_end: None,
            response_pending: false,
            mappings: HashMap::new(),
        };
        Session::start(TransportKind::Shm, peer.host, || client)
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
    mappings: HashMap<(RegionId, Direction), Region>,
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
        let cached = self.mappings.get(&(batch.remote, batch.direction)).cloned();
        let is_small_pull =
            batch.direction == Direction::Pull && batch.bytes() <= MAX_SPECULATIVE_BYTES;
        match cached {
            Some(remote) if is_small_pull && batch.checksums != Checksums::None => {
                self.copy_speculatively(&socket, batch, &remote, progress)?;
            }
            cached => {
                self.discard_pending_response(&socket, progress)?;
                let remote =
                    cached.map_or_else(|| self.map_region(&socket, batch, progress), Ok)?;
                let mut transfer =
                    OneSidedTransfer::begin(&socket, batch, Checksums::None, progress)?;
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
        let pending = OneSidedTransfer::send_begin(socket, batch, Checksums::None, progress)?;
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
        let key = (batch.remote, batch.direction);
        let writable = batch.direction == Direction::Push;
        let op = if writable { Op::MapWritable } else { Op::Map };
        let request = control_request(op, batch, progress);
        socket.send(&request.encode(), progress)?;
        let (response, fd) = sockets::receive_with_fd(socket.as_fd(), progress)?;
        decode_response(&response)?;
        let region = Region::from_peer_fd(fd.ok_or(PeerRejection::Malformed)?, writable)?;
        self.mappings.insert(key, region.clone());
        Ok(region)
    }
}

/// Control protocol for a batch in which the client accesses the peer's memory directly.
pub(crate) struct OneSidedTransfer<'a> {
    socket: &'a MaybeTlsStream,
    batch: &'a Batch,
    progress: &'a TransferProgress,
    /// Last known expiry. The owner may have renewed the lease since.
    lease_expiry: Instant,
}

impl<'a> OneSidedTransfer<'a> {
    /// Requests authorization and waits for it. The owner verifies `checksums` at the end.
    pub(crate) fn begin(
        socket: &'a MaybeTlsStream,
        batch: &'a Batch,
        checksums: Checksums,
        progress: &'a TransferProgress,
    ) -> Result<Self, TransferError> {
        Self::send_begin(socket, batch, checksums, progress)?.wait_authorized()
    }

    /// Sends the request only. Follow with [`OneSidedTransfer::wait_authorized`].
    fn send_begin(
        socket: &'a MaybeTlsStream,
        batch: &'a Batch,
        checksums: Checksums,
        progress: &'a TransferProgress,
    ) -> Result<Self, TransferError> {
        let op = match batch.direction {
            Direction::Pull => Op::BeginPull,
            Direction::Push => Op::BeginPush,
        };
        send_request(socket, op, batch, checksums, progress)?;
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

    /// Ends the transfer. The owner confirms that the lease was valid and the checksums match.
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
