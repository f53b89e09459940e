//! KV transfer server, with one accept thread and one thread per connection.
//!
//! A client pulls or pushes *pages* (byte ranges of a registered memory region). Before memory is
//! accessed, each request's token must match a *grant*, a permission that lasts for a limited time
//! (its *lease*). A connection is closed if it presents an unknown token, or if its TLS handshake
//! or first request takes longer than `FIRST_REQUEST_TIMEOUT`.

use std::net::{SocketAddr, TcpListener};
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::UnixListener;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use rustix::event::PollFlags;
use rustls::ServerConfig;

use crate::batch::{Checksums, Direction};
use crate::deadline_io::{WaitContext, wait_any};
use crate::error::{PeerRejection, TransferError};
use crate::grant::{AccessRequest, GrantGuard};
use crate::page_io::{PageReceiver, drain, send_segment, split_segments};
use crate::protocol::{HEADER_BYTES, Header, MAX_ADDRESS_BYTES, Op, Request, encode_response};
use crate::region::{Region, RegionGuard};
use crate::server_backend::{MessageTransfer, PeerWorker, ServerBackend};
use crate::server_state::{Host, ServerWaitContext};
use crate::sockets;
use crate::stream::MaybeTlsStream;

/// Maximum concurrent data connections per host.
pub const MAX_CONNECTIONS: usize = 512;
const FIRST_REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
/// Timeout for reading a request body or writing a response.
const IO_TIMEOUT: Duration = Duration::from_secs(5);
/// Cap on the timeout that a client may request.
const MAX_TRANSFER_TIMEOUT: Duration = Duration::from_secs(600);

/// Server-side state of a transfer in which the client accesses the region directly.
struct OneSidedAccess {
    /// The destination of a push, locked on the peer's behalf. Dropped before the grant is
    /// released.
    push: Option<(RegionGuard, Request)>,
    grant: GrantGuard,
    /// Keeps the memory mapped if the region is deregistered during the transfer.
    _region: Region,
}

impl OneSidedAccess {
    /// Checks the lease and, for a push, the checksums.
    fn finish(&mut self) -> Result<(), TransferError> {
        self.grant.check_valid(Instant::now())?;
        if let Some((guard, request)) = &mut self.push
            && request.checksums != Checksums::None
        {
            let mut receiver = PageReceiver::new(guard, &request.pages, &request.checksums);
            split_segments(&request.pages)
                .try_for_each(|segment| receiver.verify_segment(&segment).map(drop))?;
            // The lease may have expired during verification.
            self.grant.check_valid(Instant::now())?;
        }
        Ok(())
    }
}

/// The TCP listener and how its connections are secured.
pub(crate) struct TcpEndpoint {
    pub(crate) listener: TcpListener,
    pub(crate) tls: Arc<ServerConfig>,
    /// Whether to also accept connections without TLS.
    pub(crate) allow_plaintext: bool,
}

/// Spawns the accept thread, which runs until the host shuts down.
pub(crate) fn start(
    host: &Arc<Host>,
    tcp: Option<TcpEndpoint>,
    unix_listener: Option<UnixListener>,
    backend: Option<Arc<dyn ServerBackend>>,
) -> Result<thread::JoinHandle<()>, TransferError> {
    let host = Arc::clone(host);
    Ok(thread::Builder::new()
        .name("kv-accept".to_owned())
        .spawn(move || accept_loop(&host, &tcp, &unix_listener, &backend))?)
}

fn accept_loop(
    host: &Arc<Host>,
    tcp: &Option<TcpEndpoint>,
    unix_listener: &Option<UnixListener>,
    backend: &Option<Arc<dyn ServerBackend>>,
) {
    let num_connections = Arc::new(AtomicUsize::new(0));
    let listeners: Vec<_> = tcp
        .iter()
        .map(|tcp| tcp.listener.as_fd())
        .chain(unix_listener.iter().map(AsFd::as_fd))
        .collect();
    let serve = |fd: OwnedFd, tcp: Option<&TcpEndpoint>| {
        let connection = Connection {
            host: Arc::clone(host),
            stream: fd.into(),
            is_unix: tcp.is_none(),
            tls: tcp.map(|tcp| Arc::clone(&tcp.tls)),
            allow_plaintext: tcp.is_some_and(|tcp| tcp.allow_plaintext),
            backend: backend.clone(),
        };
        spawn_connection(connection, &num_connections);
    };
    while wait_any(&listeners, PollFlags::IN, &host.shutdown.wait_context(None)).is_ok() {
        if let Some(tcp) = tcp
            && let Ok((socket, _)) = tcp.listener.accept()
            && sockets::configure_tcp(socket.as_fd()).is_ok()
        {
            serve(socket.into(), Some(tcp));
        }
        if let Some(listener) = unix_listener
            && let Ok((socket, _)) = listener.accept()
            && sockets::is_same_user_or_root(socket.as_fd())
            && socket.set_nonblocking(true).is_ok()
        {
            serve(socket.into(), None);
        }
    }
}

fn spawn_connection(mut connection: Connection, num_connections: &Arc<AtomicUsize>) {
    if num_connections.fetch_add(1, Ordering::AcqRel) >= MAX_CONNECTIONS {
        num_connections.fetch_sub(1, Ordering::AcqRel);
        return;
    }
    let count = Arc::clone(num_connections);
    let thread = thread::Builder::new()
        .name("kv-serve".to_owned())
        .spawn(move || {
            // Closing the socket reports any error or panic to the peer.
            let _result = catch_unwind(AssertUnwindSafe(|| connection.serve()));
            drop(connection);
            count.fetch_sub(1, Ordering::AcqRel);
        });
    if thread.is_err() {
        num_connections.fetch_sub(1, Ordering::AcqRel);
    }
}

struct Connection {
    host: Arc<Host>,
    stream: MaybeTlsStream,
    /// Unix sockets can pass file descriptors.
    is_unix: bool,
    /// `None` for a Unix socket, whose peer is authenticated by its user ID.
    tls: Option<Arc<ServerConfig>>,
    allow_plaintext: bool,
    backend: Option<Arc<dyn ServerBackend>>,
}

impl Connection {
    fn authenticate(&mut self) -> Result<(), TransferError> {
        let Some(tls) = &self.tls else {
            return Ok(());
        };
        let wait = self.host.shutdown.wait_context(Some(FIRST_REQUEST_TIMEOUT));
        if self.allow_plaintext && !self.stream.peer_starts_tls(&wait)? {
            // An eavesdropper may know the connect token, which must not open a UCX worker.
            self.backend = None;
            return Ok(());
        }
        self.stream
            .accept_tls(tls, &wait)
            .inspect_err(|error| tracing::debug!(%error, "KV transfer TLS handshake failed"))
    }

    fn serve(&mut self) -> Result<(), TransferError> {
        self.authenticate()?;
        let mut timeout = Some(FIRST_REQUEST_TIMEOUT);
        let mut one_sided: Option<OneSidedAccess> = None;
        // Dropping the UCX worker stops the peer's writes. It is declared after `one_sided` so that
        // this happens before the pages are unlocked and reused.
        let mut worker: Option<Box<dyn PeerWorker>> = None;
        loop {
            if let Some(worker) = &worker
                && !self.stream.has_buffered_input()
            {
                let wait = self.host.shutdown.wait_context(None);
                worker.progress_until_readable(self.stream.as_fd(), &wait)?;
            }
            let request = self.next_request(timeout)?;
            match request.op {
                Op::OpenWorker => self.open_worker(&request, &mut worker)?,
                Op::MessagePull | Op::MessagePush => {
                    self.transfer_messages(&request, &mut worker)?
                }
                Op::Pull => self.pull(&request)?,
                Op::Push => self.push(&request)?,
                Op::Map | Op::MapWritable => self.map(&request)?,
                Op::BeginPull | Op::BeginPush => self.begin_one_sided(request, &mut one_sided)?,
                Op::CheckLease => {
                    let grant = &one_sided.as_ref().ok_or(PeerRejection::Malformed)?.grant;
                    match grant.check_valid(Instant::now()) {
                        Ok(()) => self.respond(Ok(()), remaining_lease_ms(grant))?,
                        Err(reason) => self.respond(Err(&reason.into()), 0)?,
                    }
                }
                Op::End => {
                    let mut access = one_sided.take().ok_or(PeerRejection::Malformed)?;
                    let outcome = access.finish();
                    drop(access);
                    self.respond(outcome.as_ref().copied(), 0)?;
                }
            }
            timeout = None;
        }
    }

    fn io_wait(&self) -> ServerWaitContext<'_> {
        self.host.shutdown.wait_context(Some(IO_TIMEOUT))
    }

    fn transfer_wait(&self, request: &Request) -> ServerWaitContext<'_> {
        let timeout = Duration::from_millis(request.timeout_ms.into()).min(MAX_TRANSFER_TIMEOUT);
        self.host.shutdown.wait_context(Some(timeout))
    }

    fn authorize(&self, request: &Request) -> Result<(Region, GrantGuard), PeerRejection> {
        let direction = match request.op {
            Op::Push | Op::BeginPush | Op::MapWritable | Op::MessagePush => Direction::Push,
            _ => Direction::Pull,
        };
        let access = AccessRequest {
            token: request.token,
            direction,
            region: request.region,
        };
        self.host.authorize(access, &request.pages)
    }

    fn open_worker(
        &self,
        request: &Request,
        worker: &mut Option<Box<dyn PeerWorker>>,
    ) -> Result<(), TransferError> {
        if let Err(reason) = self.authorize(request) {
            return self.reject(reason);
        }
        let Some(backend) = self.backend.clone() else {
            return self.reject(PeerRejection::NotOffered);
        };
        let len = request.timeout_ms as usize;
        if len > MAX_ADDRESS_BYTES {
            return Err(PeerRejection::Malformed.into());
        }
        let mut peer_address = vec![0; len];
        self.stream.receive(&mut peer_address, &self.io_wait())?;
        let opened = match backend.open_worker(&peer_address) {
            Ok(opened) => worker.insert(opened),
            Err(error) => {
                tracing::warn!(%error, "failed to open UCX endpoint for peer");
                return self.reject(PeerRejection::Busy);
            }
        };
        self.respond(Ok(()), opened.address().len() as u32)?;
        self.stream.send(opened.address(), &self.io_wait())
    }

    fn next_request(&self, timeout: Option<Duration>) -> Result<Request, TransferError> {
        let result = self.read_request(timeout);
        if let Err(error @ TransferError::Rejected(_)) = &result {
            self.respond(Err(error), 0)?;
        }
        result
    }

    fn read_request(&self, timeout: Option<Duration>) -> Result<Request, TransferError> {
        let mut header = [0; HEADER_BYTES];
        // The next request often follows immediately, so spin on established connections.
        let mut wait = self.host.shutdown.wait_context(timeout);
        if timeout.is_none() {
            wait = wait.with_spin();
        }
        self.stream.receive(&mut header, &wait)?;
        let header = Header::decode(&header)?;
        let mut body = vec![0; header.body_len()];
        self.stream
            .receive(&mut body, &self.io_wait().with_spin())?;
        Ok(header.decode_body(&body)?)
    }

    fn respond(&self, result: Result<(), &TransferError>, value: u32) -> Result<(), TransferError> {
        let response = encode_response(result, value);
        self.stream.send(&response, &self.io_wait())
    }

    /// Sends a rejection. Closes the connection if the token is unknown.
    fn reject(&self, reason: PeerRejection) -> Result<(), TransferError> {
        self.respond(Err(&reason.into()), 0)?;
        if reason == PeerRejection::UnknownGrant {
            Err(reason.into())
        } else {
            Ok(())
        }
    }

    /// Transfers pages as active messages through this connection's UCX worker.
    fn transfer_messages(
        &self,
        request: &Request,
        worker_slot: &mut Option<Box<dyn PeerWorker>>,
    ) -> Result<(), TransferError> {
        let worker = worker_slot.as_deref().ok_or(PeerRejection::Malformed)?;
        let (region, grant) = match self.authorize(request) {
            Ok(authorized) => authorized,
            Err(reason) => return self.reject(reason),
        };
        let check_lease = || Ok(grant.check_valid(Instant::now())?);
        let wait = self.transfer_wait(request);
        let transfer = MessageTransfer {
            region: &region,
            pages: &request.pages,
            checksums: &request.checksums,
            fd: self.stream.as_fd(),
            wait: &wait,
            check_lease: &check_lease,
        };
        let is_push = request.op == Op::MessagePush;
        if is_push {
            worker.start_receive(&transfer, self.lock_destination(&region, request, &grant)?);
        }
        self.respond(Ok(()), 0)?;
        let result = if is_push {
            worker.finish_receive(&transfer)
        } else {
            worker.send(&transfer)
        };
        let Err(error) = result.and_then(|()| check_lease()) else {
            drop(grant);
            return self.respond(Ok(()), 0);
        };
        let reported = match error {
            TransferError::Checksum { .. } | TransferError::Rejected(_) => {
                self.respond(Err(&error), 0)
            }
            _ => Err(error),
        };
        if !is_push {
            // Pending sends read the pages until the worker is destroyed, so the grant must outlive
            // the worker.
            *worker_slot = None;
        }
        drop(grant);
        reported
    }

    /// Write-locks the pages of a push. Overlapping pages are a protocol violation and close the
    /// connection.
    fn lock_destination(
        &self,
        region: &Region,
        request: &Request,
        grant: &GrantGuard,
    ) -> Result<RegionGuard, TransferError> {
        let wait = self.transfer_wait(request);
        region.lock_destination(&request.pages, || {
            grant.check_valid(Instant::now())?;
            wait.check_active()
        })
    }

    fn begin_one_sided(
        &self,
        request: Request,
        one_sided: &mut Option<OneSidedAccess>,
    ) -> Result<(), TransferError> {
        let (region, grant) = match self.authorize(&request) {
            Ok(authorized) => authorized,
            Err(reason) => return self.reject(reason),
        };
        let push = match request.op {
            Op::BeginPush => Some((self.lock_destination(&region, &request, &grant)?, request)),
            _ => None,
        };
        let lease_ms = remaining_lease_ms(&grant);
        *one_sided = Some(OneSidedAccess {
            push,
            grant,
            _region: region,
        });
        self.respond(Ok(()), lease_ms)
    }

    fn pull(&self, request: &Request) -> Result<(), TransferError> {
        let (region, grant) = match self.authorize(request) {
            Ok(authorized) => authorized,
            Err(reason) => return self.reject(reason),
        };
        let wait = self.transfer_wait(request);
        let stream = &self.stream;
        stream.send(&encode_response(Ok(()), 0), &wait)?;
        for segment in split_segments(&request.pages) {
            if let Err(reason) = grant.check_valid(Instant::now()) {
                return stream.send(&encode_response(Err(&reason.into()), 0), &wait);
            }
            let header = encode_response(Ok(()), segment.bytes);
            send_segment(stream, &header, &region, &request.pages, &segment, &wait)?;
        }
        // If the lease expired while the last segment was being sent, its pages may have been
        // reused, so the client must discard the data.
        match grant.check_valid(Instant::now()) {
            Ok(()) => stream.send(&encode_response(Ok(()), 0), &wait),
            Err(reason) => stream.send(&encode_response(Err(&reason.into()), 0), &wait),
        }
    }

    fn push(&self, request: &Request) -> Result<(), TransferError> {
        let (region, grant) = match self.authorize(request) {
            Ok(authorized) => authorized,
            Err(reason) => return self.reject(reason),
        };
        let wait = self.transfer_wait(request);
        let mut guard = self.lock_destination(&region, request, &grant)?;
        self.stream.send(&encode_response(Ok(()), 0), &wait)?;
        let mut receiver = PageReceiver::new(&mut guard, &request.pages, &request.checksums);
        for segment in split_segments(&request.pages) {
            let result = match grant.check_valid(Instant::now()) {
                Ok(()) => receiver.receive_segment(&self.stream, &segment, &wait),
                Err(reason) => Err(reason.into()),
            };
            match result {
                Ok(_) => {}
                Err(error @ (TransferError::Checksum { .. } | TransferError::Rejected(_))) => {
                    // Report the error immediately so that the peer stops. Then drain the socket,
                    // because closing with unread data sends a reset that could overtake the
                    // response.
                    drop(guard);
                    drop(grant);
                    self.respond(Err(&error), 0)?;
                    drain(&self.stream, &wait)?;
                    return Err(error);
                }
                Err(error) => return Err(error),
            }
        }
        // The lease may have expired while the last segment was being received.
        let outcome = grant
            .check_valid(Instant::now())
            .map_err(TransferError::from);
        drop(guard);
        drop(grant);
        self.respond(outcome.as_ref().copied(), 0)
    }

    fn map(&self, request: &Request) -> Result<(), TransferError> {
        let writable = request.op == Op::MapWritable;
        let region = match self.authorize(request) {
            Ok((region, _)) if self.is_unix && region.fd().is_some() => region,
            Ok(_) => return self.reject(PeerRejection::NotOffered),
            Err(reason) => return self.reject(reason),
        };
        let response = encode_response(Ok(()), 0);
        let memfd = region.reopen_fd(writable)?;
        sockets::send_with_fd(
            self.stream.as_fd(),
            &response,
            memfd.as_fd(),
            &self.io_wait(),
        )
    }
}

/// Remaining lease time, rounded up so that the peer does not recheck too early.
fn remaining_lease_ms(grant: &GrantGuard) -> u32 {
    u32::try_from(grant.remaining(Instant::now()).as_millis())
        .unwrap_or(u32::MAX)
        .saturating_add(1)
}

pub(crate) fn advertised_addr(
    listener: &TcpListener,
    advertise: Option<std::net::IpAddr>,
) -> Option<SocketAddr> {
    let bound = listener.local_addr().ok()?;
    let ip = advertise.unwrap_or(bound.ip());
    Some(SocketAddr::new(ip, bound.port()))
}
