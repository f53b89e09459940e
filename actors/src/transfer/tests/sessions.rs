//! Sessions to peers' KV pools: one connection attempt per peer, released when the peer is gone.

use std::time::{Duration, Instant};

use futures::future::join_all;
use starling_ids::{Incarnation, NodeId};
use starling_kv_transport::{
    Batch, Fabric, FabricConfig, Grant, GrantToken, HostId, Page, Region, RegionDescriptor,
    Session, TransferError, TransportKind,
};

use super::*;
use crate::transfer::agent::sessions::{SESSION_IDLE_TIMEOUT, SessionCache};
use crate::transfer::{TransferAgentHandle, TransferPeer};

/// A worker's KV pool that is reachable only over shared memory, as if in another process.
struct RemotePool {
    fabric: Fabric,
    descriptor: RegionDescriptor,
}

impl RemotePool {
    fn new(name: &str) -> Self {
        Self::serve(&Region::shared(name, 4_096).unwrap())
    }

    fn serve(region: &Region) -> Self {
        let mut config = FabricConfig::new(HostId(rand::random()), GrantToken(rand::random()));
        config.transports = vec![TransportKind::Shm];
        let fabric = Fabric::start(config).unwrap();
        let id = fabric.register(region).unwrap();
        let descriptor = fabric.describe(id, 0).unwrap();
        Self { fabric, descriptor }
    }

    fn connect(&self) -> Arc<Session> {
        let session = self.fabric.connect(&self.descriptor, TransportKind::Shm);
        Arc::new(session.unwrap())
    }

    /// Pulls one byte through `agent`, which maps the pool.
    async fn pull(&self, agent: &TransferAgentHandle, peer: TransferPeer) -> Arc<Session> {
        let token = GrantToken(rand::random());
        let region = self.descriptor.region;
        let grant = Grant {
            token,
            region,
            ranges: std::iter::once(0..1).collect(),
            expires: Instant::now() + Duration::from_secs(60),
        };
        self.fabric.grants().issue(grant).unwrap();

        let session = agent.session(peer, self.descriptor.clone()).await.unwrap();
        let pages = vec![Page {
            local: 0,
            remote: 0,
            len: 1,
        }];
        let batch = Batch::new(&Region::private(1).unwrap(), region, pages, token);
        session
            .submit(batch.with_timeout(Duration::from_secs(20)))
            .await
            .unwrap();
        session
    }
}

fn is_mapped(name: &str) -> bool {
    let maps = std::fs::read_to_string("/proc/self/maps").unwrap();
    maps.contains(&format!("memfd:{name} "))
}

fn worker_of(harness: &TestNode, index: u16) -> TransferPeer {
    let node = harness.mesh.node().clone();
    TransferPeer {
        worker: WorkerId { node, index },
        incarnation: harness.mesh.incarnation(),
    }
}

fn any_peer() -> TransferPeer {
    let node = NodeId::new("peer").unwrap();
    TransferPeer {
        worker: WorkerId { node, index: 0 },
        incarnation: Incarnation(1),
    }
}

/// Starts a consumer node and a producer node with two workers.
async fn start_pair(name: &str) -> (TestNode, TestNode) {
    let consumer = TestNode::with_model(&format!("{name}-one"), simulated_model(), 1).await;
    let seeds = vec![consumer.mesh.address().to_string()];
    let producer =
        TestNode::join_with_model(&format!("{name}-two"), simulated_model(), 2, seeds).await;
    eventually("all workers report load", || {
        consumer.node.num_synced_workers() == 3
    })
    .await;
    (consumer, producer)
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_pulls_open_one_session_per_worker() {
    let harness = TestNode::with_model("single-flight", simulated_model(), 2).await;
    let workers = harness.node.workers();
    // The simulated engine's own pools, which must support shared memory.
    let pools = [0, 1]
        .map(|index| RemotePool::serve(&workers[index].kv_pool.get().unwrap().pool.memory.region));

    let pull = |index: u16| {
        pools[usize::from(index % 2)].pull(&workers[0].agent, worker_of(&harness, index % 2))
    };
    let sessions = join_all((0..64).map(pull)).await;

    assert!(!Arc::ptr_eq(&sessions[0], &sessions[1]));
    for (index, session) in sessions.iter().enumerate() {
        assert!(
            Arc::ptr_eq(session, &sessions[index % 2]),
            "pull {index} opened its own session"
        );
        assert_eq!(session.bandwidth(), None, "the only transport was measured");
    }
    harness.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pools_of_a_departed_node_are_unmapped() {
    let (consumer, producer) = start_pair("departed").await;
    let agent = &consumer.node.workers()[0].agent;
    let peers = [
        ("departed-0", worker_of(&producer, 0)),
        ("departed-1", worker_of(&producer, 1)),
        ("remaining", worker_of(&consumer, 0)),
    ];
    for (name, peer) in peers {
        RemotePool::new(name).pull(agent, peer).await;
        assert!(is_mapped(name));
    }

    with_timeout("node shutdown", producer.shutdown()).await;

    eventually("the pools are unmapped", || {
        !is_mapped("departed-0") && !is_mapped("departed-1")
    })
    .await;
    assert!(is_mapped("remaining"));
    consumer.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pool_from_before_a_restart_is_unmapped() {
    let (consumer, producer) = start_pair("restarted").await;
    let agent = &consumer.node.workers()[0].agent;
    let current = worker_of(&producer, 0);
    let previous = TransferPeer {
        incarnation: Incarnation(current.incarnation.0 - 1),
        ..current.clone()
    };

    RemotePool::new("old-worker")
        .pull(agent, current.clone())
        .await;
    RemotePool::new("new-worker").pull(agent, current).await;
    RemotePool::new("old-node").pull(agent, previous).await;

    eventually("the old pools are unmapped", || {
        !is_mapped("old-node") && !is_mapped("old-worker")
    })
    .await;
    assert!(is_mapped("new-worker"));
    with_timeout("node shutdown", producer.shutdown()).await;
    consumer.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pool_of_a_worker_that_restarts_on_a_live_node_is_unmapped() {
    let (consumer, producer) = start_pair("crashed").await;
    let agent = &consumer.node.workers()[0].agent;
    for (name, index) in [("crashed-worker", 0), ("its-neighbor", 1)] {
        let peer = worker_of(&producer, index);
        RemotePool::new(name).pull(agent, peer).await;
        assert!(is_mapped(name));
    }

    let actors = producer.mesh.actor_registry();
    assert!(actors.inject_panic("workers/0").await);

    eventually("the pool is unmapped", || !is_mapped("crashed-worker")).await;
    assert!(is_mapped("its-neighbor"));
    with_timeout("node shutdown", producer.shutdown()).await;
    consumer.shutdown().await;
}

#[test]
fn session_to_a_peer_that_died_while_connecting_is_not_kept() {
    let pool = RemotePool::new("died-connecting");
    let mut cache = SessionCache::default();
    let mut connecting = None;
    let now = Instant::now();
    drop(
        cache.get_or_connect(now, any_peer(), None, &pool.descriptor, |attempt| {
            connecting = Some(attempt)
        }),
    );

    cache.sweep(now, |_, _| false);
    let session = pool.connect();
    connecting.unwrap().send_replace(Some(Ok(session.clone())));

    assert_eq!(Arc::strong_count(&session), 1);
}

#[test]
fn failed_or_abandoned_attempt_is_shared_and_then_retried() {
    let pool = RemotePool::new("retried");
    let mut cache = SessionCache::default();
    let mut connect = || {
        let mut started = None;
        let waiter = cache.get_or_connect(
            Instant::now(),
            any_peer(),
            None,
            &pool.descriptor,
            |attempt| started = Some(attempt),
        );
        (started, waiter)
    };

    let (first, _) = connect();
    let (second, waiter) = connect();
    assert!(second.is_none());
    first
        .unwrap()
        .send_replace(Some(Err(TransferError::Timeout)));
    assert!(matches!(
        *waiter.borrow(),
        Some(Err(TransferError::Timeout))
    ));

    assert!(connect().0.is_some(), "a failure is not cached");
    assert!(connect().0.is_some(), "the previous attempt was dropped");
}

#[test]
fn idle_or_failed_session_is_closed_but_not_its_successor() {
    let pool = RemotePool::new("closed");
    let mut cache = SessionCache::default();
    let now = Instant::now();
    let open = |cache: &mut SessionCache| {
        let session = pool.connect();
        cache.get_or_connect(now, any_peer(), None, &pool.descriptor, |attempt| {
            attempt.send_replace(Some(Ok(session.clone())));
        });
        session
    };

    let failed = open(&mut cache);
    cache.evict(&failed);
    assert_eq!(Arc::strong_count(&failed), 1);

    let successor = open(&mut cache);
    cache.evict(&failed);
    cache.sweep(now, |_, _| true);
    assert_eq!(Arc::strong_count(&successor), 2);

    cache.sweep(now + SESSION_IDLE_TIMEOUT, |_, _| true);
    assert_eq!(Arc::strong_count(&successor), 1);
}
