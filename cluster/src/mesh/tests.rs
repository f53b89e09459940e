//! End-to-end tests with several nodes in one process.

use std::net::SocketAddr;
use std::path::Path;

use futures::future::BoxFuture;
use starling_ids::RequestId;

use super::*;
use crate::control::test_actor::{TestInbox, TestMessage};
use crate::discovery::{Instance, InstanceKind, Lifecycle};
use crate::security::ClusterKey;
use crate::transport::link::ControlClient;
use crate::transport::link::timeouts::LinkTimeouts;
use crate::transport::stream::{IncomingStream, StreamHandler};

struct Echo;

impl StreamHandler for Echo {
    fn open(&self, incoming: IncomingStream) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let Some((tx, mut rx)) = incoming.acceptor.accept(incoming.body) else {
                return;
            };
            while let Some(Ok(frame)) = rx.recv().await {
                if tx.send(frame).await.is_err() {
                    return;
                }
            }
            tx.end();
        })
    }
}

fn id(text: &str) -> NodeId {
    NodeId::new(text).unwrap()
}

fn endpoint() -> EndpointName {
    EndpointName::new("t/echo/run").unwrap()
}

async fn start(key: &ClusterKey, name: &str, data_dir: &Path, seeds: &[SocketAddr]) -> Mesh {
    let mesh = Mesh::start(ClusterConfig {
        name: id(name),
        bind: "127.0.0.1:0".parse().unwrap(),
        advertise: None,
        seeds: seeds.iter().map(SocketAddr::to_string).collect(),
        data_dir: data_dir.join(name),
        keys: key.into(),
        roles: vec!["worker".into()],
        http: None,
        labels: Default::default(),
        software: "test 1".into(),
        timeouts: LinkTimeouts::default(),
    });
    let mesh = mesh.await.unwrap();

    mesh.endpoints().serve(endpoint(), Arc::new(Echo));
    mesh.expose(TestInbox).await.unwrap();

    mesh
}

async fn wait_for_snapshot(mesh: &Mesh, description: &str, condition: impl Fn(&Snapshot) -> bool) {
    let mut watch = mesh.watch();
    let wait = tokio::time::timeout(
        Duration::from_secs(30),
        watch.wait_for(|snapshot| condition(snapshot)),
    );
    assert!(
        wait.await.is_ok(),
        "{mesh:?} timed out waiting for {description}; snapshot: {:?}",
        mesh.snapshot()
    );
}

async fn echo(from: &Mesh, to: &Mesh) -> Result<(), StreamError> {
    let context = Context::new(RequestId(1), Duration::from_secs(30));
    let body = Bytes::from_static(b"first");
    let mut opened = from
        .open(to.node(), to.incarnation(), &endpoint(), context, body)
        .await?;
    assert_eq!(opened.reply, "first");
    for n in 0..50u8 {
        opened.tx.send(Bytes::from(vec![n])).await?;
        assert_eq!(opened.rx.recv().await, Some(Ok(Bytes::from(vec![n]))));
    }
    opened.tx.end();
    assert_eq!(opened.rx.recv().await, None);
    Ok(())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_join_communicate_and_leave() {
    // Node names must be unique across tests because `ractor_cluster` sessions see every node in
    // the process.
    let key = ClusterKey::generate();
    let dir = tempfile::tempdir().unwrap();
    let a = start(&key, "mesh-a", dir.path(), &[]).await;
    let b = start(&key, "mesh-b", dir.path(), &[a.address()]).await;
    wait_for_snapshot(&a, "b", |snapshot| snapshot.node(&id("mesh-b")).is_some()).await;
    wait_for_snapshot(&b, "a", |snapshot| snapshot.node(&id("mesh-a")).is_some()).await;
    for (from, to) in [(&a, &b), (&b, &a), (&a, &a)] {
        echo(from, to).await.unwrap();
        let response = from
            .call(
                to.node(),
                |reply| TestMessage::Echo("hi".to_owned(), reply),
                Duration::from_secs(20),
            )
            .await;
        assert_eq!(response.unwrap(), format!("{}: hi", from.node()));
    }
    b.publish(|record| {
        record.instances.push(Instance::new(
            endpoint(),
            InstanceKind::Service,
            Lifecycle::Serving,
        ));
    })
    .unwrap();
    wait_for_snapshot(&a, "the instance of b", |snapshot| {
        snapshot.instances(InstanceKind::Service).count() == 1
    })
    .await;

    // A non-member client reaches the same actors.
    let client = ControlClient::connect(a.address(), &key).await.unwrap();
    let response = client
        .call(
            |reply| TestMessage::Echo("yo".to_owned(), reply),
            Duration::from_secs(20),
        )
        .await;
    assert_eq!(response.unwrap(), "client: yo");

    let context = || Context::new(RequestId(1), Duration::from_secs(9));
    let stale = a
        .open(
            b.node(),
            Incarnation(0),
            &endpoint(),
            context(),
            Bytes::new(),
        )
        .await;
    assert!(matches!(stale, Err(StreamError::Stale { .. })));
    let unknown = a
        .open(
            &id("z"),
            Incarnation(1),
            &endpoint(),
            context(),
            Bytes::new(),
        )
        .await;
    assert!(matches!(unknown, Err(StreamError::UnknownNode(_))));

    b.leave().await;
    wait_for_snapshot(&a, "b to leave", |snapshot| {
        snapshot.node(&id("mesh-b")).is_none()
    })
    .await;
    assert!(b.actor_registry().snapshot().is_empty());
    let restarted = start(&key, "mesh-b", dir.path(), &[a.address()]).await;
    assert!(restarted.incarnation() > b.incarnation());
    wait_for_snapshot(&a, "b to rejoin", |snapshot| {
        snapshot
            .node(&id("mesh-b"))
            .is_some_and(|view| view.record.incarnation == restarted.incarnation())
    })
    .await;
    echo(&a, &restarted).await.unwrap();
    for mesh in [restarted, a] {
        mesh.leave().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn node_recovers_from_actor_panics() {
    // Node names must be unique across tests because `ractor_cluster` sessions see every node in
    // the process.
    let key = ClusterKey::generate();
    let dir = tempfile::tempdir().unwrap();
    let a = start(&key, "actors-a", dir.path(), &[]).await;
    let b = start(&key, "actors-b", dir.path(), &[a.address()]).await;
    wait_for_snapshot(&a, "b", |snapshot| snapshot.node(&id("actors-b")).is_some()).await;
    echo(&a, &b).await.unwrap();

    // The number of failures must stay below the supervisors' restart limits.
    for path in ["handlers", "links/actors-b", "connection-pool", "listener"] {
        assert!(a.actor_registry().inject_panic(path).await, "{path}");
    }

    let has_restarted = |path: &'static str| {
        let rows = a.actor_registry().snapshot();
        rows.into_iter()
            .any(|row| row.path == path && row.state.label() == "running" && row.restarts == 1)
    };
    for path in ["handlers", "connection-pool", "listener"] {
        let started = std::time::Instant::now();
        while !has_restarted(path) {
            assert!(
                started.elapsed() < Duration::from_secs(20),
                "{path} is not up: {:?}",
                a.actor_registry().snapshot()
            );
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    // The peer may still be closing the links that the panics broke.
    for (from, to) in [(&a, &b), (&b, &a), (&a, &a)] {
        let started = std::time::Instant::now();
        while let Err(error) = echo(from, to).await {
            assert!(started.elapsed() < Duration::from_secs(20), "{error}");
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    }

    for mesh in [a, b] {
        mesh.leave().await;
    }
}

/// Rejects any other initial body than its own, and otherwise behaves like [`Echo`].
struct ExpectBody(Bytes);

impl StreamHandler for ExpectBody {
    fn open(&self, mut incoming: IncomingStream) -> BoxFuture<'static, ()> {
        if incoming.body != self.0 {
            incoming.acceptor.reject(RpcError::invalid("another body"));
            return Box::pin(async {});
        }
        incoming.body = Bytes::from_static(b"accepted");
        Echo.open(incoming)
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn body_larger_than_a_frame_is_accepted_or_rejected_like_any_other() {
    let key = ClusterKey::generate();
    let dir = tempfile::tempdir().unwrap();
    let a = start(&key, "upload-a", dir.path(), &[]).await;
    let b = start(&key, "upload-b", dir.path(), &[a.address()]).await;
    wait_for_snapshot(&a, "b", |snapshot| snapshot.node(b.node()).is_some()).await;
    wait_for_snapshot(&b, "a", |snapshot| snapshot.node(a.node()).is_some()).await;

    let body = Bytes::from(b"abc".repeat(crate::limits::MAX_FRAME_PAYLOAD / 2));
    let name = EndpointName::new("t/large/run").unwrap();
    b.endpoints()
        .serve(name.clone(), Arc::new(ExpectBody(body.clone())));

    for from in [&a, &b] {
        let context = Context::new(RequestId(1), Duration::from_secs(60));
        let open = |body| from.open(b.node(), b.incarnation(), &name, context.clone(), body);

        let mut opened = open(body.clone()).await.unwrap();
        assert_eq!(opened.reply, "accepted");
        opened.tx.send(Bytes::from("next")).await.unwrap();
        assert_eq!(opened.rx.recv().await, Some(Ok(Bytes::from("next"))));

        let rejection = StreamError::Rejected(RpcError::invalid("another body"));
        assert_eq!(open(body.slice(1..)).await.unwrap_err(), rejection);

        let excessive = open(vec![0; crate::limits::MAX_OPEN_BODY + 1].into()).await;
        assert!(matches!(excessive, Err(StreamError::TooLarge { .. })));
    }
}
