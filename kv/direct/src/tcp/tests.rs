//! Access control, encryption and faults of data connections.

use std::io::{self, ErrorKind};
use std::sync::Arc;
use std::time::Duration;

use starling_cluster::security::{ClusterKey, KeyRing, LiveKeyRing};
use starling_kv_transport::TransportKind::{self, Tcp, TcpPlaintext};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::timeout;

use super::server::MAX_HANDSHAKES;
use super::{SliceClient, TcpOffer};
use crate::error::DirectError;
use crate::slice::{Location, ReadySlice, Token};
use crate::tests::{Pools, SENDER, TIMEOUT, TestServer, client_tls, test_clock};

const SMALL_BLOCK_BYTES: u64 = 64 << 10;
/// Exceeds the buffers of a connection.
const LARGE_BLOCK_BYTES: u64 = 32 << 20;
/// A position in the first block that a connection carries.
const FAULT_OFFSET: usize = 40_000;

fn start_server(kind: TransportKind, block_bytes: u64) -> TestServer {
    TestServer::start(Pools::new(2, block_bytes, false), kind)
}

/// Waits for `future`, which may end only with a timeout of the connection.
async fn fast_forward<T>(future: impl Future<Output = T>) -> T {
    test_clock::fast_forward(timeout(TIMEOUT, future))
        .await
        .unwrap()
}

fn slice_token(ready: &ReadySlice) -> [u8; 16] {
    match ready.location {
        Location::Server(token) => token.0,
        _ => panic!("the slice is not published"),
    }
}

async fn assert_fetch_succeeds(server: &TestServer, client: &SliceClient) {
    server.fetch(client, server.pools.slice(1)).await.unwrap();
    assert!(server.pools.has_arrived(1));
}

/// Requests a slice in plaintext, and reads none of its bytes. Spells out the wire format.
async fn request_slice(server: &TestServer, ready: &ReadySlice) -> TcpStream {
    let mut stream = TcpStream::connect(server.offer.address).await.unwrap();
    for (token, status) in [
        (server.offer.token.0, b'Y'),
        ([0; 16], b'N'),
        (slice_token(ready), b'Y'),
    ] {
        stream.write_all(&token).await.unwrap();
        let mut answer = [0; 64];
        stream.read_exact(&mut answer).await.unwrap();
        assert_eq!(answer, [status; 64]);
    }
    stream
}

/// What a [`Proxy`] does once, at [`FAULT_OFFSET`].
#[derive(Debug, Clone, Copy)]
enum Fault {
    FlipBit,
    Close,
    Stall,
}

/// Relays connections, and records the bytes of both directions.
struct Proxy {
    capture: watch::Receiver<Vec<u8>>,
    _task: JoinSet<()>,
}

impl Proxy {
    /// Redirects `offer` to the proxy.
    async fn start(offer: &mut TcpOffer, fault: Option<Fault>) -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let upstream = std::mem::replace(&mut offer.address, listener.local_addr().unwrap());
        let (recorder, capture) = watch::channel(Vec::new());

        let accept = async move {
            let mut relays = JoinSet::new();
            while let Ok((client, _)) = listener.accept().await {
                let (from_client, to_client) = client.into_split();
                let (from_server, to_server) =
                    TcpStream::connect(upstream).await.unwrap().into_split();
                relays.spawn(relay(from_client, to_server, recorder.clone(), None));
                relays.spawn(relay(from_server, to_client, recorder.clone(), fault));
            }
        };
        Self {
            capture,
            _task: JoinSet::from_iter([accept]),
        }
    }
}

async fn relay(
    mut from: OwnedReadHalf,
    mut to: OwnedWriteHalf,
    recorder: watch::Sender<Vec<u8>>,
    fault: Option<Fault>,
) -> io::Result<()> {
    let mut buffer = vec![0; 16 << 10];
    while let len @ 1.. = from.read(&mut buffer).await? {
        let bytes = &mut buffer[..len];
        let start = recorder.borrow().len();
        recorder.send_modify(|capture| capture.extend_from_slice(bytes));

        match fault.filter(|_| (start..start + len).contains(&FAULT_OFFSET)) {
            Some(Fault::FlipBit) => bytes[FAULT_OFFSET - start] ^= 1,
            Some(Fault::Close) => break,
            Some(Fault::Stall) => std::future::pending().await,
            None => {}
        }
        to.write_all(bytes).await?;
        // Lets the client keep up with the capture.
        tokio::task::yield_now().await;
    }
    Ok(())
}

#[tokio::test]
async fn blocks_and_tokens_are_on_the_wire_only_without_tls() {
    for kind in [Tcp, TcpPlaintext] {
        let mut server = start_server(kind, SMALL_BLOCK_BYTES);
        let proxy = Proxy::start(&mut server.offer, None).await;
        let client = server.connect().await;
        let mut ready = server.pools.slice(0);
        let _published = server.publish(&mut ready, Arc::new(()));
        server.pools.receive(&client, &ready).await.unwrap();

        let capture = proxy.capture.borrow();
        let block = server.pools.contents(0);
        for secret in [&block[..16], &server.offer.token.0, &slice_token(&ready)] {
            let is_visible = capture.windows(16).any(|window| window == secret);
            assert_eq!(is_visible, kind == TcpPlaintext);
        }
    }
}

#[tokio::test]
async fn tampering_or_a_lost_sender_fails_one_fetch() {
    for (kind, fault, error) in [
        (
            Tcp,
            Fault::FlipBit,
            DirectError::Tcp(ErrorKind::InvalidData),
        ),
        (TcpPlaintext, Fault::FlipBit, DirectError::Corrupt),
        (
            Tcp,
            Fault::Close,
            DirectError::Tcp(ErrorKind::UnexpectedEof),
        ),
        (Tcp, Fault::Stall, DirectError::Tcp(ErrorKind::TimedOut)),
    ] {
        let mut server = start_server(kind, SMALL_BLOCK_BYTES);
        let _proxy = Proxy::start(&mut server.offer, Some(fault)).await;
        let client = server.connect().await;

        let fetched = fast_forward(server.fetch(&client, server.pools.slice(0))).await;
        assert_eq!(fetched, Err(error), "{fault:?}");
        assert_fetch_succeeds(&server, &client).await;
    }
}

#[tokio::test]
async fn wrong_keys_wrong_tokens_and_downgrades_are_refused() {
    async fn assert_refused(kind: TransportKind, edit: fn(&mut TcpOffer)) {
        let server = start_server(kind, SMALL_BLOCK_BYTES);
        let mut offer = server.offer.clone();
        edit(&mut offer);

        let tls = client_tls(&server.keys, SENDER);
        SliceClient::connect(offer, tls).await.unwrap_err();
        assert_fetch_succeeds(&server, &server.connect().await).await;
    }

    let server = start_server(Tcp, SMALL_BLOCK_BYTES);
    let other_cluster = LiveKeyRing::from(&ClusterKey::generate());
    for tls in [
        client_tls(&other_cluster, SENDER),
        client_tls(&server.keys, "another-node"),
    ] {
        let connected = SliceClient::connect(server.offer.clone(), tls).await;
        connected.unwrap_err();
        assert_fetch_succeeds(&server, &server.connect().await).await;
    }

    assert_refused(Tcp, |offer| offer.token = Token([0; 16])).await;
    assert_refused(TcpPlaintext, |offer| offer.token = Token([0; 16])).await;

    assert_refused(Tcp, |offer| offer.is_encrypted = false).await;
    assert_refused(TcpPlaintext, |offer| offer.is_encrypted = true).await;
}

/// Returns `ring` with `new` in place of its only key.
fn rotate(ring: &KeyRing, new: &ClusterKey) -> KeyRing {
    let both = ring.add(new.clone()).unwrap().promote(new.id()).unwrap();
    both.remove(ring.primary().id()).unwrap()
}

#[tokio::test]
async fn key_rotation_fails_no_fetch_and_locks_out_the_old_key() {
    let server = start_server(Tcp, SMALL_BLOCK_BYTES);
    let old_ring = server.keys.ring();
    let member = server.connect().await;
    let stale_tls = client_tls(&LiveKeyRing::from(&*old_ring), SENDER);
    let stale = SliceClient::connect(server.offer.clone(), stale_tls).await;
    let stale = stale.unwrap();
    assert_fetch_succeeds(&server, &stale).await;

    let new_ring = rotate(&old_ring, &ClusterKey::generate());
    assert!(server.keys.adopt(new_ring).unwrap());

    // The stale client has a valid offer, an open connection and the slice's token.
    let fetched = server.fetch(&stale, server.pools.slice(0)).await;
    assert!(matches!(fetched, Err(DirectError::Tcp(_))), "{fetched:?}");
    assert!(server.pools.is_untouched(0));

    server.fetch(&member, server.pools.slice(0)).await.unwrap();
    assert!(server.pools.has_arrived(0));
}

#[tokio::test]
async fn client_leaves_a_server_whose_key_it_has_removed() {
    let server = start_server(Tcp, SMALL_BLOCK_BYTES);
    let keys = LiveKeyRing::from(&*server.keys.ring());
    let client = SliceClient::connect(server.offer.clone(), client_tls(&keys, SENDER)).await;
    let client = client.unwrap();

    let new_ring = rotate(&keys.ring(), &ClusterKey::generate());
    assert!(keys.adopt(new_ring).unwrap());
    let fetched = server.fetch(&client, server.pools.slice(0)).await;
    assert!(matches!(fetched, Err(DirectError::Tcp(_))), "{fetched:?}");
}

#[tokio::test]
async fn slice_is_served_once_and_only_until_it_is_withdrawn() {
    let server = start_server(Tcp, SMALL_BLOCK_BYTES);
    let pools = &server.pools;
    let client = server.connect().await;
    let mut ready = pools.slice(0);
    let pins = Arc::new(());

    drop(server.publish(&mut ready, pins.clone()));
    assert_eq!(Arc::strong_count(&pins), 1);
    assert_eq!(
        pools.receive(&client, &ready).await,
        Err(DirectError::Withdrawn)
    );
    assert!(pools.is_untouched(0));

    let _published = server.publish(&mut ready, pins);
    for expected in [Ok(()), Err(DirectError::Withdrawn)] {
        assert_eq!(pools.receive(&client, &ready).await, expected);
    }
}

#[tokio::test]
async fn withdrawal_ends_a_running_read() {
    let server = start_server(TcpPlaintext, LARGE_BLOCK_BYTES);
    let mut ready = server.pools.slice(0);
    let pins = Arc::new(());
    let published = server.publish(&mut ready, pins.clone());
    let mut stream = request_slice(&server, &ready).await;

    drop(published);
    assert_eq!(Arc::strong_count(&pins), 2, "the server is still reading");

    let mut bytes = Vec::new();
    let read = timeout(TIMEOUT, stream.read_to_end(&mut bytes)).await;
    assert!(read.unwrap().unwrap() < LARGE_BLOCK_BYTES as usize);
    assert!(server.pools.contents(0).starts_with(&bytes));
    assert_eq!(Arc::strong_count(&pins), 1);
}

#[tokio::test]
async fn frozen_reader_keeps_neither_pins_nor_locks() {
    let server = start_server(TcpPlaintext, LARGE_BLOCK_BYTES);
    let mut ready = server.pools.slice(0);
    let (pins, released) = oneshot::channel::<()>();
    let _published = server.publish(&mut ready, Arc::new(pins));
    let _frozen = request_slice(&server, &ready).await;

    fast_forward(released).await.unwrap_err();
    server.pools.write_source(0, &[0]);
}

#[tokio::test]
async fn canceled_fetch_writes_no_more_and_the_next_succeeds() {
    for kind in [Tcp, TcpPlaintext] {
        let mut server = start_server(kind, 8 << 20);
        let mut proxy = Proxy::start(&mut server.offer, None).await;
        let client = server.connect().await;
        let mut ready = server.pools.slice(0);
        let _published = server.publish(&mut ready, Arc::new(()));

        tokio::select! {
            _ = proxy.capture.wait_for(|capture| capture.len() > 2 << 20) => {}
            result = server.pools.receive(&client, &ready) => panic!("ended with {result:?}"),
        }
        let at_cancellation = server.pools.received(0);
        assert!(!server.pools.is_untouched(0) && !server.pools.has_arrived(0));

        assert_fetch_succeeds(&server, &client).await;
        assert!(server.pools.received(0) == at_cancellation);
    }
}

#[tokio::test]
async fn handshake_flood_evicts_strangers_and_admits_peers() {
    let server = start_server(Tcp, SMALL_BLOCK_BYTES);
    let mut strangers = Vec::new();
    for _ in 0..=MAX_HANDSHAKES {
        strangers.push(TcpStream::connect(server.offer.address).await.unwrap());
    }

    // Shorter than the timeout of a handshake.
    let evicted = timeout(Duration::from_secs(2), strangers[0].read_u8()).await;
    evicted.unwrap().unwrap_err();
    assert_fetch_succeeds(&server, &server.connect().await).await;

    let timed_out = fast_forward(strangers[MAX_HANDSHAKES].read_u8()).await;
    timed_out.unwrap_err();
}

#[tokio::test]
async fn stopped_server_closes_its_connections_and_port() {
    let mut server = start_server(Tcp, SMALL_BLOCK_BYTES);
    let client = server.connect().await;

    server.task.shutdown().await;
    let fetched = server.fetch(&client, server.pools.slice(0)).await;
    assert_eq!(fetched, Err(DirectError::Tcp(ErrorKind::ConnectionRefused)));
}
