//! Conformance suite for all transports. The peer is a child process, except for the in-process
//! `mem` transport.
//!
//! Tests copy *pages* (byte ranges) under numbered *grants*: access permissions that the peer
//! issues for a limited time (the *lease*).

mod encryption;
mod grants;
mod memory;
mod peer_process;
mod protocol;
mod selection;
mod server;

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use peer_process::{
    Peer, REGION_BYTES, SPARSE_BYTES, TransportCase, fabric, fabric_for, pattern, token,
};
use rustix::process::Signal;

use super::*;

const PAGE_BYTES: usize = 16 << 10;
const NUM_PAGES: usize = REGION_BYTES / PAGE_BYTES;
const LONG_LEASE_MS: u64 = 600_000;

/// Pages that are sequential locally and scattered remotely.
fn scattered_pages(count: usize) -> Vec<Page> {
    let remote_offset = |i: usize| ((i * 181 + 7) % NUM_PAGES * PAGE_BYTES) as u64;
    (0..count)
        .map(|i| Page {
            local: (i * PAGE_BYTES) as u64,
            remote: remote_offset(i),
            len: PAGE_BYTES as u32,
        })
        .collect()
}

/// The checksums of the peer's pages.
fn page_checksums(pages: &[Page]) -> Vec<u64> {
    let bytes = pattern(7, REGION_BYTES);
    let checksum = |page: &Page| page_checksum(&bytes[page.remote as usize..][..page.len as usize]);
    pages.iter().map(checksum).collect()
}

/// A batch that runs long enough to be interrupted: one source page copied to 4,000 destinations.
fn long_batch(local: &Region, descriptor: &RegionDescriptor, grant: GrantToken) -> Batch {
    let len = 1 << 20;
    let page = |index: u64| Page {
        local: REGION_BYTES as u64 + index * u64::from(len),
        remote: 0,
        len,
    };

    Batch::new(
        local,
        descriptor.region,
        (0..4_000).map(page).collect(),
        grant,
    )
    .with_timeout(Duration::from_secs(60))
}

struct Fixture {
    case: TransportCase,
    fabric: Fabric,
    peer: Peer,
    session: Session,
    local: Region,
}

impl Fixture {
    fn new(case: TransportCase) -> Self {
        let fabric = fabric_for(1, case);
        let peer = Peer::start(case);
        let session = fabric
            .connect(&peer.descriptor, case.kind)
            .expect("connect to peer");
        let local = Region::shared("local", SPARSE_BYTES).expect("allocate region");
        Self {
            case,
            fabric,
            peer,
            session,
            local,
        }
    }

    fn batch(&self, pages: Vec<Page>, grant: u8) -> Batch {
        let batch = Batch::new(
            &self.local,
            self.peer.descriptor.region,
            pages,
            token(grant),
        );
        batch.with_timeout(Duration::from_secs(20))
    }

    fn assert_pull_succeeds(&mut self) {
        let pages = scattered_pages(40);
        let expected = page_checksums(&pages);
        let outcome = self
            .session
            .submit(self.batch(pages, 1).with_checksums(expected))
            .wait();
        assert_eq!(outcome.map(|stats| stats.bytes), Ok(40 * PAGE_BYTES as u64));
    }
}

fn check_round_trip(case: TransportCase) {
    let mut fixture = Fixture::new(case);
    fixture.peer.grant(1, 0..REGION_BYTES, LONG_LEASE_MS);
    let remote_data = pattern(7, REGION_BYTES);
    let pages = scattered_pages(NUM_PAGES);
    let expected = page_checksums(&pages);
    let outcome = fixture
        .session
        .submit(fixture.batch(pages.clone(), 1).with_checksums(expected))
        .wait();
    assert_eq!(outcome.map(|stats| stats.bytes), Ok(REGION_BYTES as u64));
    let mut local_data = vec![0; REGION_BYTES];
    fixture.local.read(0, &mut local_data).expect("in bounds");
    assert!(pages.iter().all(|page| {
        let local_offset = page.local as usize;
        let remote_offset = page.remote as usize;
        local_data[local_offset..local_offset + PAGE_BYTES]
            == remote_data[remote_offset..remote_offset + PAGE_BYTES]
    }));
    assert!(fixture.session.bandwidth().is_some_and(|bytes| bytes > 1e6));

    // Odd offsets and lengths, and one page that exceeds the 1 MiB limit of a single I/O operation.
    let pages = vec![
        Page {
            local: 3,
            remote: 5,
            len: 1,
        },
        Page {
            local: 100,
            remote: 1_001,
            len: 777,
        },
        Page {
            local: 5_000,
            remote: 5_000,
            len: 3_000_001,
        },
        Page {
            local: 4_000_000,
            remote: 4_000_000,
            len: 250,
        },
    ];
    let expected = page_checksums(&pages);
    let outcome = fixture
        .session
        .submit(fixture.batch(pages.clone(), 1).with_checksums(expected))
        .wait();
    assert_eq!(outcome.map(|stats| stats.bytes), Ok(3_001_029));
    for (page, expected) in pages.iter().zip(page_checksums(&pages)) {
        assert_eq!(
            fixture.local.checksum(page.local, page.len.into()),
            Some(expected)
        );
    }
    fixture.peer.wait_until_released(&[1]);
    assert_eq!(
        fixture
            .fabric
            .kinds()
            .iter()
            .filter(|kind| **kind == case.kind)
            .count(),
        1
    );
}

fn check_rejections(case: TransportCase) {
    let mut fixture = Fixture::new(case);
    fixture.peer.grant(1, 0..REGION_BYTES, LONG_LEASE_MS);
    fixture
        .peer
        .grant(3, PAGE_BYTES..4 * PAGE_BYTES, LONG_LEASE_MS);
    fixture.peer.grant(4, 0..REGION_BYTES, 0);

    let page = |remote: u64, len: u32| Page {
        local: 0,
        remote,
        len,
    };
    let page_len = PAGE_BYTES as u32;
    let cases = [
        (
            3,
            vec![
                page(PAGE_BYTES as u64, page_len),
                Page {
                    local: PAGE_BYTES as u64,
                    ..page(PAGE_BYTES as u64 - 1, page_len)
                },
            ],
            PeerRejection::NotGranted { page: 1 },
        ),
        (
            3,
            vec![page(3 * PAGE_BYTES as u64, page_len + 1)],
            PeerRejection::NotGranted { page: 0 },
        ),
        (
            1,
            vec![page(REGION_BYTES as u64, 1)],
            PeerRejection::NotGranted { page: 0 },
        ),
        (
            1,
            vec![page(u64::MAX - 3, 8)],
            PeerRejection::NotGranted { page: 0 },
        ),
        (4, vec![page(0, 1)], PeerRejection::Expired),
        (9, vec![page(0, 1)], PeerRejection::UnknownGrant),
    ];
    for (grant, pages, reason) in cases {
        let outcome = fixture.session.submit(fixture.batch(pages, grant)).wait();
        assert_eq!(outcome, Err(TransferError::Rejected(reason)), "{reason}");
        fixture.assert_pull_succeeds();
    }

    let outside = vec![
        page(0, 1),
        Page {
            local: SPARSE_BYTES as u64,
            remote: 0,
            len: 1,
        },
    ];
    let outcome = fixture.session.submit(fixture.batch(outside, 1)).wait();
    assert_eq!(outcome, Err(TransferError::OutOfBounds { page: 1 }));

    fixture.peer.wait_until_released(&[3]);
    assert_eq!(fixture.peer.call("revoke 3"), "0");
    let outcome = fixture
        .session
        .submit(fixture.batch(vec![page(PAGE_BYTES as u64, 1)], 3))
        .wait();
    assert_eq!(
        outcome,
        Err(TransferError::Rejected(PeerRejection::UnknownGrant))
    );
}

fn check_checksum_mismatch(case: TransportCase) {
    let mut fixture = Fixture::new(case);
    fixture.peer.grant(1, 0..REGION_BYTES, LONG_LEASE_MS);
    // The last page spans several segments and messages.
    let mut pages = scattered_pages(100);
    pages.push(Page {
        local: 4 << 20,
        remote: 1,
        len: 2_500_000,
    });

    for page in [61, 100] {
        let mut corrupted = page_checksums(&pages);
        corrupted[page] ^= 1 << 40;
        let batch = fixture.batch(pages.clone(), 1).with_checksums(corrupted);
        assert_eq!(
            fixture.session.submit(batch).wait(),
            Err(TransferError::Checksum { page })
        );
        fixture.assert_pull_succeeds();
    }
    fixture.peer.wait_until_released(&[1]);
}

fn wait_until_started(transfer: &Transfer) {
    let deadline = Instant::now() + Duration::from_secs(20);
    while transfer.pages_done() == 0 && transfer.outcome().is_none() {
        assert!(Instant::now() < deadline, "transfer made no progress");
        std::thread::yield_now();
    }
}

fn check_peer_crash(case: TransportCase) {
    let mut fixture = Fixture::new(case);
    fixture.peer.grant(1, 0..REGION_BYTES, LONG_LEASE_MS);

    let transfer = fixture.session.submit(long_batch(
        &fixture.local,
        &fixture.peer.descriptor,
        token(1),
    ));
    wait_until_started(&transfer);

    fixture.peer.signal(Signal::KILL);
    assert_eq!(transfer.wait(), Err(TransferError::PeerDisconnected));

    let next_result = fixture
        .session
        .submit(fixture.batch(scattered_pages(1), 1))
        .wait();
    assert!(
        matches!(
            next_result,
            Err(TransferError::PeerDisconnected | TransferError::Unreachable(_))
        ),
        "{next_result:?}"
    );

    // A restarted peer has a new host ID, region and grants.
    fixture.peer = Peer::start(fixture.case);
    fixture.session = fixture
        .fabric
        .connect(&fixture.peer.descriptor, case.kind)
        .expect("connect to peer");
    fixture.peer.grant(1, 0..REGION_BYTES, LONG_LEASE_MS);
    fixture.assert_pull_succeeds();
}

fn check_consumer_crash(case: TransportCase) {
    let mut fixture = Fixture::new(case);
    fixture.peer.grant(1, 0..REGION_BYTES, LONG_LEASE_MS);
    for _ in 0..3 {
        peer_process::kill_consumer_mid_transfer(case, &fixture.peer.descriptor);
        fixture.assert_pull_succeeds();
    }
    fixture.peer.wait_until_released(&[1]);
}

fn check_frozen_peer(case: TransportCase) {
    let mut fixture = Fixture::new(case);
    fixture.peer.grant(1, 0..REGION_BYTES, LONG_LEASE_MS);
    fixture.assert_pull_succeeds();
    fixture.peer.freeze();
    let batch = fixture
        .batch(scattered_pages(NUM_PAGES), 1)
        .with_timeout(Duration::from_millis(200));
    assert_eq!(
        fixture.session.submit(batch).wait(),
        Err(TransferError::Timeout)
    );
    fixture.peer.signal(Signal::CONT);
    fixture.assert_pull_succeeds();
}

fn check_cancellation(case: TransportCase) {
    let mut fixture = Fixture::new(case);
    fixture.peer.grant(1, 0..REGION_BYTES, LONG_LEASE_MS);
    let guard = Arc::new(());
    let batch = long_batch(&fixture.local, &fixture.peer.descriptor, token(1));
    let transfer = fixture.session.submit(batch.with_guard(Arc::clone(&guard)));
    wait_until_started(&transfer);
    transfer.cancel();
    assert_eq!(transfer.wait(), Err(TransferError::Cancelled));
    assert_eq!(
        Arc::strong_count(&guard),
        1,
        "the guard must be released when the transfer ends"
    );
    fixture.assert_pull_succeeds();

    // Dropping a transfer cancels it and releases its guard.
    struct DropCounter(Arc<AtomicUsize>);

    impl Drop for DropCounter {
        fn drop(&mut self) {
            self.0.fetch_add(1, Ordering::SeqCst);
        }
    }

    let drops = Arc::new(AtomicUsize::new(0));
    let batch = long_batch(&fixture.local, &fixture.peer.descriptor, token(1));
    drop(
        fixture
            .session
            .submit(batch.with_guard(DropCounter(Arc::clone(&drops)))),
    );
    fixture.assert_pull_succeeds();
    assert_eq!(drops.load(Ordering::SeqCst), 1);
    fixture.peer.wait_until_released(&[1]);
}

fn check_lease_expiry(case: TransportCase) {
    let mut fixture = Fixture::new(case);
    fixture.peer.grant(1, 0..REGION_BYTES, LONG_LEASE_MS);
    fixture.peer.grant(5, 0..SPARSE_BYTES, 150);

    // The batch writes 4 GB of untouched memory, which takes much longer than the 150 ms lease.
    let transfer = fixture.session.submit(long_batch(
        &fixture.local,
        &fixture.peer.descriptor,
        token(5),
    ));
    assert_eq!(
        transfer.wait(),
        Err(TransferError::Rejected(PeerRejection::Expired))
    );

    fixture.assert_pull_succeeds();
}

fn check_overlapping_pages(case: TransportCase) {
    let mut fixture = Fixture::new(case);
    fixture.peer.grant(1, 0..REGION_BYTES, LONG_LEASE_MS);

    let pages = vec![
        Page {
            local: 99,
            remote: 99,
            len: 100,
        },
        Page {
            local: 0,
            remote: 0,
            len: 100,
        },
    ];
    let outcome = fixture.session.submit(fixture.batch(pages, 1)).wait();
    assert_eq!(outcome, Err(TransferError::Overlap));
    fixture.assert_pull_succeeds();
}

fn check_locked_pages(case: TransportCase) {
    let mut fixture = Fixture::new(case);
    fixture.peer.grant(1, 0..REGION_BYTES, LONG_LEASE_MS);
    let range = 0..PAGE_BYTES as u64;
    let guard = fixture.local.lock(vec![range.clone()], Vec::new()).unwrap();
    let batch = fixture
        .batch(scattered_pages(1), 1)
        .with_timeout(Duration::from_millis(200));
    assert_eq!(
        fixture.session.submit(batch).wait(),
        Err(TransferError::Timeout)
    );
    assert!(guard.bytes(&range).unwrap().iter().all(|byte| *byte == 0));
    drop(guard);
    fixture.assert_pull_succeeds();
}

macro_rules! suite {
    ($($name:ident = $kind:ident, $ucx_transports:expr, $one_sided:literal);*) => {$(
        mod $name {
            use super::*;
            const CASE: TransportCase = TransportCase { kind: TransportKind::$kind, ucx_transports: $ucx_transports, one_sided: $one_sided };

            #[test]
            fn pull_copies_scattered_and_unaligned_pages() {
                check_round_trip(CASE);
            }

            #[test]
            fn unauthorized_access_is_rejected() {
                check_rejections(CASE);
            }

            #[test]
            fn overlapping_destination_pages_are_rejected() {
                check_overlapping_pages(CASE);
            }

            #[test]
            fn pull_does_not_write_borrowed_pages() {
                check_locked_pages(CASE);
            }

            #[test]
            fn checksum_mismatch_is_detected() {
                check_checksum_mismatch(CASE);
            }

            #[test]
            fn peer_crash_fails_transfer_and_restart_recovers() {
                check_peer_crash(CASE);
            }

            #[test]
            fn producer_survives_consumer_crash() {
                check_consumer_crash(CASE);
            }

            #[test]
            fn frozen_peer_times_out() {
                check_frozen_peer(CASE);
            }

            #[test]
            fn session_is_usable_after_cancellation() {
                check_cancellation(CASE);
            }

            #[test]
            fn lease_expiry_fails_running_transfer() {
                check_lease_expiry(CASE);
            }
        }
    )*};
}

suite!(
    tcp = Tcp, None, false;
    tcp_plaintext = TcpPlaintext, None, false;
    shm = Shm, None, false;
    ucx = Ucx, None, false;
    ucx_one_sided = Ucx, None, true;
    // `one_sided` makes the peer count as another machine.
    ucx_over_tcp = Ucx, Some("tcp"), true
);

/// UCX aborts only if a reset hits a send, so one reset proves little.
#[test]
fn ucx_over_tcp_survives_repeated_connection_resets() {
    let mut fixture = Fixture::new(TransportCase {
        kind: TransportKind::Ucx,
        ucx_transports: Some("tcp"),
        one_sided: true,
    });
    fixture.peer.grant(1, 0..REGION_BYTES, LONG_LEASE_MS);

    for _ in 0..50 {
        let mut batch = long_batch(&fixture.local, &fixture.peer.descriptor, token(1));
        batch.pages.truncate(64);

        // The first page fails verification, so the client closes its socket with data unread.
        let transfer = fixture.session.submit(batch.with_checksums(vec![0; 64]));
        assert_eq!(transfer.wait(), Err(TransferError::Checksum { page: 0 }));
    }

    fixture.assert_pull_succeeds();
    fixture.peer.wait_until_released(&[1]);
}

#[test]
fn ucx_and_shm_release_deregistered_regions() {
    let case = TransportCase {
        kind: TransportKind::Ucx,
        ucx_transports: None,
        one_sided: false,
    };
    let fabric = fabric_for(1, case);
    for index in 0..=MAX_REGIONS as u32 {
        let id = fabric
            .register(&Region::shared("deregistered", 4096).unwrap())
            .unwrap();
        assert_eq!(id, RegionId(index), "IDs are not reused");
        fabric.deregister(id);
        assert_eq!(
            fabric.describe(id, 0),
            Err(PeerRejection::UnknownRegion.into())
        );
    }
    assert!(!server::is_mapped("deregistered"));
}

fn in_process_pair() -> (Fabric, Fabric, Region, RegionDescriptor) {
    let client = fabric(31);
    let server = fabric(32);

    let remote = Region::private(REGION_BYTES).expect("allocate region");
    remote
        .write(0, &pattern(7, REGION_BYTES))
        .expect("in bounds");
    let id = server.register(&remote).expect("register memory");

    let expires = Instant::now() + Duration::from_millis(LONG_LEASE_MS);
    let grant = Grant {
        token: token(1),
        region: id,
        ranges: std::iter::once(0..REGION_BYTES as u64).collect(),
        expires,
    };
    server.grants().issue(grant).expect("issue grant");

    let descriptor = server.describe(id, 9).expect("build region descriptor");
    (client, server, remote, descriptor)
}

#[test]
fn mem_pulls_and_detects_peer_shutdown() {
    let (client, server, _, descriptor) = in_process_pair();
    let session = client
        .connect_fastest(&descriptor)
        .expect("connect to peer");
    assert_eq!(session.kind(), TransportKind::Mem);

    let local = Region::shared("local", SPARSE_BYTES).expect("allocate region");
    let pages = scattered_pages(NUM_PAGES);
    let expected = page_checksums(&pages);
    let batch = Batch::new(&local, descriptor.region, pages.clone(), token(1));
    assert!(
        session
            .submit(batch.with_checksums(expected.clone()))
            .wait()
            .is_ok()
    );
    let checksum = |page: &Page| local.checksum(page.local, page.len.into()).unwrap();
    assert_eq!(pages.iter().map(checksum).collect::<Vec<_>>(), expected);

    let rejected = session
        .submit(Batch::new(
            &local,
            descriptor.region,
            pages.clone(),
            token(9),
        ))
        .wait();
    assert_eq!(rejected, Err(PeerRejection::UnknownGrant.into()));

    let transfer = session.submit(long_batch(&local, &descriptor, token(1)));
    wait_until_started(&transfer);
    drop(server);
    assert_eq!(transfer.wait(), Err(TransferError::PeerDisconnected));

    let next_result = session
        .submit(Batch::new(&local, descriptor.region, pages, token(1)))
        .wait();
    assert_eq!(next_result, Err(TransferError::PeerDisconnected));
}

#[test]
fn stalled_tcp_reader_does_not_block_writes_to_the_source() {
    let (_client, server, remote, descriptor) = in_process_pair();
    let batch = long_batch(&remote, &descriptor, token(1));

    let host = crate::server_state::Host::find(descriptor.host).unwrap();
    let wait = host.shutdown.wait_context(Some(batch.timeout));
    let address = descriptor.socket_addr(TransportKind::Tcp).unwrap();
    let tls = descriptor.tls_config().unwrap();
    let stream = crate::stream::MaybeTlsStream::connect(address, Some(&tls), &wait).unwrap();

    let request = crate::protocol::Request {
        op: crate::protocol::Op::Pull,
        region: batch.remote,
        token: batch.grant,
        timeout_ms: batch.timeout.as_millis() as u32,
        pages: batch.remote_pages(),
        worker_address: None,
    };
    stream.send(&request.encode(), &wait).unwrap();
    stream.receive(&mut [0; 1024], &wait).unwrap();

    for _ in 0..1_000 {
        remote
            .write(0, &[1; PAGE_BYTES])
            .expect("the source is not locked");
    }
    assert_eq!(server.grants().in_flight(token(1)), 1);
}

#[test]
fn shm_is_offered_only_for_shared_regions() {
    let (_client, server, _, descriptor) = in_process_pair();
    assert_eq!(descriptor.address(TransportKind::Shm), None);
    let shared = server
        .register(&Region::shared("s", 4096).expect("allocate region"))
        .expect("register memory");
    let shared = server.describe(shared, 0).expect("build region descriptor");
    assert!(shared.address(TransportKind::Shm).is_some());
    let text = serde_json::to_string(&shared).expect("json");
    assert_eq!(
        serde_json::from_str::<RegionDescriptor>(&text).expect("valid descriptor"),
        shared
    );
    assert!(
        !format!("{shared:?}").contains("255, 255"),
        "debug output must redact tokens"
    );
}

#[test]
fn selects_shm_locally_and_tcp_across_machines() {
    let fabric = fabric(41);
    let peer = Peer::start(TransportCase {
        kind: TransportKind::Shm,
        ucx_transports: None,
        one_sided: false,
    });

    let local_session = fabric
        .connect_fastest(&peer.descriptor)
        .expect("connect to peer");
    assert_eq!(local_session.kind(), TransportKind::Shm);
    assert_eq!(
        local_session.bandwidth(),
        None,
        "nothing to choose, so nothing to measure"
    );

    // As in another network namespace: the same machine, but its socket is out of reach.
    let mut isolated = peer.descriptor.clone();
    isolated.offers.retain(|offer| !offer.kind.is_unencrypted());
    isolated.offers[1].address.push_str("-elsewhere");
    let session = fabric.connect_fastest(&isolated).expect("connect to peer");
    assert_eq!(
        (session.kind(), session.bandwidth()),
        (TransportKind::Tcp, None)
    );

    let boot_id = Some("another boot".to_owned());
    let two_choices = RegionDescriptor {
        boot_id: boot_id.clone(),
        ..peer.descriptor.clone()
    };
    let session = fabric
        .connect_fastest(&two_choices)
        .expect("connect to peer");
    assert!(
        session.bandwidth().is_some(),
        "the probe must record a bandwidth"
    );

    let remote_peer = RegionDescriptor {
        boot_id,
        ..peer.descriptor.clone()
    };
    let remote_peer = RegionDescriptor {
        offers: remote_peer
            .offers
            .iter()
            .filter(|offer| !offer.kind.is_unencrypted())
            .cloned()
            .collect(),
        ..remote_peer
    };
    assert_eq!(
        fabric
            .connect_fastest(&remote_peer)
            .expect("connect to peer")
            .kind(),
        TransportKind::Tcp
    );

    let other = RegionDescriptor {
        version: PROTOCOL_VERSION + 1,
        ..peer.descriptor.clone()
    };
    let rejected = fabric
        .connect_fastest(&other)
        .expect_err("protocol versions differ");
    assert_eq!(
        rejected,
        TransferError::Rejected(PeerRejection::VersionMismatch)
    );
}

#[test]
fn reports_partial_progress_and_rejects_when_queue_is_full() {
    let (client, _server, _, descriptor) = in_process_pair();
    let session = client
        .connect(&descriptor, TransportKind::Mem)
        .expect("connect to peer");
    let local = Region::shared("local", SPARSE_BYTES).expect("allocate region");
    let transfer = session.submit(long_batch(&local, &descriptor, token(1)));
    wait_until_started(&transfer);
    assert!((1..4_000).contains(&transfer.pages_done()) && transfer.outcome().is_none());
    let small_batch = || Batch::new(&local, descriptor.region, scattered_pages(1), token(1));
    let waiting: Vec<Transfer> = (0..MAX_QUEUED_BATCHES)
        .map(|_| session.submit(small_batch()))
        .collect();
    assert_eq!(
        session.submit(small_batch()).wait(),
        Err(TransferError::Rejected(PeerRejection::Busy))
    );

    drop(session);
    assert_eq!(transfer.wait(), Err(TransferError::Cancelled));
    for queued in waiting {
        assert_eq!(queued.wait(), Err(TransferError::Cancelled));
    }
}
