//! Key rotation tests with in-process nodes. Node names are unique across tests because
//! `ractor_cluster` sessions in one process are keyed by node name and boot count.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use starling_ids::{EndpointName, NodeId, RequestId};

use super::protocol::KeyExchange;
use super::*;
use crate::config::ClusterConfig;
use crate::control::{EncodedReply, Inbox};
use crate::error::{RpcError, StreamError};
use crate::mesh::Mesh;
use crate::security::{ClusterKey, KeyId, KeyRing, KeyRingError};
use crate::test_clock::{self, fast_forward};
use crate::transport::stream::{Context, IncomingStream, OpenedStream, StreamHandler};

const TIMEOUT: Duration = Duration::from_secs(40);

struct Echo;

impl StreamHandler for Echo {
    fn open(&self, incoming: IncomingStream) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let Some((tx, mut rx)) = incoming.acceptor.accept(Bytes::new()) else {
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

fn endpoint() -> EndpointName {
    EndpointName::new("t/echo/run").unwrap()
}

async fn start(keys: impl Into<KeyRing>, name: &str, dir: &Path, seeds: &[SocketAddr]) -> Mesh {
    let config = ClusterConfig::application(name, keys)
        .unwrap()
        .bind("127.0.0.1:0".parse().unwrap());
    let config = config.data_dir(dir.join(name));
    let config = seeds
        .iter()
        .fold(config, |config, seed| config.seed(seed.to_string()));
    let mesh = Mesh::start(config).await.unwrap();
    mesh.endpoints().serve(endpoint(), Arc::new(Echo));
    mesh
}

/// Waits until `mesh` sees exactly these nodes.
async fn wait_for_members(mesh: &Mesh, names: &[&str]) {
    let mut watch = mesh.watch();
    let wait = watch.wait_for(|snapshot| {
        snapshot
            .nodes
            .iter()
            .map(|view| view.record.node.as_str())
            .eq(names.iter().copied())
    });
    assert!(
        tokio::time::timeout(TIMEOUT, wait).await.is_ok(),
        "{mesh:?} sees {:?}, not {names:?}",
        mesh.snapshot()
    );
}

async fn wait_until(description: &str, mut condition: impl FnMut() -> bool) {
    let started = std::time::Instant::now();
    while !condition() {
        assert!(
            started.elapsed() < TIMEOUT,
            "timed out after {TIMEOUT:?}: {description}"
        );
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}

async fn open(from: &Mesh, to: &Mesh) -> Result<OpenedStream, StreamError> {
    let context = Context::new(RequestId(1), Duration::from_secs(300));
    from.open(
        to.node(),
        to.incarnation(),
        &endpoint(),
        context,
        Bytes::new(),
    )
    .await
}

async fn assert_echo(opened: &mut OpenedStream, n: u8) {
    opened.tx.send(Bytes::from(vec![n])).await.unwrap();
    let echoed = tokio::time::timeout(TIMEOUT, opened.rx.recv())
        .await
        .expect("echo response");
    assert_eq!(echoed, Some(Ok(Bytes::from(vec![n]))));
}

fn assert_adopted(report: &RotationReport, names: &[&str]) {
    let actual: Vec<_> = report.nodes.iter().map(|row| row.node.as_str()).collect();
    assert_eq!(actual, names);
    assert!(report.failed().is_empty(), "{report:?}");
}

fn ring_state(mesh: &Mesh) -> (u64, Vec<KeyId>) {
    let ring = mesh.keys().ring();
    (ring.version, ring.keys)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn rotation_preserves_streams_and_membership() {
    let dir = tempfile::tempdir().unwrap();
    // Each node has a copy of the key file, as on three machines.
    let files = ["r-a", "r-b", "r-c"].map(|name| dir.path().join(format!("{name}.key")));
    let old = KeyRing::load_or_create(&files[0]).unwrap();
    files[1..]
        .iter()
        .for_each(|file| old.primary().store(file).unwrap());
    let load = |index: usize| KeyRing::load(&files[index]).unwrap();
    let a = start(load(0), "r-a", dir.path(), &[]).await;
    let b = start(load(1), "r-b", dir.path(), &[a.address()]).await;
    let c = start(load(2), "r-c", dir.path(), &[a.address()]).await;
    let all = ["r-a", "r-b", "r-c"];
    for mesh in [&a, &b, &c] {
        wait_for_members(mesh, &all).await;
    }
    let down = Arc::new(std::sync::Mutex::new(Vec::new()));
    let mut watchers = tokio::task::JoinSet::new();
    for mesh in [a.clone(), b.clone(), c.clone()] {
        let mut watch = mesh.watch();
        let down = down.clone();
        watchers.spawn(async move {
            while watch.changed().await.is_ok() {
                if watch.borrow_and_update().nodes.len() < 3 {
                    down.lock().unwrap().push(mesh.node().clone());
                }
            }
        });
    }
    let mut stream = open(&b, &c).await.unwrap();
    assert_echo(&mut stream, 0).await;
    let old_id = old.primary().id();

    let unknown_id = "00000000".parse().unwrap();
    assert_eq!(
        b.keys().promote(unknown_id).await.unwrap_err(),
        RotationError::Ring(KeyRingError::Unknown(unknown_id))
    );
    let added = b.keys().add(None).await.unwrap();
    assert_adopted(&added, &all);
    let new_id = added.key;
    assert_echo(&mut stream, 1).await;
    assert_eq!(
        b.keys().remove(old_id).await.unwrap_err(),
        RotationError::Ring(KeyRingError::CannotRemovePrimary(old_id))
    );

    assert_adopted(&c.keys().promote(new_id).await.unwrap(), &all);
    assert_echo(&mut stream, 2).await;
    for (from, to) in [(&a, &b), (&c, &a)] {
        assert_echo(&mut open(from, to).await.unwrap(), 9).await;
    }

    assert_adopted(&a.keys().remove(old_id).await.unwrap(), &all);
    for (mesh, file) in [&a, &b, &c].into_iter().zip(&files) {
        assert_eq!(ring_state(mesh), (3, vec![new_id]));
        let persisted = KeyRing::load(file).unwrap();
        assert_eq!(
            (persisted.version(), persisted.ids()),
            (3, vec![new_id]),
            "ring is persisted"
        );
    }
    // The connection authenticated with the removed key drains: its existing stream continues, but
    // it accepts no new streams.
    assert_echo(&mut stream, 3).await;
    for (from, to) in [(&a, &b), (&b, &c), (&c, &a), (&b, &a)] {
        assert_echo(&mut open(from, to).await.unwrap(), 9).await;
        let list = from.keys().list().await;
        assert!(list.iter().all(|row| row.error.is_none()), "{list:?}");
    }
    assert_echo(&mut stream, 4).await;
    stream.tx.end();
    assert_eq!(stream.rx.recv().await, None);
    assert!(
        down.lock().unwrap().is_empty(),
        "members went down: {down:?}"
    );

    // A node that has only the removed key is rejected and discovers no members.
    let outdated_key_path = dir.path().join("late.key");
    old.primary().store(&outdated_key_path).unwrap();
    let outdated_node = start(
        KeyRing::load(&outdated_key_path).unwrap(),
        "r-late",
        dir.path(),
        &[a.address(), b.address()],
    )
    .await;
    let result = crate::transport::link::ControlClient::connect(a.address(), old.primary()).await;
    assert!(result.is_err_and(|error| {
        error
            .to_string()
            .contains("none of this node's cluster keys")
    }));
    tokio::time::sleep(Duration::from_secs(2)).await;
    assert_eq!(outdated_node.snapshot().nodes.len(), 1);
    assert_eq!(ring_state(&outdated_node).0, 0);
    for mesh in [&a, &b, &c] {
        assert_eq!(mesh.snapshot().nodes.len(), 3);
    }
    for mesh in [outdated_node, c, b, a] {
        mesh.leave().await;
    }
}

#[tokio::test]
async fn stale_joiner_or_seed_catches_up() {
    test_clock::install();
    let dir = tempfile::tempdir().unwrap();
    let old = ClusterKey::generate();
    let a = start(&old, "j-a", dir.path(), &[]).await;
    let new = a.keys().add(None).await.unwrap().key;
    a.keys().promote(new).await.unwrap();

    // Stale joiner: the ring is updated before gossip starts.
    let b = start(&old, "j-b", dir.path(), &[a.address()]).await;
    assert_eq!(ring_state(&b), ring_state(&a));
    wait_for_members(&b, &["j-a", "j-b"]).await;
    wait_for_members(&a, &["j-a", "j-b"]).await;

    // Stale seed: the joiner pushes its newer ring.
    let ring = a.keys().ring();
    b.leave().await;
    let stale_seed = start(&old, "j-alone", dir.path(), &[]).await;
    let newer = KeyRing::from(&old).add(ClusterKey::generate()).unwrap();
    let newer = newer.promote(newer.ids()[1]).unwrap();
    let c = start(newer.clone(), "j-c", dir.path(), &[stale_seed.address()]).await;
    wait_for_members(&stale_seed, &["j-alone", "j-c"]).await;
    wait_for_members(&c, &["j-alone", "j-c"]).await;
    assert_eq!(ring_state(&stale_seed), (2, newer.ids()));
    assert_eq!(a.keys().ring(), ring, "unrelated node is unchanged");

    for mesh in [c, stale_seed, a] {
        mesh.leave().await;
    }
}

/// Never replies to a key exchange.
struct SilentInbox;

impl Inbox for SilentInbox {
    type Message = KeyExchange;

    async fn receive(
        &self,
        _from: NodeId,
        _message: KeyExchange,
    ) -> Result<EncodedReply, RpcError> {
        std::future::pending().await
    }
}

#[tokio::test]
async fn unresponsive_member_blocks_promotion() {
    test_clock::install();
    let dir = tempfile::tempdir().unwrap();
    let key = ClusterKey::generate();
    let a = start(&key, "w-a", dir.path(), &[]).await;
    let b = start(&key, "w-b", dir.path(), &[a.address()]).await;
    wait_for_members(&a, &["w-a", "w-b"]).await;

    // Make key exchanges with `b` hang.
    b.control().replace(SilentInbox).await;
    let added = fast_forward(a.keys().add(None)).await.unwrap();
    let failed: Vec<_> = added
        .failed()
        .into_iter()
        .map(|row| row.node.clone())
        .collect();
    assert_eq!(failed, [NodeId::new("w-b").unwrap()], "{added:?}");

    let error = fast_forward(a.keys().promote(added.key)).await.unwrap_err();
    assert!(
        matches!(&error, RotationError::Unresponsive { node, .. } if node.as_str() == "w-b"),
        "{error}"
    );
    assert_eq!(ring_state(&a).1[0], key.id(), "nothing was changed");

    for mesh in [b, a] {
        mesh.leave().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn removing_key_disconnects_peers_that_still_use_it() {
    let dir = tempfile::tempdir().unwrap();
    let key = ClusterKey::generate();
    let a = start(&key, "x-a", dir.path(), &[]).await;
    let b = start(&key, "x-b", dir.path(), &[a.address()]).await;
    wait_for_members(&a, &["x-a", "x-b"]).await;

    assert_echo(&mut open(&a, &b).await.unwrap(), 1).await;
    let links = |mesh: &Mesh| {
        mesh.actor_registry()
            .snapshot()
            .iter()
            .filter(|row| row.kind == "link")
            .count()
    };
    wait_until("one link each", || (links(&a), links(&b)) == (1, 1)).await;

    // Make key exchanges with `b` hang, then force the rotation on `a`.
    b.control().replace(SilentInbox).await;
    let ring = KeyRing::from(&key).add(ClusterKey::generate()).unwrap();
    let ring = ring
        .promote(ring.ids()[1])
        .unwrap()
        .remove(key.id())
        .unwrap();
    assert!(a.keys().adopt(ring.clone()).unwrap());

    wait_until("the link of the removed key is closed", || {
        links(&a) == 0 && links(&b) == 0
    })
    .await;
    wait_for_members(&a, &["x-a"]).await;
    wait_for_members(&b, &["x-b"]).await;
    assert_eq!(ring_state(&b), (0, vec![key.id()]));

    for mesh in [b, a] {
        mesh.leave().await;
    }
}
