//! Tests the lifetimes of grants and regions by speaking the wire protocol to the server.

use std::net::TcpListener;
use std::os::fd::BorrowedFd;
use std::sync::{Arc, mpsc};
use std::time::{Duration, Instant};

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
    fn open_worker(self: Arc<Self>, _: &[u8]) -> Result<Box<dyn PeerWorker>, TransferError> {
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

    fn start_receive(&self, _: &MessageTransfer<'_>, _: RegionGuard) {}

    fn finish_receive(&self, _: &MessageTransfer<'_>) -> Result<(), TransferError> {
        Ok(())
    }
}

impl Drop for FailingWorker {
    fn drop(&mut self) {
        self.in_flight_at_drop
            .send(self.grants.in_flight(token(1)))
            .ok();
    }
}

/// A connection to a server that has granted the first two bytes of a region as `token(1)`.
struct Fixture {
    host: Arc<Host>,
    region: RegionId,
    stream: MaybeTlsStream,
    in_flight_at_drop: mpsc::Receiver<usize>,
}

impl Fixture {
    fn new(region: &Region, direction: Direction) -> Self {
        let host = Host::start(HostId(0), token(255)).unwrap();
        let region = host.register(region).unwrap();
        let grant = Grant {
            token: token(1),
            direction,
            region,
            ranges: std::iter::once(0..2).collect(),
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
            stream,
            in_flight_at_drop,
        }
    }

    fn call(&mut self, op: Op) -> Result<u32, TransferError> {
        let (timeout_ms, pages) = match op {
            Op::OpenWorker | Op::End => (0, Vec::new()),
            _ => (TIMEOUT.as_millis() as u32, vec![(0, 2)]),
        };
        let request = Request {
            op,
            region: self.region,
            token: token(1),
            timeout_ms,
            pages,
            checksums: Checksums::None,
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
        decode_response(&response)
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
fn tcp_push_fails_if_the_lease_expires_during_the_last_segment() {
    let region = Region::shared("push", 2).unwrap();
    let mut fixture = Fixture::new(&region, Direction::Push);
    fixture.call(Op::Push).unwrap();
    fixture.send(&[7]);
    // The server holds the range lock, so watch for the first byte through the memfd.
    let deadline = Instant::now() + TIMEOUT;
    let mut first = [0];
    while first != [7] {
        assert!(Instant::now() < deadline, "the server received nothing");
        rustix::io::pread(region.fd().unwrap(), &mut first, 0).unwrap();
    }
    let now = Instant::now();
    assert!(fixture.host.grants.renew(token(1), now, now));
    fixture.send(&[8]);
    assert_eq!(fixture.response(), Err(PeerRejection::Expired.into()));
}

#[test]
fn failed_send_destroys_the_worker_before_releasing_the_grant() {
    let mut fixture = Fixture::new(&Region::private(2).unwrap(), Direction::Pull);
    fixture.call(Op::OpenWorker).unwrap();
    fixture.call(Op::MessagePull).unwrap();
    assert_eq!(fixture.response(), Err(PeerRejection::Expired.into()));
    assert_eq!(fixture.in_flight_at_drop.recv_timeout(TIMEOUT), Ok(1));
}

#[test]
fn deregistered_region_stays_mapped_until_a_one_sided_pull_ends() {
    let mut fixture = Fixture::new(&Region::shared("one-sided", 2).unwrap(), Direction::Pull);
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
