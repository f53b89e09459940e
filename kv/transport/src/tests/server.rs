//! Tests the lifetimes of grants and regions by speaking the wire protocol to the server.

use std::net::TcpListener;
use std::os::fd::{AsRawFd, BorrowedFd};
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

use rustix::io::Errno;

use super::peer_process::token;
use crate::protocol::{Op, RESPONSE_BYTES, Request, decode_response};
use crate::server_backend::{MessageTransfer, PeerWorker, ServerBackend};
use crate::server_state::{Host, ServerWaitContext};
use crate::stream::MaybeTlsStream;
use crate::*;

const TIMEOUT: Duration = Duration::from_secs(60);

/// A UCX worker whose sends fail. On drop, it reports how many transfers hold the grant.
#[derive(Clone)]
struct FailingWorker {
    grants: Arc<GrantTable>,
    in_flight_at_drop: mpsc::Sender<usize>,
}

impl ServerBackend for FailingWorker {
    fn open_worker(
        self: Arc<Self>,
        _: Option<&[u8]>,
    ) -> Result<Box<dyn PeerWorker>, TransferError> {
        Ok(Box::new(Self::clone(&self)))
    }
}

impl PeerWorker for FailingWorker {
    fn address(&self) -> &[u8] {
        &[]
    }

    fn progress_until_readable(
        &self,
        _: BorrowedFd<'_>,
        _: &ServerWaitContext<'_>,
    ) -> Result<(), TransferError> {
        Ok(())
    }

    fn send(&self, _: &MessageTransfer<'_>) -> Result<(), TransferError> {
        Err(PeerRejection::Expired.into())
    }
}

impl Drop for FailingWorker {
    fn drop(&mut self) {
        self.in_flight_at_drop
            .send(self.grants.in_flight(token(1)))
            .ok();
    }
}

/// A connection to a server that has granted a whole region as `token(1)`.
struct Fixture {
    host: Arc<Host>,
    region: RegionId,
    len: u32,
    stream: MaybeTlsStream,
    in_flight_at_drop: mpsc::Receiver<usize>,
}

impl Fixture {
    fn new(memory: &Region) -> Self {
        let host = Host::start(HostId(0), token(255)).unwrap();
        let region = host.register(memory).unwrap();
        let grant = Grant {
            token: token(1),
            region,
            ranges: std::iter::once(0..memory.len() as u64).collect(),
            expires: Instant::now() + TIMEOUT,
        };
        host.grants.issue(grant).unwrap();

        let (sender, in_flight_at_drop) = mpsc::channel();
        let backend = Arc::new(FailingWorker {
            grants: host.grants.clone(),
            in_flight_at_drop: sender,
        });

        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let address = listener.local_addr().unwrap();
        let (credentials, tls) = TlsCredentials::generate().unwrap();
        let tcp = server::TcpEndpoint {
            listener,
            tls,
            allow_plaintext: false,
        };
        server::start(&host, Some(tcp), None, Some(backend)).unwrap();

        let tls = credentials.client_config().unwrap();
        let wait = host.shutdown.wait_context(Some(TIMEOUT));
        let stream = MaybeTlsStream::connect(address, Some(&tls), &wait).unwrap();

        Self {
            host,
            region,
            len: memory.len() as u32,
            stream,
            in_flight_at_drop,
        }
    }

    fn call(&mut self, op: Op) -> Result<u32, TransferError> {
        let (timeout_ms, pages) = match op {
            Op::OpenWorker | Op::End => (0, Vec::new()),
            _ => (TIMEOUT.as_millis() as u32, vec![(0, self.len)]),
        };
        let request = Request {
            op,
            region: self.region,
            token: token(1),
            timeout_ms,
            pages,
            worker_address: None,
        };
        self.send(&request.encode());
        self.response()
    }

    fn send(&self, bytes: &[u8]) {
        let wait = self.host.shutdown.wait_context(Some(TIMEOUT));
        self.stream.send(bytes, &wait).unwrap();
    }

    fn response(&mut self) -> Result<u32, TransferError> {
        let mut response = [0; RESPONSE_BYTES];
        let wait = self.host.shutdown.wait_context(Some(TIMEOUT));
        self.stream.receive(&mut response, &wait).unwrap();
        Ok(decode_response(&response)?)
    }
}

impl Drop for Fixture {
    fn drop(&mut self) {
        self.host.shutdown.trigger();
    }
}

/// Whether this process maps the shared region called `name`.
pub(super) fn is_mapped(name: &str) -> bool {
    let maps = std::fs::read_to_string("/proc/self/maps").unwrap();
    maps.contains(&format!("memfd:{name} "))
}

#[test]
fn tcp_pull_fails_if_the_lease_expires_during_the_last_segment() {
    let region = Region::private(4096).unwrap();
    let mut fixture = Fixture::new(&region);
    // The write lock holds the server in the only segment, after its check of the lease.
    let lock = region
        .lock(Vec::new(), std::iter::once(0..1).collect())
        .unwrap();
    fixture.call(Op::Pull).unwrap();
    while region.lock_waiters() == 0 {
        assert_eq!(fixture.host.grants.in_flight(token(1)), 1);
        std::thread::yield_now();
    }

    let now = Instant::now();
    assert!(fixture.host.grants.renew(token(1), now, now));
    drop(lock);

    assert_eq!(fixture.response(), Ok(4096));
    let wait = fixture.host.shutdown.wait_context(Some(TIMEOUT));
    fixture.stream.receive(&mut [0; 4096], &wait).unwrap();
    assert_eq!(fixture.response(), Err(PeerRejection::Expired.into()));
}

#[test]
fn peer_cannot_write_to_shared_memory_by_reopening_it() {
    let region = Region::shared("sealed", 4096).unwrap();
    let path = format!("/proc/self/fd/{}", region.fd().unwrap().as_raw_fd());
    let reopened = std::fs::OpenOptions::new()
        .read(true)
        .write(true)
        .open(path)
        .unwrap();

    assert_eq!(rustix::io::write(&reopened, &[1]), Err(Errno::PERM));
    let map = |writable| Region::from_peer_fd(reopened.try_clone().unwrap().into(), writable);
    assert_eq!(map(true).unwrap_err(), TransferError::Os(Errno::PERM));

    let mapping = map(false).unwrap();
    let mut byte = [0];
    region.write(0, &[7]).unwrap();
    mapping.read(0, &mut byte).unwrap();
    assert_eq!(byte, [7], "the owner can still write");
}

#[test]
fn failed_send_destroys_the_worker_before_releasing_the_grant() {
    let mut fixture = Fixture::new(&Region::private(2).unwrap());
    fixture.call(Op::OpenWorker).unwrap();
    fixture.call(Op::MessagePull).unwrap();
    assert_eq!(fixture.response(), Err(PeerRejection::Expired.into()));
    assert_eq!(fixture.in_flight_at_drop.recv_timeout(TIMEOUT), Ok(1));
}

#[test]
fn deregistered_region_stays_mapped_until_a_one_sided_pull_ends() {
    let mut fixture = Fixture::new(&Region::shared("one-sided", 2).unwrap());
    fixture.call(Op::BeginPull).unwrap();
    fixture.host.deregister(fixture.region);
    assert!(is_mapped("one-sided"));
    fixture.call(Op::End).unwrap();
    assert!(!is_mapped("one-sided"));
    assert_eq!(
        fixture.call(Op::BeginPull),
        Err(PeerRejection::UnknownRegion.into())
    );
}
