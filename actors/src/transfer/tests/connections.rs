//! Connections to peers' KV pools: one attempt per peer, released when the peer is gone.

use std::sync::Arc;
use std::time::Duration;

use futures::FutureExt;
use futures::future::{join, join_all};
use starling_ids::Incarnation;
use starling_kv_direct::DirectError;
use starling_kv_transport::{MemoryHandle, TransportKind};

use super::caches::{
    CacheOptions, CachePair, TestCache, TransferNodes, block_device, wait_for_route,
};
use super::{kv_pool, simulated_model};
use crate::tests::harness::{TestNode, eventually, with_timeout};
use crate::transfer::CacheEndpoint;

/// The memfd of a pool.
struct PoolFile {
    inode: String,
}

impl PoolFile {
    fn of(endpoint: &CacheEndpoint) -> Self {
        let MemoryHandle::Memfd { inode, .. } = endpoint.cache.ranks[0].memory.handle() else {
            panic!("the pool does not support shared memory");
        };
        Self {
            inode: inode.to_string(),
        }
    }

    fn is_mapped_by_owner(&self) -> bool {
        self.is_mapped("rw-s")
    }

    fn is_mapped_by_peer(&self) -> bool {
        self.is_mapped("r--s")
    }

    fn is_mapped(&self, permissions: &str) -> bool {
        let maps = std::fs::read_to_string("/proc/self/maps").unwrap();
        maps.lines()
            .filter(|line| line.contains("memfd:"))
            .any(|line| {
                let fields: Vec<_> = line.split_whitespace().collect();
                fields[1] == permissions && fields[4] == self.inode
            })
    }
}

/// Connects the first worker of `receiver` to the worker `index` of `sender`.
async fn map_pool(receiver: &TestNode, sender: &TestNode, index: usize) -> PoolFile {
    let kv = kv_pool(sender, index);
    wait_for_route(&kv_pool(receiver, 0).endpoint, &kv.peer_id, None).await;

    let file = PoolFile::of(&kv.endpoint);
    assert!(file.is_mapped_by_peer());
    file
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn concurrent_pulls_open_one_connection_per_worker() {
    let harness = TestNode::with_model("single-flight", simulated_model(), 1).await;
    let start = |index| TestCache::start(&harness, index, CacheOptions::default());
    let receiver = start(10);
    let senders = [start(11), start(12)];

    let connect = |index: usize| wait_for_route(&receiver.endpoint, &senders[index % 2].peer, None);
    let routes = join_all((0..64).map(connect)).await;

    assert!(!Arc::ptr_eq(&routes[0], &routes[1]));
    for (index, route) in routes.iter().enumerate() {
        assert!(
            Arc::ptr_eq(route, &routes[index % 2]),
            "pull {index} opened its own path"
        );
        assert_eq!(route.bandwidth(), None, "the path was measured");
    }
    assert_eq!(senders.each_ref().map(TestCache::num_connections), [1, 1]);
    harness.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failed_or_abandoned_attempt_is_shared_and_then_retried() {
    let harness = TestNode::with_model("retried", simulated_model(), 1).await;
    let options = CacheOptions::default();
    let receiver = TestCache::start(&harness, 10, options);
    let other_layout = CacheOptions {
        layout_digest: 2,
        ..options
    };
    let incompatible = TestCache::start(&harness, 11, other_layout);

    let connect = || {
        receiver
            .endpoint
            .paths
            .route_from(incompatible.peer.clone())
    };
    drop(connect().now_or_never());
    let routes = join_all((0..16).map(|_| connect())).await;
    assert!(routes.iter().all(Option::is_none));
    assert_eq!(incompatible.num_connections(), 1);

    drop(incompatible);
    let sender = TestCache::start(&harness, 11, options);
    wait_for_route(&receiver.endpoint, &sender.peer, None).await;
    harness.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pools_of_a_departed_node_are_unmapped() {
    let TransferNodes { receiver, sender } =
        Box::pin(TransferNodes::start("departed", TransportKind::Shm)).await;
    let departed = join_all([0, 1].map(|index| map_pool(&receiver, &sender, index))).await;
    let remaining = map_pool(&receiver, &receiver, 0).await;

    with_timeout("node shutdown", sender.shutdown()).await;

    eventually("the pools are unmapped", || {
        !departed.iter().any(PoolFile::is_mapped_by_peer)
    })
    .await;
    assert!(remaining.is_mapped_by_peer());
    receiver.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn earlier_incarnation_of_a_node_gets_no_path() {
    let pair = CachePair::start("incarnation", TransportKind::Shm).await;
    let mut previous = pair.sender.peer.clone();
    previous.incarnation = Incarnation(previous.incarnation.0 - 1);

    let route = pair.receiver.endpoint.paths.route_from(previous).await;

    assert!(route.is_none());
    assert_eq!(pair.sender.num_connections(), 1);
    pair.assert_transfer_completes(1).await;
    pair.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pool_of_a_worker_that_restarts_on_a_live_node_is_unmapped() {
    let nodes = Box::pin(TransferNodes::start("crashed", TransportKind::Shm)).await;
    let crashed = map_pool(&nodes.receiver, &nodes.sender, 0).await;
    let neighbor = map_pool(&nodes.receiver, &nodes.sender, 1).await;
    let handle = Arc::downgrade(&kv_pool(&nodes.sender, 0));

    let actors = nodes.sender.mesh.actor_registry();
    assert!(actors.inject_panic("workers/0").await);

    eventually("the pool is unmapped", || !crashed.is_mapped_by_peer()).await;
    eventually("the handle is dropped", || handle.strong_count() == 0).await;
    assert!(neighbor.is_mapped_by_peer());

    eventually("the worker has a new pool", || {
        nodes.sender.node.workers()[0].kv_pool.get().is_some()
    })
    .await;
    map_pool(&nodes.receiver, &nodes.sender, 0).await;
    nodes.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn dropping_an_endpoint_unmaps_its_pool() {
    let pair = CachePair::start("dropped", TransportKind::Tcp).await;
    pair.assert_transfer_completes(1).await;
    let files = [&pair.sender, &pair.receiver].map(|cache| PoolFile::of(&cache.endpoint));
    assert!(files.iter().all(PoolFile::is_mapped_by_owner));

    drop((pair.sender, pair.receiver, pair.route));

    eventually("the pools are unmapped", || {
        !files.iter().any(PoolFile::is_mapped_by_owner)
    })
    .await;
    pair.nodes.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn path_to_a_peer_that_died_while_connecting_is_not_kept() {
    let pair = CachePair::start("died-connecting", TransportKind::Mem).await;
    let dying = TestCache::start(&pair.nodes.receiver, 12, CacheOptions::default());
    // The memfd stays open, so that a late attempt to map it would succeed.
    let endpoint = dying.endpoint.clone();
    // With its device running, the peer answers at once.
    wait_for_route(&endpoint, &pair.sender.peer, None).await;

    let blocked = block_device(&pair.route);
    let connecting = pair.receiver.endpoint.paths.route_from(dying.peer.clone());
    let die = async move {
        eventually("the receiver connects", || dying.num_connections() == 1).await;
        drop(dying);
    };
    let (route, ()) = with_timeout("the attempt ends", join(connecting, die)).await;
    assert!(route.is_none());

    // The transfer's copies queue behind the attempt.
    drop(blocked);
    pair.assert_transfer_completes(1).await;
    assert!(!PoolFile::of(&endpoint).is_mapped_by_peer());
    pair.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn failed_path_is_dropped_and_replaced() {
    let mut pair = CachePair::start("failed-path", TransportKind::Shm).await;
    let failed = Arc::downgrade(&pair.route);

    pair.route
        .health
        .send_modify(|health| health.failure = Some(DirectError::Stuck.into()));
    pair.route = pair.wait_for_next_route().await;

    eventually("the path is dropped", || failed.strong_count() == 0).await;
    pair.assert_transfer_completes(1).await;
    pair.shutdown().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn idle_connection_is_closed_and_reopened_on_demand() {
    let pair = CachePair::start("idle", TransportKind::Shm).await;
    let file = PoolFile::of(&pair.sender.endpoint);
    assert!(file.is_mapped_by_peer());

    pair.route
        .health
        .send_modify(|health| health.refreshed_at -= Duration::from_secs(3_600));
    drop(pair.route);

    eventually("the pool is unmapped", || !file.is_mapped_by_peer()).await;
    wait_for_route(&pair.receiver.endpoint, &pair.sender.peer, None).await;
    assert_eq!(pair.sender.num_connections(), 2);
    pair.nodes.shutdown().await;
}
