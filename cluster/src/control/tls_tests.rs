//! Tests control sessions over TLS between full nodes, through a proxy that can be frozen.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::Path;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream, UdpSocket};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::Instant;

use super::test_actor::{TestInbox, echo, largest_lengths, measure, produce};
use crate::config::ClusterConfig;
use crate::error::{RpcError, RpcErrorKind};
use crate::membership::bind_pair;
use crate::mesh::Mesh;
use crate::security::{Alpn, ClusterKey, ClusterTls};
use crate::transport::link::timeouts::LinkTimeouts;

const TIMEOUT: Duration = Duration::from_secs(30);

/// Forwards TCP and UDP. TCP forwarding pauses while `frozen` is set.
struct Proxy {
    address: SocketAddr,
    _tasks: JoinSet<()>,
}

/// Without `frozen`, the proxy closes every TCP connection.
async fn start_proxy(upstream: SocketAddr, frozen: Option<watch::Receiver<bool>>) -> Proxy {
    // Another test may hold the UDP port of the same number.
    let (listener, datagrams) = loop {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        match UdpSocket::bind(listener.local_addr().unwrap()).await {
            Ok(datagrams) => break (listener, datagrams),
            Err(error) => assert_eq!(error.kind(), std::io::ErrorKind::AddrInUse),
        }
    };
    let address = listener.local_addr().unwrap();

    let mut tasks = JoinSet::new();
    tasks.spawn(async move {
        let mut buffer = [0; 2000];
        while let Ok((length, _)) = datagrams.recv_from(&mut buffer).await {
            datagrams
                .send_to(&buffer[..length], upstream)
                .await
                .unwrap();
        }
    });

    tasks.spawn(async move {
        let mut copy_tasks = JoinSet::new();
        while let Ok((outside, _)) = listener.accept().await {
            let Some(frozen) = &frozen else { continue };
            let Ok(inside) = TcpStream::connect(upstream).await else {
                continue;
            };
            let (from_outside, to_outside) = outside.into_split();
            let (from_inside, to_inside) = inside.into_split();
            copy_tasks.spawn(copy(from_outside, to_inside, frozen.clone()));
            copy_tasks.spawn(copy(from_inside, to_outside, frozen.clone()));
        }
    });

    Proxy {
        address,
        _tasks: tasks,
    }
}

async fn copy(
    mut from: tokio::net::tcp::OwnedReadHalf,
    mut to: tokio::net::tcp::OwnedWriteHalf,
    mut frozen: watch::Receiver<bool>,
) {
    let mut buffer = vec![0; 16 << 10];
    loop {
        let Ok(length @ 1..) = from.read(&mut buffer).await else {
            return;
        };
        if frozen.wait_for(|frozen| !frozen).await.is_err()
            || to.write_all(&buffer[..length]).await.is_err()
        {
            return;
        }
    }
}

async fn start(
    key: &ClusterKey,
    name: &str,
    dir: &Path,
    bind: SocketAddr,
    advertise: SocketAddr,
    seed: Option<SocketAddr>,
) -> Mesh {
    let advertise = Some(advertise);
    let mesh = Mesh::start(ClusterConfig {
        bind,
        advertise,
        seeds: seed.iter().map(SocketAddr::to_string).collect(),
        data_dir: dir.join(name),
        labels: BTreeMap::new(),
        timeouts: LinkTimeouts::default(),
        ..ClusterConfig::application(name, key.clone()).unwrap()
    });
    let mesh = mesh.await.unwrap();
    mesh.expose(TestInbox).await.unwrap();
    mesh
}

struct NodePair {
    a: Mesh,
    b: Mesh,
    /// Only `a` can dial. If both nodes did, one of the two sessions would close at an arbitrary
    /// time and fail its calls.
    proxies: [Proxy; 2],
    frozen: watch::Sender<bool>,
    key: ClusterKey,
    _dir: tempfile::TempDir,
}

impl NodePair {
    /// Inboxes are announced by node name across the process, so each test needs its own names.
    async fn start(name_a: &str, name_b: &str) -> Self {
        crate::test_clock::install();
        let key = ClusterKey::generate();
        let dir = tempfile::tempdir().unwrap();
        let frozen = watch::Sender::new(false);

        // Hold each node's port until it starts, so that no other socket is assigned the port.
        let reserved_a = bind_pair("127.0.0.1:0".parse().unwrap()).unwrap();
        let reserved_b = bind_pair("127.0.0.1:0".parse().unwrap()).unwrap();
        let address_a = reserved_a.0.local_addr().unwrap();
        let address_b = reserved_b.0.local_addr().unwrap();
        let proxies = [
            start_proxy(address_a, None).await,
            start_proxy(address_b, Some(frozen.subscribe())).await,
        ];

        drop(reserved_b);
        let b = start(
            &key,
            name_b,
            dir.path(),
            address_b,
            proxies[1].address,
            None,
        )
        .await;
        drop(reserved_a);
        let a = start(
            &key,
            name_a,
            dir.path(),
            address_a,
            proxies[0].address,
            Some(proxies[1].address),
        )
        .await;

        let mut watch = a.watch();
        let discovered = watch.wait_for(|snapshot| snapshot.node(b.node()).is_some());
        tokio::time::timeout(TIMEOUT, discovered)
            .await
            .expect("node a should discover node b")
            .unwrap();

        Self {
            a,
            b,
            proxies,
            frozen,
            key,
            _dir: dir,
        }
    }

    async fn echo(&self, text: &str, timeout: Duration) -> Result<String, RpcError> {
        self.a.call(self.b.node(), echo(text), timeout).await
    }

    async fn stop(self) {
        self.frozen.send_replace(false);
        for mesh in [self.a, self.b] {
            mesh.leave().await;
        }
    }
}

#[tokio::test]
async fn call_to_frozen_peer_times_out_and_session_recovers() {
    let pair = NodePair::start("ta", "tb").await;
    assert_eq!(pair.echo("one", TIMEOUT).await.unwrap(), "ta: one");

    pair.frozen.send_replace(true);
    let started = Instant::now();
    let call = pair.echo("two", Duration::from_millis(700));
    let error = tokio::time::timeout(TIMEOUT, call)
        .await
        .expect("call should time out")
        .expect_err("peer is frozen");
    let elapsed = started.elapsed();
    assert_eq!(error.kind, RpcErrorKind::DeadlineExceeded, "{error}");
    assert!(elapsed >= Duration::from_millis(700), "{elapsed:?}");

    pair.frozen.send_replace(false);
    assert_eq!(pair.echo("three", TIMEOUT).await.unwrap(), "ta: three");
    pair.stop().await;
}

#[tokio::test]
async fn oversized_body_is_rejected_and_session_survives() {
    let pair = NodePair::start("tc", "td").await;
    let (a, b) = (&pair.a, pair.b.node());
    let (message_length, reply_length) = largest_lengths();
    assert_eq!(pair.echo("one", TIMEOUT).await.unwrap(), "tc: one");

    let oversized = a.call(b, measure(message_length + 1), TIMEOUT).await;
    assert_eq!(oversized.unwrap_err().kind, RpcErrorKind::Invalid);
    let oversized = a.call(b, produce(reply_length + 1), TIMEOUT).await;
    assert_eq!(oversized.unwrap_err().kind, RpcErrorKind::Internal);
    let largest = a.call(b, measure(message_length), TIMEOUT).await;
    assert_eq!(largest, Ok(message_length));
    let largest = a.call(b, produce(reply_length), TIMEOUT).await;
    assert_eq!(largest.unwrap().len(), reply_length);
    assert_eq!(pair.echo("two", TIMEOUT).await.unwrap(), "tc: two");

    // An oversized frame from an authenticated peer closes only that peer's connection.
    let tls = ClusterTls::new(&pair.key, &"te".parse().unwrap()).unwrap();
    let address = pair.proxies[1].address;
    let dialed = tls.connect(address, Some(pair.b.node()), Alpn::Session, TIMEOUT);
    let mut rogue = dialed.await.unwrap();
    rogue.write_all(&u64::MAX.to_be_bytes()).await.unwrap();
    rogue.write_all(&[0; 1024]).await.unwrap();
    let mut rest = Vec::new();
    // Both EOF and a reset are acceptable.
    let _result = tokio::time::timeout(TIMEOUT, rogue.read_to_end(&mut rest))
        .await
        .expect("connection should close");

    assert_eq!(pair.echo("three", TIMEOUT).await.unwrap(), "tc: three");
    pair.stop().await;
}
