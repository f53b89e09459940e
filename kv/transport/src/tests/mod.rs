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

fn page_checksums(bytes: &[u8], pages: &[Page], offset: impl Fn(&Page) -> u64) -> Vec<u64> {
    let range = |page: &Page| offset(page) as usize..offset(page) as usize + page.len as usize;
    pages
        .iter()
        .map(|page| page_checksum(&bytes[range(page)]))
        .collect()
}

/// A batch that runs long enough to be interrupted: one source page copied to 4,000 destinations.
fn long_batch(
    local: &Region,
    descriptor: &RegionDescriptor,
    direction: Direction,
    grant: GrantToken,
) -> Batch {
    let len = 1 << 20;
    let page = |index: u64| {
        let destination = REGION_BYTES as u64 + index * u64::from(len);
        match direction {
            Direction::Pull => Page {
                local: destination,
                remote: 0,
                len,
            },
            Direction::Push => Page {
                local: 0,
                remote: destination,
                len,
            },
        }
    };
    Batch::new(
        direction,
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

    fn batch(&self, direction: Direction, pages: Vec<Page>, grant: u8) -> Batch {
        let batch = Batch::new(
            direction,
            &self.local,
            self.peer.descriptor.region,
            pages,
            token(grant),
        );
        batch.with_timeout(Duration::from_secs(20))
    }

    fn assert_pull_succeeds(&mut self) {
        let pages = scattered_pages(40);
        let remote_data = pattern(7, REGION_BYTES);
        let expected = Checksums::Pages(page_checksums(&remote_data, &pages, |page| page.remote));
        let outcome = self
            .session
            .submit(
                self.batch(Direction::Pull, pages, 1)
                    .with_checksums(expected),
            )
            .wait();
        assert_eq!(outcome.map(|stats| stats.bytes), Ok(40 * PAGE_BYTES as u64));
    }
}

fn check_round_trip(case: TransportCase) {
    let mut fixture = Fixture::new(case);
    fixture
        .peer
        .grant("pull", 1, 0..REGION_BYTES, LONG_LEASE_MS);
    fixture
        .peer
        .grant("push", 2, 0..SPARSE_BYTES, LONG_LEASE_MS);
    let remote_data = pattern(7, REGION_BYTES);
    let pages = scattered_pages(NUM_PAGES);
    let expected = Checksums::Groups {
        pages: 30,
        checksums: page_checksums(&remote_data, &pages, |page| page.remote)
            .chunks(30)
            .map(combine_checksums)
            .collect(),
    };
    let outcome = fixture
        .session
        .submit(
            fixture
                .batch(Direction::Pull, pages.clone(), 1)
                .with_checksums(expected),
        )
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
    let new_data = pattern(8, REGION_BYTES);
    fixture.local.write(0, &new_data).expect("in bounds");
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
    let expected = Checksums::Pages(page_checksums(&new_data, &pages, |page| page.local));
    let outcome = fixture
        .session
        .submit(
            fixture
                .batch(Direction::Push, pages.clone(), 2)
                .with_checksums(expected),
        )
        .wait();
    assert_eq!(outcome.map(|stats| stats.bytes), Ok(3_001_029));
    for page in pages {
        let checksum = fixture
            .peer
            .call(&format!("sum {} {}", page.remote, page.len));
        let local_offset = page.local as usize;
        assert_eq!(
            checksum,
            page_checksum(&new_data[local_offset..local_offset + page.len as usize]).to_string()
        );
    }
    fixture.peer.wait_until_released(&[1, 2]);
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
    fixture
        .peer
        .grant("pull", 1, 0..REGION_BYTES, LONG_LEASE_MS);
    fixture
        .peer
        .grant("pull", 3, PAGE_BYTES..4 * PAGE_BYTES, LONG_LEASE_MS);
    fixture.peer.grant("pull", 4, 0..REGION_BYTES, 0);
    let page = |remote: u64, len: u32| Page {
        local: 0,
        remote,
        len,
    };
    let page_len = PAGE_BYTES as u32;
    let cases = [
        (
            3,
            Direction::Pull,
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
            Direction::Pull,
            vec![page(3 * PAGE_BYTES as u64, page_len + 1)],
            PeerRejection::NotGranted { page: 0 },
        ),
        (
            1,
            Direction::Pull,
            vec![page(REGION_BYTES as u64, 1)],
            PeerRejection::NotGranted { page: 0 },
        ),
        (
            1,
            Direction::Pull,
            vec![page(u64::MAX - 3, 8)],
            PeerRejection::NotGranted { page: 0 },
        ),
        (4, Direction::Pull, vec![page(0, 1)], PeerRejection::Expired),
        (
            1,
            Direction::Push,
            vec![page(0, 1)],
            PeerRejection::WrongDirection,
        ),
        (
            9,
            Direction::Pull,
            vec![page(0, 1)],
            PeerRejection::UnknownGrant,
        ),
    ];
    for (grant, direction, pages, reason) in cases {
        let outcome = fixture
            .session
            .submit(fixture.batch(direction, pages, grant))
            .wait();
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
    let outcome = fixture
        .session
        .submit(fixture.batch(Direction::Pull, outside, 1))
        .wait();
    assert_eq!(outcome, Err(TransferError::OutOfBounds { page: 1 }));
    fixture.peer.wait_until_released(&[3]);
    assert_eq!(fixture.peer.call("revoke 3"), "0");
    let outcome = fixture
        .session
        .submit(fixture.batch(Direction::Pull, vec![page(PAGE_BYTES as u64, 1)], 3))
        .wait();
    assert_eq!(
        outcome,
        Err(TransferError::Rejected(PeerRejection::UnknownGrant))
    );
}

fn check_checksum_mismatch(case: TransportCase) {
    let mut fixture = Fixture::new(case);
    fixture
        .peer
        .grant("pull", 1, 0..REGION_BYTES, LONG_LEASE_MS);
    fixture
        .peer
        .grant("push", 2, 0..SPARSE_BYTES, LONG_LEASE_MS);
    let pages = scattered_pages(100);
    let remote_data = pattern(7, REGION_BYTES);
    let mut corrupted = page_checksums(&remote_data, &pages, |page| page.remote);
    corrupted[61] ^= 1 << 40;
    let groups = Checksums::Groups {
        pages: 30,
        checksums: corrupted.chunks(30).map(combine_checksums).collect(),
    };
    for (expected, page) in [(Checksums::Pages(corrupted), 61), (groups, 60)] {
        let transfer = fixture.session.submit(
            fixture
                .batch(Direction::Pull, pages.clone(), 1)
                .with_checksums(expected),
        );
        assert_eq!(transfer.wait(), Err(TransferError::Checksum { page }));
        fixture.assert_pull_succeeds();
    }
    let mut expected = page_checksums(&vec![0; REGION_BYTES], &pages, |page| page.local);
    fixture
        .local
        .write(0, &vec![0; REGION_BYTES])
        .expect("in bounds");
    expected[3] ^= 1;
    let batch = fixture
        .batch(Direction::Push, pages, 2)
        .with_checksums(Checksums::Pages(expected));
    assert_eq!(
        fixture.session.submit(batch).wait(),
        Err(TransferError::Checksum { page: 3 })
    );
    fixture.peer.wait_until_released(&[1, 2]);
}

fn wait_until_started(transfer: &Transfer) {
    let deadline = Instant::now() + Duration::from_secs(20);
    while transfer.pages_done() == 0 && transfer.outcome().is_none() {
        assert!(Instant::now() < deadline, "transfer made no progress");
        std::thread::yield_now();
    }
}

fn check_peer_crash(case: TransportCase, direction: Direction) {
    let mut fixture = Fixture::new(case);
    let (command, grant) = if direction == Direction::Pull {
        ("pull", 1)
    } else {
        ("push", 2)
    };
    fixture
        .peer
        .grant(command, grant, 0..SPARSE_BYTES, LONG_LEASE_MS);
    let transfer = fixture.session.submit(long_batch(
        &fixture.local,
        &fixture.peer.descriptor,
        direction,
        token(grant),
    ));
    if direction == Direction::Pull {
        wait_until_started(&transfer);
    } else {
        while fixture.peer.call(&format!("uses {grant}")) == "0" {}
    }
    fixture.peer.signal(Signal::KILL);
    assert_eq!(transfer.wait(), Err(TransferError::PeerDisconnected));
    let next_result = fixture
        .session
        .submit(fixture.batch(Direction::Pull, scattered_pages(1), 1))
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
    fixture
        .peer
        .grant("pull", 1, 0..REGION_BYTES, LONG_LEASE_MS);
    fixture.assert_pull_succeeds();
}

fn check_consumer_crash(case: TransportCase) {
    let mut fixture = Fixture::new(case);
    fixture
        .peer
        .grant("pull", 1, 0..REGION_BYTES, LONG_LEASE_MS);
    for _ in 0..3 {
        peer_process::kill_consumer_mid_transfer(case, &fixture.peer.descriptor);
        fixture.assert_pull_succeeds();
    }
    fixture.peer.wait_until_released(&[1]);
}

fn check_frozen_peer(case: TransportCase) {
    let mut fixture = Fixture::new(case);
    fixture
        .peer
        .grant("pull", 1, 0..REGION_BYTES, LONG_LEASE_MS);
    fixture.assert_pull_succeeds();
    fixture.peer.freeze();
    let batch = fixture
        .batch(Direction::Pull, scattered_pages(NUM_PAGES), 1)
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
    fixture
        .peer
        .grant("pull", 1, 0..REGION_BYTES, LONG_LEASE_MS);
    fixture
        .peer
        .grant("push", 2, 0..SPARSE_BYTES, LONG_LEASE_MS);
    for (direction, grant) in [(Direction::Pull, 1), (Direction::Push, 2)] {
        fixture
            .local
            .write(0, &pattern(7, REGION_BYTES))
            .expect("in bounds");
        let guard = Arc::new(());
        let batch = long_batch(
            &fixture.local,
            &fixture.peer.descriptor,
            direction,
            token(grant),
        )
        .with_guard(Arc::clone(&guard));
        let transfer = fixture.session.submit(batch);
        if direction == Direction::Pull {
            wait_until_started(&transfer);
        }
        transfer.cancel();
        assert_eq!(transfer.wait(), Err(TransferError::Cancelled));
        assert_eq!(
            Arc::strong_count(&guard),
            1,
            "the guard must be released when the transfer ends"
        );
        fixture
            .peer
            .grant("pull", 100 + grant, 0..PAGE_BYTES, LONG_LEASE_MS);
        fixture.assert_pull_succeeds();
    }
    // Dropping a transfer cancels it and releases its guard.
    struct DropCounter(Arc<AtomicUsize>);
    impl Drop for DropCounter {
        fn drop(&mut self) {
            self.0.fetch_add(1, Ordering::SeqCst);
        }
    }
    let drops = Arc::new(AtomicUsize::new(0));
    let batch = long_batch(
        &fixture.local,
        &fixture.peer.descriptor,
        Direction::Pull,
        token(1),
    );
    drop(
        fixture
            .session
            .submit(batch.with_guard(DropCounter(Arc::clone(&drops)))),
    );
    fixture.assert_pull_succeeds();
    assert_eq!(drops.load(Ordering::SeqCst), 1);
    fixture.peer.wait_until_released(&[1, 2]);
}

fn check_lease_expiry(case: TransportCase, direction: Direction) {
    let mut fixture = Fixture::new(case);
    let command = if direction == Direction::Pull {
        "pull"
    } else {
        "push"
    };
    fixture
        .peer
        .grant("pull", 1, 0..REGION_BYTES, LONG_LEASE_MS);
    fixture.peer.grant(command, 5, 0..SPARSE_BYTES, 150);
    fixture
        .local
        .write(0, &pattern(7, REGION_BYTES))
        .expect("in bounds");
    // The batch writes 4 GB of untouched memory, which takes much longer than the 150 ms lease.
    let transfer = fixture.session.submit(long_batch(
        &fixture.local,
        &fixture.peer.descriptor,
        direction,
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
    fixture
        .peer
        .grant("pull", 1, 0..REGION_BYTES, LONG_LEASE_MS);
    fixture
        .peer
        .grant("push", 2, 0..REGION_BYTES, LONG_LEASE_MS);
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
    for (direction, grant) in [(Direction::Pull, 1), (Direction::Push, 2)] {
        let outcome = fixture
            .session
            .submit(fixture.batch(direction, pages.clone(), grant))
            .wait();
        assert_eq!(outcome, Err(TransferError::overlap()));
        fixture.assert_pull_succeeds();
    }
}

fn check_locked_pages(case: TransportCase) {
    let mut fixture = Fixture::new(case);
    fixture
        .peer
        .grant("pull", 1, 0..REGION_BYTES, LONG_LEASE_MS);
    let range = 0..PAGE_BYTES as u64;
    let guard = fixture.local.lock(vec![range.clone()], Vec::new()).unwrap();
    let batch = fixture
        .batch(Direction::Pull, scattered_pages(1), 1)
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
            fn pull_and_push_round_trip() {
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
                check_peer_crash(CASE, Direction::Pull);
                check_peer_crash(CASE, Direction::Push);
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
                check_lease_expiry(CASE, Direction::Pull);
                check_lease_expiry(CASE, Direction::Push);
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
    fixture
        .peer
        .grant("pull", 1, 0..REGION_BYTES, LONG_LEASE_MS);
    for _ in 0..50 {
        let mut batch = long_batch(
            &fixture.local,
            &fixture.peer.descriptor,
            Direction::Pull,
            token(1),
        );
        batch.pages.truncate(64);
        // The first page fails verification, so the client closes its socket with data unread.
        let transfer = fixture
            .session
            .submit(batch.with_checksums(Checksums::Pages(vec![0; 64])));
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
    for (direction, number) in [(Direction::Pull, 1), (Direction::Push, 2)] {
        let ranges = std::iter::once(0..REGION_BYTES as u64).collect();
        server
            .grants()
            .issue(Grant {
                token: token(number),
                direction,
                region: id,
                ranges,
                expires,
            })
            .expect("issue grant");
    }
    let descriptor = server.describe(id, 9).expect("build region descriptor");
    (client, server, remote, descriptor)
}

#[test]
fn mem_round_trips_and_detects_peer_shutdown() {
    let (client, server, remote, descriptor) = in_process_pair();
    let session = client
        .connect_fastest(&descriptor)
        .expect("connect to peer");
    assert_eq!(session.kind(), TransportKind::Mem);
    let local = Region::shared("local", SPARSE_BYTES).expect("allocate region");
    let pages = scattered_pages(NUM_PAGES);
    let expected = Checksums::Pages(page_checksums(&pattern(7, REGION_BYTES), &pages, |page| {
        page.remote
    }));
    let batch = Batch::new(
        Direction::Pull,
        &local,
        descriptor.region,
        pages.clone(),
        token(1),
    );
    assert!(
        session
            .submit(batch.with_checksums(expected.clone()))
            .wait()
            .is_ok()
    );
    let push_pages: Vec<Page> = pages
        .iter()
        .map(|page| Page {
            remote: page.local,
            ..*page
        })
        .collect();
    let batch = Batch::new(
        Direction::Push,
        &local,
        descriptor.region,
        push_pages,
        token(2),
    );
    assert!(
        session
            .submit(batch.with_checksums(expected))
            .wait()
            .is_ok()
    );
    let mut a = vec![0; REGION_BYTES];
    let mut b = vec![0; REGION_BYTES];
    assert!(local.read(0, &mut a).is_some() && remote.read(0, &mut b).is_some());
    assert!(a == b);
    let rejected = session
        .submit(Batch::new(
            Direction::Push,
            &local,
            descriptor.region,
            pages.clone(),
            token(1),
        ))
        .wait();
    assert_eq!(
        rejected,
        Err(TransferError::Rejected(PeerRejection::WrongDirection))
    );
    let transfer = session.submit(long_batch(&local, &descriptor, Direction::Pull, token(1)));
    wait_until_started(&transfer);
    drop(server);
    assert_eq!(transfer.wait(), Err(TransferError::PeerDisconnected));
    let next_result = session
        .submit(Batch::new(
            Direction::Pull,
            &local,
            descriptor.region,
            pages,
            token(1),
        ))
        .wait();
    assert_eq!(next_result, Err(TransferError::PeerDisconnected));
}

#[test]
fn stalled_tcp_reader_does_not_block_writes_to_the_source() {
    let (_client, server, remote, descriptor) = in_process_pair();
    let batch = long_batch(&remote, &descriptor, Direction::Pull, token(1));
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
        checksums: batch.checksums.clone(),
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
    assert!(
        local_session.bandwidth().is_some(),
        "the probe must record a bandwidth"
    );
    let boot_id = "another boot".to_owned();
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
    use std::future::Future;
    use std::task;
    let (client, _server, _, descriptor) = in_process_pair();
    let session = client
        .connect(&descriptor, TransportKind::Mem)
        .expect("connect to peer");
    let local = Region::shared("local", SPARSE_BYTES).expect("allocate region");
    let transfer = session.submit(long_batch(&local, &descriptor, Direction::Pull, token(1)));
    struct Unpark(std::thread::Thread);
    impl task::Wake for Unpark {
        fn wake(self: Arc<Self>) {
            self.0.unpark();
        }
    }
    let waker = Arc::new(Unpark(std::thread::current())).into();
    let mut context = task::Context::from_waker(&waker);
    let mut reached = Box::pin(transfer.wait_for_pages(20));
    let pages = loop {
        match reached.as_mut().poll(&mut context) {
            task::Poll::Ready(pages) => break pages,
            task::Poll::Pending => std::thread::park_timeout(Duration::from_secs(20)),
        }
    };
    drop(reached);
    assert!((20..4_000).contains(&pages) && transfer.outcome().is_none());
    let small_batch = || {
        Batch::new(
            Direction::Pull,
            &local,
            descriptor.region,
            scattered_pages(1),
            token(1),
        )
    };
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
