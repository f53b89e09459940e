//! KV transfer server, with one accept thread and one thread per connection.
//!
//! A client pulls *pages* (byte ranges of a registered memory region). Before memory is
//! accessed, each request's token must match a *grant*, a permission that lasts for a limited time
//! (its *lease*). A connection is closed if it presents an unknown token, or if its TLS handshake
//! or first request takes longer than `FIRST_REQUEST_TIMEOUT`.

use std::net::{SocketAddr, TcpListener};
use std::os::fd::{AsFd, AsRawFd, OwnedFd};
use std::os::unix::net::UnixListener;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use rustix::event::PollFlags;
use rustix::fs;
use rustls::ServerConfig;

use crate::deadline_io::wait_any;
use crate::error::{PeerRejection, TransferError};
use crate::grant::GrantGuard;
use crate::page_io::{send_segment, split_segments};
use crate::protocol::{HEADER_BYTES, Header, Op, Request, encode_response};
use crate::region::Region;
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

/// What a connection keeps between requests. Field order matters: dropping the UCX worker stops
/// the peer's reads, which must happen before the grant is released.
#[derive(Default)]
struct ConnectionState {
    worker: Option<Box<dyn PeerWorker>>,
    /// The one-sided read in progress. The region stays mapped even if it is deregistered.
    one_sided: Option<(Region, GrantGuard)>,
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
        let mut state = ConnectionState::default();

        loop {
            if let Some(worker) = &state.worker
                && !self.stream.has_buffered_input()
            {
                let wait = self.host.shutdown.wait_context(None);
                worker.progress_until_readable(self.stream.as_fd(), &wait)?;
            }

            let request = self.read_request(timeout.take());
            match request.and_then(|request| self.handle(&request, &mut state)) {
                Err(TransferError::Rejected(reason)) => {
                    self.respond(Err(reason))?;
                    if reason.closes_connection() {
                        return Ok(());
                    }
                }
                result => result?,
            }
        }
    }

    /// Serves one request. The caller sends a returned rejection to the peer.
    fn handle(&self, request: &Request, state: &mut ConnectionState) -> Result<(), TransferError> {
        match request.op {
            Op::Pull => self.pull(request),
            Op::Map => self.map(request),
            Op::OpenWorker => self.open_worker(request, &mut state.worker),
            Op::MessagePull => self.send_messages(request, &mut state.worker),
            Op::BeginPull => {
                let (_, grant) = state.one_sided.insert(self.authorize(request)?);
                self.respond(remaining_lease_ms(grant))
            }
            Op::CheckLease => {
                let (_, grant) = state.one_sided.as_ref().ok_or(PeerRejection::Malformed)?;
                self.respond(remaining_lease_ms(grant))
            }
            Op::End => {
                let access = state.one_sided.take().ok_or(PeerRejection::Malformed)?;
                let lease = remaining_lease_ms(&access.1);
                drop(access);
                self.respond(lease)
            }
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
        self.host
            .authorize(request.token, request.region, &request.pages)
    }

    fn open_worker(
        &self,
        request: &Request,
        worker: &mut Option<Box<dyn PeerWorker>>,
    ) -> Result<(), TransferError> {
        self.authorize(request)?;
        let backend = self.backend.clone().ok_or(PeerRejection::NotOffered)?;

        let opened = backend
            .open_worker(request.worker_address.as_deref())
            .inspect_err(|error| tracing::warn!(%error, "failed to open UCX endpoint for peer"))
            .map_err(|_| PeerRejection::Busy)?;
        let address = worker.insert(opened).address();

        self.respond(Ok(address.len() as u32))?;
        self.stream.send(address, &self.io_wait())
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

    fn respond(&self, result: Result<u32, PeerRejection>) -> Result<(), TransferError> {
        self.stream.send(&encode_response(result), &self.io_wait())
    }

    /// Sends pages as active messages through this connection's UCX worker.
    fn send_messages(
        &self,
        request: &Request,
        worker_slot: &mut Option<Box<dyn PeerWorker>>,
    ) -> Result<(), TransferError> {
        let worker = worker_slot.as_deref().ok_or(PeerRejection::Malformed)?;
        let (region, grant) = self.authorize(request)?;

        let check_lease = || Ok(grant.check_valid(Instant::now())?);
        let transfer = MessageTransfer {
            region: &region,
            pages: &request.pages,
            fd: self.stream.as_fd(),
            wait: &self.transfer_wait(request),
            check_lease: &check_lease,
        };

        self.respond(Ok(0))?;
        let Err(error) = worker.send(&transfer).and_then(|()| check_lease()) else {
            drop(grant);
            return self.respond(Ok(0));
        };

        // Respond before the endpoint closes, so that the peer learns the cause.
        let reported = match error {
            TransferError::Rejected(reason) => self.respond(Err(reason)),
            _ => Err(error),
        };
        // Pending sends read the pages until the worker is destroyed, so the grant must outlive
        // the worker.
        *worker_slot = None;
        drop(grant);
        reported
    }

    fn pull(&self, request: &Request) -> Result<(), TransferError> {
        let (region, grant) = self.authorize(request)?;
        let wait = self.transfer_wait(request);
        let stream = &self.stream;
        stream.send(&encode_response(Ok(0)), &wait)?;

        for segment in split_segments(&request.pages) {
            if let Err(reason) = grant.check_valid(Instant::now()) {
                return stream.send(&encode_response(Err(reason)), &wait);
            }
            let header = encode_response(Ok(segment.bytes));
            send_segment(stream, &header, &region, &request.pages, &segment, &wait)?;
        }

        // If the lease expired while the last segment was being sent, its pages may have been
        // reused, so the client must discard the data.
        stream.send(&encode_response(remaining_lease_ms(&grant)), &wait)
    }

    /// Passes a read-only descriptor of the region's memfd.
    fn map(&self, request: &Request) -> Result<(), TransferError> {
        let (region, _) = self.authorize(request)?;
        let memfd = region.fd().filter(|_| self.is_unix);
        let memfd = memfd.ok_or(PeerRejection::NotOffered)?;

        let path = format!("/proc/self/fd/{}", memfd.as_raw_fd());
        let flags = fs::OFlags::RDONLY | fs::OFlags::CLOEXEC;
        let read_only = fs::open(path, flags, fs::Mode::empty())?;

        let response = encode_response(Ok(0));
        let socket = self.stream.as_fd();
        sockets::send_with_fd(socket, &response, read_only.as_fd(), &self.io_wait())
    }
}

/// Remaining lease time, rounded up so that the peer does not recheck too early. Fails if the lease
/// has ended.
fn remaining_lease_ms(grant: &GrantGuard) -> Result<u32, PeerRejection> {
    let remaining = grant.remaining(Instant::now())?;
    Ok(u32::try_from(remaining.as_millis() + 1).unwrap_or(u32::MAX))
}

pub(crate) fn advertised_addr(
    listener: &TcpListener,
    advertise: Option<std::net::IpAddr>,
) -> Option<SocketAddr> {
    let bound = listener.local_addr().ok()?;
    let ip = advertise.unwrap_or(bound.ip());
    Some(SocketAddr::new(ip, bound.port()))
}
