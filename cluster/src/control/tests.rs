//! Tests `ractor_cluster` sessions between in-process nodes over loopback TCP.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use starling_ids::{Incarnation, NodeId};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::*;
use crate::error::{RpcError, RpcErrorKind};
use crate::record::{NodeRecord, NodeState, NodeView, Snapshot};
use crate::supervision::{ActorRegistry, RestartPolicy, SupervisorHandle};

const TIMEOUT: Duration = Duration::from_secs(10);

struct TestNode {
    name: NodeId,
    sessions: SessionsHandle,
    ops: OpRegistry,
    registry: ActorRegistry,
    root: SupervisorHandle,
    dials: Arc<Mutex<usize>>,
    _accepting: JoinSet<()>,
}

fn name(text: &str) -> NodeId {
    NodeId::new(text).unwrap()
}

/// Starts nodes that share a service discovery snapshot and listen on plain TCP.
async fn start_nodes(names: &[(&str, u64)]) -> (Vec<TestNode>, watch::Sender<Arc<Snapshot>>) {
    crate::test_clock::install();

    let (snapshot_tx, snapshots) = watch::channel(Arc::new(Snapshot::default()));
    let mut nodes = Vec::new();
    let mut records = BTreeMap::new();
    for (text, incarnation) in names {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        records.insert(name(text), record(text, *incarnation, address));
        nodes.push(start_node(text, *incarnation, listener, snapshots.clone()).await);
    }
    snapshot_tx.send_replace(Arc::new(Snapshot {
        nodes: records.into_values().collect(),
    }));
    (nodes, snapshot_tx)
}

fn record(text: &str, incarnation: u64, address: SocketAddr) -> NodeView {
    let record = NodeRecord {
        version: 1,
        ..NodeRecord::new(name(text), Incarnation(incarnation), address)
    };
    NodeView {
        record: Arc::new(record),
        state: NodeState::Alive,
    }
}

async fn start_node(
    text: &str,
    incarnation: u64,
    listener: TcpListener,
    snapshots: watch::Receiver<Arc<Snapshot>>,
) -> TestNode {
    let ops = OpRegistry::default();
    let registry = ActorRegistry::default();
    let root = SupervisorHandle::root(registry.clone(), RestartPolicy::default())
        .await
        .unwrap();
    let sessions =
        SessionsHandle::new(name(text), Incarnation(incarnation), ops.clone(), snapshots);

    let dials = Arc::new(Mutex::new(0));
    let dial_count = dials.clone();
    let dial: SessionDialer = Arc::new(move |_node, address| {
        *dial_count.lock().unwrap() += 1;
        Box::pin(async move { Ok(Box::new(TcpStream::connect(address).await?) as SessionStream) })
    });

    root.add(sessions_child(&sessions, "cookie".to_owned(), dial))
        .await
        .unwrap();
    root.add(control_child(&sessions)).await.unwrap();

    let mut accepting = JoinSet::new();
    let acceptor = sessions.clone();
    accepting.spawn(async move {
        while let Ok((stream, from)) = listener.accept().await {
            acceptor.accept(Box::new(stream), from);
        }
    });

    TestNode {
        name: name(text),
        sessions,
        ops,
        registry,
        root,
        dials,
        _accepting: accepting,
    }
}

fn serve_echo(ops: &OpRegistry) {
    ops.serve(
        "test/echo",
        Arc::new(|from, body| {
            let response = [from.as_str().as_bytes(), b": ", &body].concat();
            Box::pin(std::future::ready(Ok(Bytes::from(response))))
        }),
    );
}

async fn call(
    from: &TestNode,
    to: &TestNode,
    op: &str,
    body: &'static [u8],
    timeout: Duration,
) -> Result<Bytes, RpcError> {
    from.sessions
        .call(&to.name, op, Bytes::from_static(body), timeout)
        .await
}

/// Retries while the session or the actor is starting.
async fn call_with_retry(from: &TestNode, to: &TestNode, op: &str) -> Bytes {
    let attempts = async {
        loop {
            match call(from, to, op, b"hi", Duration::from_secs(2)).await {
                Ok(response) => return response,
                Err(error) => assert!(
                    error.kind.is_retryable_elsewhere()
                        || error.kind == RpcErrorKind::DeadlineExceeded,
                    "{error}"
                ),
            }
            tokio::task::yield_now().await;
        }
    };
    tokio::time::timeout(TIMEOUT, attempts)
        .await
        .expect("call should succeed before the timeout")
}

#[tokio::test]
async fn calls_in_both_directions_share_one_session() {
    let (nodes, _snapshot_tx) = start_nodes(&[("sa", 1), ("sb", 4)]).await;
    nodes.iter().for_each(|node| serve_echo(&node.ops));

    let responses = futures::future::join_all(
        (0..20).map(|_| call(&nodes[0], &nodes[1], "test/echo", b"hi", TIMEOUT)),
    )
    .await;
    assert!(
        responses
            .iter()
            .all(|response| *response == Ok(Bytes::from_static(b"sa: hi"))),
        "{responses:?}"
    );
    assert_eq!(
        *nodes[0].dials.lock().unwrap(),
        1,
        "concurrent calls must share one dial"
    );

    assert_eq!(
        call(&nodes[1], &nodes[0], "test/echo", b"yo", TIMEOUT).await,
        Ok(Bytes::from_static(b"sb: yo"))
    );
    assert_eq!(
        *nodes[1].dials.lock().unwrap(),
        0,
        "the reverse direction must reuse the session"
    );

    assert_eq!(
        call(&nodes[0], &nodes[0], "test/echo", b"me", TIMEOUT).await,
        Ok(Bytes::from_static(b"sa: me"))
    );
}

#[tokio::test]
async fn failures_map_to_error_kinds() {
    let (nodes, snapshot_tx) = start_nodes(&[("fa", 1), ("fb", 1)]).await;
    serve_echo(&nodes[1].ops);
    nodes[1].ops.serve(
        "test/never",
        Arc::new(|_, _| Box::pin(std::future::pending())),
    );
    nodes[1].ops.serve(
        "test/huge",
        Arc::new(|_, _| Box::pin(std::future::ready(Ok(vec![0; MAX_BODY_BYTES + 1].into())))),
    );

    let kind = |result: Result<Bytes, RpcError>| result.expect_err("call should fail").kind;
    assert_eq!(
        kind(call(&nodes[0], &nodes[1], "test/none", b"", TIMEOUT).await),
        RpcErrorKind::NotFound
    );
    assert_eq!(
        kind(call(&nodes[0], &nodes[1], "test/huge", b"", TIMEOUT).await),
        RpcErrorKind::Internal
    );

    let short_timeout = Duration::from_millis(50);
    assert_eq!(
        kind(call(&nodes[0], &nodes[1], "test/never", b"", short_timeout).await),
        RpcErrorKind::DeadlineExceeded
    );

    let oversized_body = Bytes::from(vec![0; MAX_BODY_BYTES + 1]);
    let result = nodes[0]
        .sessions
        .call(&nodes[1].name, "test/echo", oversized_body, TIMEOUT)
        .await;
    assert_eq!(kind(result), RpcErrorKind::Invalid);

    let max_size_body = Bytes::from(vec![7; MAX_BODY_BYTES - 4]);
    let result = nodes[0]
        .sessions
        .call(&nodes[1].name, "test/echo", max_size_body, TIMEOUT)
        .await;
    assert_eq!(
        result.map(|response| response.len()),
        Ok(MAX_BODY_BYTES),
        "a body at the limit must be accepted"
    );

    assert_eq!(
        kind(
            nodes[0]
                .sessions
                .call(&name("unknown"), "x", Bytes::new(), short_timeout)
                .await
        ),
        RpcErrorKind::NotFound
    );

    // Publish an incarnation that the peer is not running.
    let snapshot = snapshot_tx.borrow().clone();
    let stale = record("fb", 9, snapshot.node(&name("fb")).unwrap().record.address);
    snapshot_tx.send_replace(Arc::new(Snapshot {
        nodes: vec![snapshot.nodes[0].clone(), stale],
    }));
    let result = call(
        &nodes[0],
        &nodes[1],
        "test/echo",
        b"",
        Duration::from_millis(500),
    )
    .await;
    assert!(
        result.is_err(),
        "a request for another incarnation must fail: {result:?}"
    );
}

#[tokio::test]
async fn calls_recover_after_actor_restart() {
    let (nodes, _snapshot_tx) = start_nodes(&[("ra", 1), ("rb", 1)]).await;
    nodes.iter().for_each(|node| serve_echo(&node.ops));
    assert_eq!(
        call_with_retry(&nodes[0], &nodes[1], "test/echo").await,
        Bytes::from_static(b"ra: hi")
    );

    for path in ["control", "sessions"] {
        assert!(nodes[1].registry.inject_panic(path).await, "{path}");
        let restarted = |node: &TestNode| {
            node.registry
                .snapshot()
                .iter()
                .any(|row| row.path == path && row.restarts > 0)
        };

        let attempts = async {
            while !restarted(&nodes[1]) {
                // The injected panic fires on the next message.
                let _result = call(
                    &nodes[0],
                    &nodes[1],
                    "test/echo",
                    b"hi",
                    Duration::from_millis(200),
                )
                .await;
            }
        };
        tokio::time::timeout(TIMEOUT, attempts)
            .await
            .expect("actor should restart");

        assert_eq!(
            call_with_retry(&nodes[0], &nodes[1], "test/echo").await,
            Bytes::from_static(b"ra: hi"),
            "{path}"
        );
    }
}

#[tokio::test]
async fn calls_to_stopped_peer_fail_fast() {
    let (mut nodes, _snapshot_tx) = start_nodes(&[("ga", 1), ("gb", 1)]).await;
    nodes.iter().for_each(|node| serve_echo(&node.ops));
    assert_eq!(
        call_with_retry(&nodes[0], &nodes[1], "test/echo").await,
        Bytes::from_static(b"ga: hi")
    );

    nodes[1].ops.serve(
        "test/never",
        Arc::new(|_, _| Box::pin(std::future::pending())),
    );

    let stopped_node = nodes.pop().unwrap();
    let pending = nodes[0]
        .sessions
        .call(&stopped_node.name, "test/never", Bytes::new(), TIMEOUT);
    let root = stopped_node.root.clone();
    let started = tokio::time::Instant::now();
    let stop = async {
        tokio::task::yield_now().await;
        root.stop_all().await.unwrap();
    };
    let (result, ()) = tokio::join!(pending, stop);
    assert!(result.is_err(), "{result:?}");
    assert!(
        started.elapsed() < TIMEOUT,
        "call must fail before its deadline"
    );

    drop(stopped_node);
    let mut kinds = Vec::new();
    for _ in 0..3 {
        kinds.push(
            nodes[0]
                .sessions
                .call(&name("gb"), "test/echo", Bytes::new(), TIMEOUT)
                .await
                .expect_err("call to a stopped node should fail")
                .kind,
        );
    }
    assert!(
        kinds.iter().all(|kind| *kind == RpcErrorKind::Unavailable),
        "{kinds:?}"
    );
}
