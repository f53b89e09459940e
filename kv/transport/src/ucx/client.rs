//! UCX client: connection setup and one-sided reads. See [`super::two_sided`] for active
//! messages.
//!
//! After a transfer fails, its UCX requests, endpoint and worker are destroyed before `run`
//! returns. The TCP control connection closes last, because closing it lets the peer reuse the
//! memory being transferred. The next transfer reconnects.

use std::collections::{HashMap, VecDeque};
use std::net::SocketAddr;
use std::os::fd::AsFd;
use std::rc::Rc;
use std::sync::Arc;

use rustls::ClientConfig;
use ucx_sys::{Endpoint, MemoryRegistration, RemoteKey, Request, Worker};

use super::active_message::MessageReceiver;
use super::address::RmaWindow;
use super::progress::{PollOutcome, WorkerPoller};
use super::rma_plan::rma_segments;
use super::two_sided::{TwoSidedError, TwoSidedTransfer};
use super::{MAX_INFLIGHT_OPS, UcxBackend, classify_error};
use crate::batch::{Batch, RegionId, Segment};
use crate::deadline_io::is_closed;
use crate::error::{ConnectError, PeerRejection, TransferError};
use crate::grant::GrantToken;
use crate::page_io::PageReceiver;
use crate::protocol;
use crate::protocol::{MAX_ADDRESS_BYTES, Op};
use crate::region::RegionGuard;
use crate::server_state::PROBE_REGION;
use crate::session::TransportClient;
use crate::shm::OneSidedTransfer;
use crate::stream::MaybeTlsStream;
use crate::tcp::read_response;
use crate::transfer_handle::TransferProgress;

pub(super) struct UcxClientConfig {
    pub(super) backend: Arc<UcxBackend>,
    pub(super) control: SocketAddr,
    pub(super) tls: Arc<ClientConfig>,
    pub(super) connect_token: GrantToken,
    pub(super) windows: [(RegionId, u64, RmaWindow); 2],
    /// Whether to use active messages instead of RMA.
    pub(super) use_messages: bool,
}

pub(super) struct UcxClient {
    pub(super) config: UcxClientConfig,
    pub(super) connection: Option<UcxConnection>,
}

/// Field order matters: the socket must close last.
pub(super) struct UcxConnection {
    /// Empty when using active messages.
    keys: HashMap<RegionId, RemoteKey>,
    endpoint: Endpoint,
    pub(super) worker: Worker,
    pub(super) receiver: Rc<MessageReceiver>,
    pub(super) socket: MaybeTlsStream,
}

impl UcxConnection {
    /// Fails if the transfer has timed out or been canceled, or if the peer is gone.
    pub(super) fn check_liveness(&self, progress: &TransferProgress) -> Result<(), TransferError> {
        progress.check_active()?;
        self.endpoint.check_connected().map_err(classify_error)?;
        if is_closed(self.socket.as_fd()) {
            return Err(TransferError::PeerDisconnected);
        }
        Ok(())
    }
}

impl UcxClientConfig {
    fn connect(&self, progress: &TransferProgress) -> Result<UcxConnection, TransferError> {
        let socket = MaybeTlsStream::connect(self.control, Some(&self.tls), progress)?;
        let worker = Worker::new(&self.backend.context)?;

        let receiver = Rc::<MessageReceiver>::default();
        let (local_address, windows) = if self.use_messages {
            let handler = Rc::clone(&receiver);
            worker.on_message(move |header, bytes| handler.handle_message(header, bytes))?;
            (Some(worker.address()?), &[][..])
        } else {
            (None, &self.windows[..])
        };

        let peer_address = self.open_remote_worker(&socket, local_address, progress)?;
        // SAFETY: the address comes from the process whose region descriptor arrived over the
        // authenticated node-to-node connection.
        let endpoint = unsafe { worker.connect(&peer_address) }.map_err(ConnectError::Ucx)?;

        let mut keys = HashMap::new();
        for (id, _, window) in windows {
            // SAFETY: the key comes from the peer's region descriptor, received over the
            // authenticated node-to-node connection.
            let key = unsafe { endpoint.unpack_rkey(&window.key) };
            keys.insert(*id, key?);
        }

        Ok(UcxConnection {
            keys,
            endpoint,
            worker,
            receiver,
            socket,
        })
    }

    /// Requests a server-side worker and returns its address. `worker_address` is `None` in
    /// one-sided mode.
    fn open_remote_worker(
        &self,
        socket: &MaybeTlsStream,
        worker_address: Option<Vec<u8>>,
        progress: &TransferProgress,
    ) -> Result<Vec<u8>, TransferError> {
        let request = protocol::Request {
            worker_address,
            ..protocol::Request::new(Op::OpenWorker, PROBE_REGION, self.connect_token)
        };
        socket.send(&request.encode(), progress)?;

        let len = read_response(socket, progress)? as usize;
        if !(1..=MAX_ADDRESS_BYTES).contains(&len) {
            return Err(PeerRejection::Malformed.into());
        }

        let mut address = vec![0; len];
        socket.receive(&mut address, progress)?;
        Ok(address)
    }
}

impl UcxClient {
    /// Keeps the connection after a rejection, unless the server closes it.
    fn handle_rejection(
        &mut self,
        connection: UcxConnection,
        error: TransferError,
    ) -> TransferError {
        let reusable =
            matches!(error, TransferError::Rejected(reason) if !reason.closes_connection());
        self.connection = reusable.then_some(connection);
        error
    }
}

impl TransportClient for UcxClient {
    fn run(&mut self, batch: &Batch, progress: &TransferProgress) -> Result<(), TransferError> {
        let (_, len, window) = self
            .config
            .windows
            .iter()
            .find(|(id, ..)| *id == batch.remote)
            .ok_or(PeerRejection::UnknownRegion)?;

        // Declared before `connection`, so that after an error pending operations end before their
        // pages are unlocked or deregistered.
        let mut guard;
        let registration = self.config.backend.registration(&batch.local);
        let is_open = |connection: &UcxConnection| !is_closed(connection.socket.as_fd());
        let connection = match self.connection.take().filter(is_open) {
            Some(connection) => connection,
            None => self.config.connect(progress)?,
        };

        if self.config.use_messages {
            let transfer = TwoSidedTransfer {
                batch,
                progress,
                connection: &connection,
            };
            return match transfer.run() {
                Ok(()) => {
                    self.connection = Some(connection);
                    Ok(())
                }
                Err(TwoSidedError::Setup(error)) => Err(self.handle_rejection(connection, error)),
                Err(TwoSidedError::InFlight(error)) => Err(error),
            };
        }

        let key = connection
            .keys
            .get(&batch.remote)
            .ok_or(PeerRejection::UnknownRegion)?;
        guard = batch.lock_local(|| progress.check_active())?;
        let control = match OneSidedTransfer::begin(&connection.socket, batch, progress) {
            Ok(control) => control,
            Err(error) => return Err(self.handle_rejection(connection, error)),
        };

        let transfer = RmaTransfer {
            batch,
            progress,
            connection: &connection,
            key,
            base: window.base,
            len: *len,
            registration: registration.as_deref(),
        };
        transfer.run(control, &mut guard)?;

        progress.advance(batch.pages.len());
        self.connection = Some(connection);
        Ok(())
    }
}

/// A batch in progress over one-sided operations.
struct RmaTransfer<'a> {
    batch: &'a Batch,
    progress: &'a TransferProgress,
    connection: &'a UcxConnection,
    key: &'a RemoteKey,
    /// Base address of the region in the peer's process.
    base: u64,
    len: u64,
    registration: Option<&'a MemoryRegistration>,
}

impl RmaTransfer<'_> {
    fn run(
        &self,
        mut control: OneSidedTransfer<'_>,
        guard: &mut RegionGuard,
    ) -> Result<(), TransferError> {
        let UcxConnection { worker, socket, .. } = self.connection;
        let pages = self.batch.local_pages();
        let mut receiver = PageReceiver::new(guard, &pages, self.batch.checksums.as_deref());
        let mut segments = rma_segments(&self.batch.pages);
        let mut inflight: VecDeque<(Segment, Request)> = VecDeque::with_capacity(MAX_INFLIGHT_OPS);
        let mut poller = WorkerPoller::new();

        loop {
            while inflight.len() < MAX_INFLIGHT_OPS
                && let Some(segment) = segments.next()
            {
                let request = self.post(&segment)?;
                inflight.push_back((segment, request));
            }

            let Some((segment, request)) = inflight.front() else {
                return control.finish();
            };
            let has_slept = if request.is_complete().map_err(classify_error)? {
                self.progress.advance(receiver.verify_segment(segment)?);
                inflight.pop_front();
                false
            } else {
                poller.poll(worker, &[socket.as_fd()], self.progress)? == PollOutcome::Slept
            };

            if has_slept || poller.step() {
                self.connection.check_liveness(self.progress)?;
                control.check_lease()?;
            }
            // No response is expected on the control socket now, so if it is readable, the peer
            // has closed it or violated the protocol.
            if has_slept && socket.is_readable() {
                return Err(TransferError::PeerDisconnected);
            }
        }
    }

    /// Starts one read.
    fn post(&self, segment: &Segment) -> Result<Request, TransferError> {
        let index = segment.pages.start;
        let page = self
            .batch
            .pages
            .get(index)
            .ok_or(TransferError::OutOfBounds { page: index })?;

        let page_offset = u64::from(segment.page_offset);
        let bytes = u64::from(segment.bytes);
        let remote = page
            .remote
            .checked_add(page_offset)
            .filter(|offset| offset.checked_add(bytes).is_some_and(|end| end <= self.len));
        let address = remote.and_then(|offset| self.base.checked_add(offset));
        let local_ptr = page
            .local
            .checked_add(page_offset)
            .and_then(|offset| self.batch.local.ptr_at(offset, bytes));
        let (Some(remote_address), Some(local_ptr)) = (address, local_ptr) else {
            return Err(TransferError::OutOfBounds { page: index });
        };

        let len = segment.bytes as usize;
        // SAFETY: the range is in bounds and locked for this batch. `UcxClient::run` returns only
        // after the request completes or its worker is destroyed, and `registration` covers the
        // region.
        let request = unsafe {
            self.key
                .get(local_ptr, len, remote_address, self.registration)
        };
        request.map_err(classify_error)
    }
}
