//! Caches without an engine, between which the real sender and receiver move known bytes.
//!
//! A released block is zeroed, which exposes both a late read and a late write.

use std::ops::Range;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, mpsc};
use std::time::Duration;

use futures::future::BoxFuture;
use futures::{FutureExt, stream};
use parking_lot::Mutex;
use starling_cluster::mesh::Mesh;
use starling_cluster::supervision::TaskOwner;
use starling_cluster::transport::stream::{Context, IncomingStream, StreamHandler};
use starling_ids::{EndpointName, RequestId};
use starling_kv_transport::{
    BlockPosition, EngineBlock, EngineCache, HeldBlocks, Pool, Region, TransportKind,
    TransportPreference,
};
use starling_protocol::disagg::WorkerRole;
use starling_protocol::endpoints;
use tokio::time::{Instant, sleep};

use super::relay::{Fault, Message, Relay};
use super::{kv_pool, simulated_model};
use crate::supervision_tree::NodeOptions;
use crate::tests::harness::{TestNode, eventually, spec, with_timeout};
use crate::transfer::route::Received;
use crate::transfer::sender::SourceItem;
use crate::transfer::{
    BlockQuery, BlockSource, CacheEndpoint, DeviceActors, EndpointGuard, Purpose, Route,
    TransferOutcome, TransferPeer, TransferRequest,
};
use crate::worker::config::WorkerConfig;

const CACHE_BLOCKS: u32 = 4_096;
const SLICE_BLOCKS: usize = 2;

/// Returns a context that outlasts every wait of a test, so that its deadline ends no transfer.
pub(super) fn new_context(request: u128) -> Context {
    Context::new(RequestId(request), Duration::from_secs(600))
}

/// Returns the bytes of block `index` of `request`.
pub(super) fn block_contents(request: RequestId, index: usize, block_bytes: u64) -> Vec<u8> {
    let name = format!("{}:{index};", request.0).into_bytes();
    name.into_iter()
        .cycle()
        .take(block_bytes as usize)
        .collect()
}

pub(super) fn read_block(pool: &Pool, id: u32) -> Vec<u8> {
    let mut bytes = vec![0; pool.block_bytes as usize];
    pool.region
        .read(u64::from(id) * pool.block_bytes, &mut bytes)
        .expect("in bounds");
    bytes
}

/// Waits until `endpoint` has a path from `peer` other than `stale`.
pub(super) async fn wait_for_route(
    endpoint: &CacheEndpoint,
    peer: &TransferPeer,
    stale: Option<&Arc<Route>>,
) -> Arc<Route> {
    with_timeout("a path", async {
        loop {
            if let Some(route) = endpoint.paths.route_from(peer.clone()).await
                && stale.is_none_or(|stale| !Arc::ptr_eq(stale, &route))
            {
                return route;
            }
            sleep(Duration::from_millis(2)).await;
        }
    })
    .await
}

/// Occupies the device thread of the receiver of `route` until the result is dropped.
pub(super) fn block_device(route: &Route) -> mpsc::Sender<()> {
    let (guard, released) = mpsc::channel();
    route.path.devices.handles[0].thread.submit(move |_| {
        released.recv().ok();
    });
    guard
}

#[derive(Debug)]
pub(super) struct BlockAllocator {
    cache: Arc<EngineCache>,
    pool: Pool,
    free: Mutex<Vec<u32>>,
}

impl BlockAllocator {
    pub(super) fn num_held(&self) -> usize {
        CACHE_BLOCKS as usize - self.free.lock().len()
    }

    fn reserve(self: &Arc<Self>, indices: Range<usize>) -> Arc<TestBlocks> {
        let block = |index: usize| {
            let id = self.free.lock().pop().expect("a free block");
            self.assert_zeroed(id);
            EngineBlock {
                position: BlockPosition {
                    group: 0,
                    end: index + 1,
                },
                ids: vec![id],
            }
        };
        Arc::new(TestBlocks {
            allocator: self.clone(),
            blocks: indices.map(block).collect(),
        })
    }

    /// Yields the first `num_blocks` blocks of `request`, slice by slice.
    fn into_source(self: Arc<Self>, request: RequestId, num_blocks: usize) -> BlockSource {
        let items = (0..num_blocks).step_by(SLICE_BLOCKS).map(move |first| {
            let held = self.reserve(first..num_blocks.min(first + SLICE_BLOCKS));
            for (index, block) in (first..).zip(&held.blocks) {
                self.write(
                    block.ids[0],
                    &block_contents(request, index, self.pool.block_bytes),
                );
            }
            Ok(SourceItem::Blocks(held))
        });
        BlockSource::new(stream::iter(items))
    }

    fn write(&self, id: u32, bytes: &[u8]) {
        let offset = u64::from(id) * self.pool.block_bytes;
        self.pool.region.write(offset, bytes).expect("in bounds");
    }

    fn zeros(&self) -> Vec<u8> {
        vec![0; self.pool.block_bytes as usize]
    }

    fn assert_zeroed(&self, id: u32) {
        assert!(
            read_block(&self.pool, id) == self.zeros(),
            "block {id} was written after its release"
        );
    }
}

#[derive(Debug)]
struct TestBlocks {
    allocator: Arc<BlockAllocator>,
    blocks: Vec<EngineBlock>,
}

impl HeldBlocks for TestBlocks {
    fn cache(&self) -> &Arc<EngineCache> {
        &self.allocator.cache
    }

    fn blocks(&self) -> Vec<EngineBlock> {
        self.blocks.clone()
    }

    fn step(&self) -> u64 {
        0
    }

    fn keep_alive(&self) {}

    fn is_held(&self) -> bool {
        true
    }

    fn mark_loaded(&self) {}
}

impl Drop for TestBlocks {
    fn drop(&mut self) {
        for block in &self.blocks {
            self.allocator.write(block.ids[0], &self.allocator.zeros());
            self.allocator.free.lock().push(block.ids[0]);
        }
    }
}

#[derive(Debug, Clone, Copy)]
pub(super) struct CacheOptions {
    pub(super) block_bytes: u64,
    pub(super) layout_digest: u64,
    /// Otherwise the cache stands for an engine's own.
    pub(super) is_pool: bool,
}

impl Default for CacheOptions {
    fn default() -> Self {
        Self {
            block_bytes: 256,
            layout_digest: 1,
            is_pool: true,
        }
    }
}

#[derive(Clone)]
struct CacheHandler {
    endpoint: Arc<CacheEndpoint>,
    blocks: Arc<BlockAllocator>,
    num_connections: Arc<AtomicUsize>,
}

impl CacheHandler {
    async fn serve(self, incoming: IncomingStream) {
        let IncomingStream {
            peer,
            context,
            body,
            acceptor,
        } = incoming;
        let sender = &self.endpoint.sender;

        let request: TransferRequest = starling_codec::decode(&body).expect("decodes");
        match request {
            TransferRequest::Connect(digest) => {
                self.num_connections.fetch_add(1, Ordering::SeqCst);
                sender.serve_connection(&peer, digest, acceptor).await;
            }
            TransferRequest::Probe(request) => sender.serve_probe(request, acceptor).await,
            TransferRequest::Blocks(request) => {
                let transfer = match sender.admit(&request, &context).await {
                    Ok(transfer) => transfer,
                    Err(error) => return acceptor.reject(error),
                };
                let source = self
                    .blocks
                    .into_source(context.request, request.wanted.len());
                transfer.serve(acceptor, source).await;
            }
        }
    }
}

impl StreamHandler for CacheHandler {
    fn open(&self, incoming: IncomingStream) -> BoxFuture<'static, ()> {
        self.endpoint.tasks.spawn(self.clone().serve(incoming));
        std::future::ready(()).boxed()
    }
}

/// Has every block that a receiver asks for; see [`block_contents`].
pub(super) struct TestCache {
    pub(super) peer: TransferPeer,
    pub(super) endpoint: Arc<CacheEndpoint>,
    pub(super) blocks: Arc<BlockAllocator>,
    num_connections: Arc<AtomicUsize>,
    mesh: Mesh,
    name: EndpointName,
    _guard: EndpointGuard,
}

impl TestCache {
    /// Poses as the worker `index` of `node`, with the device actor `workers/cache-INDEX-0`.
    pub(super) fn start(node: &TestNode, index: u16, options: CacheOptions) -> Self {
        let len = CACHE_BLOCKS as usize * options.block_bytes as usize;
        let pool = Pool {
            region: Region::shared("test-cache", len).expect("memory"),
            block_bytes: options.block_bytes,
            has_trailers: false,
        };
        let mut cache =
            EngineCache::from_pool(pool.clone(), options.layout_digest).expect("a cache");
        let name = if options.is_pool {
            endpoints::worker_kv(index)
        } else {
            cache.pool = None;
            endpoints::worker_direct_kv(index)
        };
        let blocks = Arc::new(BlockAllocator {
            cache: Arc::new(cache),
            pool,
            free: Mutex::new((0..CACHE_BLOCKS).collect()),
        });

        let kv = kv_pool(node, 0);
        let mut peer = kv.peer_id.clone();
        peer.worker.index = index;
        let actors = DeviceActors::new(&kv.agent, format!("cache-{index}-"));
        let (endpoint, guard) = CacheEndpoint::start(peer.clone(), &actors, blocks.cache.clone());

        let handler = CacheHandler {
            endpoint,
            blocks,
            num_connections: Arc::default(),
        };
        node.mesh
            .endpoints()
            .serve(name.clone(), Arc::new(handler.clone()));
        Self {
            peer,
            endpoint: handler.endpoint,
            blocks: handler.blocks,
            num_connections: handler.num_connections,
            mesh: node.mesh.clone(),
            name,
            _guard: guard,
        }
    }

    /// Counts the attempts of receivers to connect.
    pub(super) fn num_connections(&self) -> usize {
        self.num_connections.load(Ordering::SeqCst)
    }

    /// See [`Relay::install`].
    pub(super) fn install_relay(
        &self,
        script: impl Fn(&Context, &mut Message) -> Fault + Send + Sync + 'static,
    ) -> TaskOwner {
        Relay::install(&self.mesh, &self.name, script)
    }

    pub(super) async fn wait_until_released(&self) {
        eventually("all transfers end and release their blocks", || {
            let num_open = *self.endpoint.sender.agent.num_open_transfers.borrow();
            // The lock keeps a delayed request from filling blocks during the scan.
            let free = self.blocks.free.lock();
            let is_released = num_open == 0 && free.len() == CACHE_BLOCKS as usize;
            if is_released {
                (0..CACHE_BLOCKS).for_each(|id| self.blocks.assert_zeroed(id));
            }
            is_released
        })
        .await;
    }
}

impl Drop for TestCache {
    fn drop(&mut self) {
        self.mesh.endpoints().remove(&self.name);
    }
}

/// A receiver's node with one worker, and a sender's node with two.
pub(super) struct TransferNodes {
    pub(super) receiver: TestNode,
    pub(super) sender: TestNode,
}

impl TransferNodes {
    /// The nodes use TCP if `kind` says so, and otherwise shared memory.
    pub(super) async fn start(name: &str, kind: TransportKind) -> Self {
        let receiver =
            TestNode::with_model(&format!("{name}-{kind}-a"), simulated_model(), 1).await;

        let options = NodeOptions {
            worker: Some(WorkerConfig {
                model: simulated_model(),
                engine: "simulated".to_owned(),
                count: 2,
                role: WorkerRole::Both,
            }),
            transport: TransportPreference {
                forced: kind.is_tcp().then_some(kind),
                ..TransportPreference::default()
            },
            ..NodeOptions::default()
        };
        let seeds = vec![receiver.mesh.address().to_string()];
        let sender = TestNode::with_options(&format!("{name}-{kind}-b"), options, seeds).await;

        with_timeout("ready", sender.node.ready()).await;
        receiver.wait_for_workers(3).await;
        Self { receiver, sender }
    }

    pub(super) async fn shutdown(self) {
        with_timeout("node shutdown", Box::pin(self.sender.shutdown())).await;
        self.receiver.shutdown().await;
    }
}

/// Two connected caches: the sender has the worker index 10, and the receiver 11.
pub(super) struct CachePair {
    pub(super) nodes: TransferNodes,
    pub(super) sender: TestCache,
    pub(super) receiver: TestCache,
    pub(super) route: Arc<Route>,
}

impl CachePair {
    pub(super) async fn start(name: &str, kind: TransportKind) -> Self {
        Self::with_options(name, kind, CacheOptions::default()).await
    }

    pub(super) async fn with_options(
        name: &str,
        kind: TransportKind,
        options: CacheOptions,
    ) -> Self {
        let nodes = Box::pin(TransferNodes::start(name, kind)).await;
        let sender_node = match kind {
            TransportKind::Mem => &nodes.receiver,
            _ => &nodes.sender,
        };
        let sender = TestCache::start(sender_node, 10, options);
        let receiver = TestCache::start(&nodes.receiver, 11, options);

        let route = wait_for_route(&receiver.endpoint, &sender.peer, None).await;
        assert_eq!(route.path.kind(), kind);
        Self {
            nodes,
            sender,
            receiver,
            route,
        }
    }

    /// Waits for the path that replaces [`Self::route`].
    pub(super) async fn wait_for_next_route(&self) -> Arc<Route> {
        wait_for_route(
            &self.receiver.endpoint,
            &self.sender.peer,
            Some(&self.route),
        )
        .await
    }

    /// Runs a transfer, and checks the bytes of every block that the receiver may keep.
    pub(super) async fn transfer(
        &self,
        context: Context,
        num_blocks: usize,
        deadline: Option<Instant>,
    ) -> Received {
        let request = context.request;
        let name = format!("request {} over {}", request.0, self.route.path.label());
        let query = BlockQuery {
            purpose: Purpose::Pull,
            spec: spec(vec![1], 1),
            choice: None,
            first_block: 0,
            max_blocks: num_blocks as u32,
        };

        let held = self.receiver.blocks.reserve(0..num_blocks);
        let receiving = self
            .route
            .receive(query, context, deadline, held.clone(), drop);
        let received = with_timeout(&name, Box::pin(receiving)).await;

        if received.outcome == TransferOutcome::Complete {
            assert_eq!(received.num_blocks, num_blocks, "{name}");
        } else if !self.route.path.devices.is_pool() {
            return received;
        }

        let pool = &self.receiver.blocks.pool;
        for (index, block) in held.blocks[..received.num_blocks].iter().enumerate() {
            assert!(
                read_block(pool, block.ids[0]) == block_contents(request, index, pool.block_bytes),
                "{name}: block {index} of {received:?} is wrong"
            );
        }
        received
    }

    pub(super) async fn assert_transfer_completes(&self, request: u128) {
        let received = self.transfer(new_context(request), 8, None).await;
        assert_eq!(received.outcome, TransferOutcome::Complete);
    }

    /// First checks that both sides release all blocks.
    pub(super) async fn shutdown(self) {
        self.sender.wait_until_released().await;
        self.receiver.wait_until_released().await;
        Box::pin(self.nodes.shutdown()).await;
    }
}
