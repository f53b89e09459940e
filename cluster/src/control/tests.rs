//! Tests `ractor_cluster` sessions between in-process nodes over loopback TCP.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures::future::{join, join_all, select_all};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};
use starling_ids::{Incarnation, NodeId};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::task::JoinSet;

use super::envelope::Incarnations;
use super::send::Outgoing;
use super::test_actor::{
    ForMissingActor, TestInbox, TestMessage, echo, largest_lengths, measure, produce,
};
use super::*;
use crate::error::{RetryAdvice, RpcError, RpcErrorKind};
use crate::record::{NodeRecord, NodeState, NodeView, Snapshot};
use crate::supervision::{ActorRegistry, RestartPolicy, SupervisorHandle};

const TIMEOUT: Duration = Duration::from_secs(10);

struct TestNode {
    name: NodeId,
    control: ControlPlane,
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
    let registry = ActorRegistry::default();
    let root = SupervisorHandle::root(registry.clone(), RestartPolicy::default())
        .await
        .unwrap();
    let control = ControlPlane::start(&root, name(text), Incarnation(incarnation), snapshots);
    let control = control.await.unwrap();
    control.expose(TestInbox).await.unwrap();

    let dials = Arc::new(Mutex::new(0));
    let dial_count = dials.clone();
    let dial: SessionDialer = Arc::new(move |_node, address| {
        *dial_count.lock().unwrap() += 1;
        Box::pin(async move { Ok(Box::new(TcpStream::connect(address).await?) as SessionStream) })
    });

    root.add(sessions_child(&control, "cookie".to_owned(), dial))
        .await
        .unwrap();

    let mut accepting = JoinSet::new();
    let acceptor = control.clone();
    accepting.spawn(async move {
        while let Ok((stream, from)) = listener.accept().await {
            acceptor.accept(Box::new(stream), from);
        }
    });

    TestNode {
        name: name(text),
        control,
        registry,
        root,
        dials,
        _accepting: accepting,
    }
}

async fn call<M: RemoteMessage, T: DeserializeOwned>(
    from: &TestNode,
    to: &TestNode,
    message: impl FnOnce(Reply<T>) -> M,
) -> Result<T, RpcError> {
    from.control.call(&to.name, message, TIMEOUT).await
}

fn kind<T: std::fmt::Debug>(result: Result<T, RpcError>) -> RpcErrorKind {
    result.expect_err("call should fail").kind
}

/// Retries while the session or the actor is starting.
async fn echo_with_retry(from: &TestNode, to: &TestNode) -> String {
    let attempts = async {
        loop {
            let attempt = from
                .control
                .call(&to.name, echo("hi"), Duration::from_secs(2));
            match attempt.await {
                Ok(reply) => return reply,
                Err(error) => assert!(
                    error.retry_advice() != RetryAdvice::DoNotRetry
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
    let (a, b) = (&nodes[0], &nodes[1]);

    let replies = join_all((0..20).map(|_| call(a, b, echo("hi")))).await;
    assert_eq!(replies, vec![Ok("sa: hi".to_owned()); 20]);
    assert_eq!(
        *a.dials.lock().unwrap(),
        1,
        "concurrent calls must share one dial"
    );

    assert_eq!(call(b, a, echo("yo")).await.unwrap(), "sb: yo");
    assert_eq!(
        *b.dials.lock().unwrap(),
        0,
        "the reverse direction must reuse the session"
    );

    assert_eq!(call(a, a, echo("me")).await.unwrap(), "sa: me");
}

#[tokio::test]
async fn failures_map_to_error_kinds() {
    let (nodes, snapshot_tx) = start_nodes(&[("fa", 1), ("fb", 1)]).await;
    let (a, b) = (&nodes[0], &nodes[1]);

    let (message_length, reply_length) = largest_lengths();
    let oversized = call(a, b, produce(reply_length + 1)).await;
    assert_eq!(kind(oversized), RpcErrorKind::Internal);
    let oversized = call(a, b, measure(message_length + 1)).await;
    assert_eq!(kind(oversized), RpcErrorKind::Invalid);
    let largest = call(a, b, measure(message_length)).await;
    assert_eq!(largest, Ok(message_length));
    let largest = call(a, b, produce(reply_length)).await;
    assert_eq!(largest.unwrap().len(), reply_length);

    let short_timeout = Duration::from_millis(50);
    let unanswered = a.control.call(&b.name, TestMessage::Hang, short_timeout);
    assert_eq!(kind(unanswered.await), RpcErrorKind::DeadlineExceeded);

    let stranger = name("unknown");
    let misdirected = a.control.call(&stranger, echo("hi"), short_timeout);
    assert_eq!(kind(misdirected.await), RpcErrorKind::NotFound);

    // Publish an incarnation that the peer is not running.
    let snapshot = snapshot_tx.borrow().clone();
    let stale = record("fb", 9, snapshot.node(&name("fb")).unwrap().record.address);
    snapshot_tx.send_replace(Arc::new(Snapshot {
        nodes: vec![snapshot.nodes[0].clone(), stale],
    }));
    let timeout = Duration::from_millis(500);
    let result = a.control.call(&b.name, echo("hi"), timeout).await;
    assert!(
        result.is_err(),
        "a message for another incarnation must fail: {result:?}"
    );
}

#[tokio::test]
async fn unknown_actor_and_unknown_message_are_named() {
    #[derive(Serialize, Deserialize)]
    enum NextRelease {
        Added(Reply<()>),
    }

    impl RemoteMessage for NextRelease {
        const ACTOR: &'static str = TestMessage::ACTOR;
    }

    let (nodes, _snapshot_tx) = start_nodes(&[("ua", 1), ("ub", 1)]).await;
    for to in &nodes {
        let error = call(&nodes[0], to, ForMissingActor).await.unwrap_err();
        assert_eq!(error.kind, RpcErrorKind::NotFound);
        assert_eq!(
            error.message,
            format!("node {} runs no `missing` actor", to.name)
        );

        let error = call(&nodes[0], to, NextRelease::Added).await.unwrap_err();
        assert_eq!(error.kind, RpcErrorKind::Invalid);
        let expected = "the `test` actor does not know this message";
        assert!(error.message.starts_with(expected), "{error}");
        assert!(error.message.contains("Added"), "{error}");
    }
}

#[tokio::test]
async fn message_reaches_only_its_node_among_those_of_one_process() {
    struct Named(&'static str);

    #[derive(Serialize, Deserialize)]
    struct Identify(Reply<String>);

    impl RemoteMessage for Identify {
        const ACTOR: &'static str = "named";
    }

    impl Inbox for Named {
        type Message = Identify;

        async fn receive(
            &self,
            _from: NodeId,
            message: Identify,
        ) -> Result<EncodedReply, RpcError> {
            message.0.with(&self.0.to_owned())
        }
    }

    let (nodes, _snapshot_tx) = start_nodes(&[("pa", 1), ("pb", 1), ("pb.1", 1)]).await;
    nodes[1].control.expose(Named("pb")).await.unwrap();
    nodes[2].control.expose(Named("pb.1")).await.unwrap();

    assert_eq!(call(&nodes[0], &nodes[1], Identify).await.unwrap(), "pb");
    assert_eq!(call(&nodes[0], &nodes[2], Identify).await.unwrap(), "pb.1");
    let without_actor = call(&nodes[1], &nodes[0], Identify).await;
    assert_eq!(kind(without_actor), RpcErrorKind::NotFound);
}

#[tokio::test]
async fn inbox_rejects_a_message_for_an_older_incarnation() {
    let (nodes, _snapshot_tx) = start_nodes(&[("ia", 2)]).await;
    let outgoing = Outgoing {
        actor: TestMessage::ACTOR.to_owned(),
        from: name("ib"),
        incarnations: Some(Incarnations {
            from: Incarnation(1),
            to: Incarnation(1),
        }),
        message: encode_message(echo("hi")).unwrap(),
        deadline: tokio::time::Instant::now() + TIMEOUT,
    };
    let find = || Ok(nodes[0].root.find_child("control/test"));
    let outcome = outgoing.send(&nodes[0].name, find).await;
    assert_eq!(kind(outcome), RpcErrorKind::StaleIncarnation);
}

#[tokio::test]
async fn full_inbox_rejects_messages() {
    let (nodes, _snapshot_tx) = start_nodes(&[("oa", 1), ("ob", 1)]).await;
    let hang = |_| Box::pin(call(&nodes[0], &nodes[1], TestMessage::Hang));
    let (first_to_end, ..) = select_all((0..=TestInbox::MAX_IN_FLIGHT).map(hang)).await;
    assert_eq!(kind(first_to_end), RpcErrorKind::Overloaded);
}

/// Far beyond [`TIMEOUT`], so that a test fails if only the deadline ends a call.
const DISTANT_DEADLINE: Duration = Duration::from_secs(3_600);

#[derive(Serialize, Deserialize)]
struct Wait(Reply<()>);

impl RemoteMessage for Wait {
    const ACTOR: &'static str = "waiting";
}

/// Hands the test a sender for each message, and panics once that is dropped.
struct WaitingInbox(mpsc::Sender<oneshot::Sender<()>>);

impl Inbox for WaitingInbox {
    type Message = Wait;

    async fn receive(&self, _from: NodeId, message: Wait) -> Result<EncodedReply, RpcError> {
        let (release, released) = oneshot::channel();
        self.0.send(release).await.unwrap();
        released.await.expect("injected panic");
        message.0.with(&())
    }
}

#[tokio::test]
async fn dropping_a_call_cancels_only_that_message() {
    let (nodes, _snapshot_tx) = start_nodes(&[("ca", 1), ("cb", 1)]).await;
    let (received_tx, mut received) = mpsc::channel(1);
    let to = &nodes[1];
    to.control.expose(WaitingInbox(received_tx)).await.unwrap();

    for from in &nodes {
        let mut start_call = async || {
            let mut call = Box::pin(from.control.call(&to.name, Wait, DISTANT_DEADLINE));
            let release = tokio::select! {
                result = &mut call => panic!("the call ended early: {result:?}"),
                release = received.recv() => release.unwrap(),
            };
            (call, release)
        };
        let (abandoned, mut abandoned_handler) = start_call().await;
        let (kept, kept_handler) = start_call().await;

        drop(abandoned);
        tokio::time::timeout(TIMEOUT, abandoned_handler.closed())
            .await
            .expect("the handler should be dropped");

        kept_handler.send(()).unwrap();
        assert_eq!(kept.await, Ok(()));
    }
}

#[tokio::test]
async fn panicking_handler_fails_its_call_before_the_deadline() {
    let (nodes, _snapshot_tx) = start_nodes(&[("xa", 1), ("xb", 1)]).await;
    let (received_tx, mut received) = mpsc::channel(1);
    let to = &nodes[1];
    to.control.expose(WaitingInbox(received_tx)).await.unwrap();

    let call = nodes[0].control.call(&to.name, Wait, DISTANT_DEADLINE);
    let cause_panic = async { drop(received.recv().await) };
    let (result, ()) = tokio::time::timeout(TIMEOUT, join(call, cause_panic))
        .await
        .expect("the call should fail");
    assert_eq!(kind(result), RpcErrorKind::Unavailable);
}

#[tokio::test]
async fn calls_recover_after_actor_restart() {
    let (nodes, _snapshot_tx) = start_nodes(&[("ra", 1), ("rb", 1)]).await;
    let (a, b) = (&nodes[0], &nodes[1]);
    assert_eq!(echo_with_retry(a, b).await, "ra: hi");

    for path in ["control/test", "control", "sessions"] {
        assert!(b.registry.inject_panic(path).await, "{path}");
        let has_restarted = || {
            let rows = b.registry.snapshot();
            rows.iter().any(|row| row.path == path && row.restarts > 0)
        };

        let attempts = async {
            while !has_restarted() {
                // The injected panic fires on the next message.
                let timeout = Duration::from_millis(200);
                let _result = a.control.call(&b.name, echo("hi"), timeout).await;
            }
        };
        tokio::time::timeout(TIMEOUT, attempts)
            .await
            .expect("actor should restart");

        assert_eq!(echo_with_retry(a, b).await, "ra: hi", "{path}");
    }
}

#[tokio::test]
async fn calls_to_stopped_peer_fail_fast() {
    let (mut nodes, _snapshot_tx) = start_nodes(&[("ga", 1), ("gb", 1)]).await;
    assert_eq!(echo_with_retry(&nodes[0], &nodes[1]).await, "ga: hi");

    let stopped_node = nodes.pop().unwrap();
    let pending = call(&nodes[0], &stopped_node, TestMessage::Hang);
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
    for _ in 0..3 {
        let result = nodes[0]
            .control
            .call(&name("gb"), echo("hi"), TIMEOUT)
            .await;
        assert_eq!(kind(result), RpcErrorKind::Unavailable);
    }
}
