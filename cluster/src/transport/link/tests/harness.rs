//! Test node that can connect to peers but runs no gossip. Tests set its service discovery snapshot
//! directly.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use starling_ids::{EndpointName, Incarnation, NodeId, RequestId};
use starling_platform::net::TcpListener;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;

use super::super::*;
use crate::control::ControlPlane;
use crate::control::test_actor::TestInbox;
use crate::error::{RpcError, StreamError};
use crate::record::{NodeRecord, NodeState, NodeView, Snapshot};
use crate::security::{ClusterKey, ClusterTls};
use crate::supervision::{ActorRegistry, RestartPolicy, SupervisorHandle, TaskOwner, TaskSpawner};
use crate::transport::link::timeouts::LinkTimeouts;
use crate::transport::stream::{
    Acceptor, Context, Endpoints, IncomingStream, OpenedStream, StreamHandler, StreamRx, StreamTx,
};
use crate::transport::wire::{Hello, OpenHeader, PeerKind};

pub(super) type StreamHalves = (StreamTx, StreamRx);
pub(super) type ReachabilityLog = Arc<Mutex<Vec<(NodeId, bool)>>>;

/// Accepts the stream, echoes the body and passes the halves to the test.
pub(super) struct AcceptHandler(mpsc::UnboundedSender<StreamHalves>);

impl StreamHandler for AcceptHandler {
    fn open(&self, incoming: IncomingStream) -> BoxFuture<'static, ()> {
        let sender = self.0.clone();
        Box::pin(async move {
            if let Some(halves) = incoming.acceptor.accept(incoming.body) {
                sender.send(halves).ok();
            }
        })
    }
}

pub(super) struct RejectHandler;

impl StreamHandler for RejectHandler {
    fn open(&self, incoming: IncomingStream) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            incoming
                .acceptor
                .reject(RpcError::overloaded("full").retry_after_ms(5))
        })
    }
}

pub(super) struct PanicOnOpen;

impl StreamHandler for PanicOnOpen {
    fn open(&self, _incoming: IncomingStream) -> BoxFuture<'static, ()> {
        panic!("injected")
    }
}

/// Passes the acceptor to the test without responding.
pub(super) struct DeferHandler(mpsc::UnboundedSender<Acceptor>);

impl StreamHandler for DeferHandler {
    fn open(&self, incoming: IncomingStream) -> BoxFuture<'static, ()> {
        let sender = self.0.clone();
        Box::pin(async move {
            sender.send(incoming.acceptor).ok();
        })
    }
}

pub(super) struct TestNode {
    pub(super) name: NodeId,
    pub(super) incarnation: Incarnation,
    pub(super) address: SocketAddr,
    pub(super) root: SupervisorHandle,
    pub(super) layer: LinkLayer,
    pub(super) handlers: TaskSpawner,
    pub(super) _owner: TaskOwner,
    pub(super) snapshots: watch::Sender<Arc<Snapshot>>,
    pub(super) reachability: ReachabilityLog,
    pub(super) accepted: mpsc::UnboundedReceiver<StreamHalves>,
    pub(super) pending_opens: mpsc::UnboundedReceiver<Acceptor>,
}

pub(super) fn id(text: &str) -> NodeId {
    NodeId::new(text).unwrap()
}

pub(super) fn endpoint(text: &str) -> EndpointName {
    EndpointName::new(text).unwrap()
}

pub(super) async fn start_node(key: &ClusterKey, name: &str, timeouts: LinkTimeouts) -> TestNode {
    crate::test_clock::install();

    let name = id(name);
    let incarnation = Incarnation(1);
    let tls = ClusterTls::new(key, &name).unwrap();
    let socket = Arc::new(TcpListener::bind("127.0.0.1:0".parse().unwrap()).unwrap());
    let address = socket.local_addr().unwrap();

    let root = SupervisorHandle::root(ActorRegistry::default(), RestartPolicy::default())
        .await
        .unwrap();
    let (snapshots, snapshot_rx) = watch::channel(Arc::default());
    let endpoints = Endpoints::default();
    let handlers = TaskSpawner::closed(1000);
    let owner = TaskOwner::open(&handlers);

    let (halves, accepted) = mpsc::unbounded_channel();
    let (acceptors, pending_opens) = mpsc::unbounded_channel();
    endpoints.serve(endpoint("t/t/yes"), Arc::new(AcceptHandler(halves)));
    endpoints.serve(endpoint("t/t/no"), Arc::new(RejectHandler));
    endpoints.serve(endpoint("t/t/panic"), Arc::new(PanicOnOpen));
    endpoints.serve(endpoint("t/t/defer"), Arc::new(DeferHandler(acceptors)));

    let control = ControlPlane::start(&root, name.clone(), incarnation, snapshots.subscribe());
    let control = control.await.unwrap();
    control.expose(TestInbox).await.unwrap();
    endpoints.serve(
        endpoint(CONTROL_ENDPOINT),
        Arc::new(ControlEndpoint(control)),
    );

    let reachability = ReachabilityLog::default();
    let log = reachability.clone();
    let setup = LinkLayerArgs {
        hello: Hello::new(PeerKind::Node, name.clone(), incarnation, "test".into()),
        tls,
        timeouts,
        endpoints,
        handlers: handlers.clone(),
        snapshots: snapshot_rx,
        on_reachability: Arc::new(move |node, _, reachable| {
            log.lock().unwrap().push((node.clone(), reachable))
        }),
        sessions: Arc::new(|_, _| {}),
    };
    let layer = LinkLayer::start(&root, setup).await.unwrap();
    layer.listen(&root, socket).await.unwrap();

    TestNode {
        name,
        incarnation,
        address,
        root,
        layer,
        handlers,
        _owner: owner,
        snapshots,
        reachability,
        accepted,
        pending_opens,
    }
}

pub(super) fn view(name: &NodeId, incarnation: Incarnation, address: SocketAddr) -> NodeView {
    let record = NodeRecord {
        version: 1,
        ..NodeRecord::new(name.clone(), incarnation, address)
    };
    NodeView {
        record: Arc::new(record),
        state: NodeState::Alive,
    }
}

impl TestNode {
    pub(super) fn set_peers(&self, peers: &[(&NodeId, Incarnation, SocketAddr)]) {
        let nodes: BTreeMap<_, _> = peers
            .iter()
            .map(|(n, i, a)| ((*n).clone(), view(n, *i, *a)))
            .collect();
        self.snapshots.send_replace(Arc::new(Snapshot {
            nodes: nodes.into_values().collect(),
        }));
    }

    pub(super) async fn open(
        &self,
        to: &TestNode,
        endpoint_name: &str,
        context: Context,
        body: Bytes,
    ) -> Result<OpenedStream, StreamError> {
        self.layer
            .open(
                &to.name,
                to.incarnation,
                OpenHeader {
                    endpoint: endpoint(endpoint_name),
                    context,
                },
                body,
            )
            .await
    }

    pub(super) async fn stream(&self, to: &mut TestNode) -> (OpenedStream, StreamHalves) {
        let opened = self
            .open(to, "t/t/yes", context(), Bytes::from_static(b"hi"))
            .await
            .unwrap();
        (opened, to.accepted.recv().await.unwrap())
    }

    pub(super) fn links(&self) -> Vec<String> {
        let rows = self.root.registry().snapshot();
        rows.into_iter()
            .filter(|row| row.kind == "link")
            .map(|row| row.path)
            .collect()
    }

    pub(super) fn open_streams(&self, to: &TestNode) -> usize {
        self.layer
            .registry
            .get(&to.name, to.incarnation)
            .map_or(0, |mux| mux.activity().0)
    }

    pub(super) async fn stop(self) {
        self.root.stop_all().await.unwrap();
    }
}

pub(super) async fn node_pair(timeouts: LinkTimeouts) -> (TestNode, TestNode) {
    let key = ClusterKey::generate();
    let a = start_node(&key, "a", timeouts).await;
    let b = start_node(&key, "b", timeouts).await;
    a.set_peers(&[(&b.name, b.incarnation, b.address)]);
    b.set_peers(&[(&a.name, a.incarnation, a.address)]);
    (a, b)
}

pub(super) fn context() -> Context {
    Context::new(RequestId(1), Duration::from_secs(60))
}

pub(super) fn frame(n: u8) -> Bytes {
    Bytes::from(vec![n; 3])
}

pub(super) async fn wait_until(description: &str, condition: impl Fn() -> bool) {
    let start = Instant::now();
    while !condition() {
        assert!(
            start.elapsed() < Duration::from_secs(20),
            "timed out waiting for: {description}"
        );
        tokio::time::sleep(Duration::from_millis(2)).await;
    }
}

pub(super) async fn with_timeout<T>(future: impl Future<Output = T>) -> T {
    tokio::time::timeout(Duration::from_secs(20), future)
        .await
        .expect("timed out after 20 s")
}
