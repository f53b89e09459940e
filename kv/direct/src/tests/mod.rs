//! Fixtures for transfers between pools.

mod conformance;
#[path = "../../../../cluster/src/test_clock.rs"]
pub(crate) mod test_clock;
mod ucx;

use std::net::Ipv4Addr;
use std::sync::{Arc, mpsc};
use std::time::Duration;

use starling_cluster::security::{ClusterKey, ClusterTls, LiveKeyRing};
use starling_kv_transport::{
    BlockPosition, EngineBlock, EngineCache, Pool, Region, Resource, TRAILER_BYTES,
    TRAILER_CHECKSUM, TRAILER_IS_PENDING, TransportKind, UcxConfig, page_checksum,
};
use starling_platform::net::TcpListener;
use tokio::task::JoinSet;

use crate::{
    ConnectionId, Destination, DeviceThread, DeviceWorker, DirectError, Handshake, Plan,
    PublishedSlice, RankOffer, ReadySlice, SliceClient, SliceServer, SliceTable, TcpOffer,
};

pub(crate) const TIMEOUT: Duration = Duration::from_secs(20);
const CONNECTION: ConnectionId = ConnectionId(0);

/// A full and an empty pool. Each block goes to the mirrored place in the target.
pub(crate) struct Pools {
    source: Pool,
    target: Pool,
    num_blocks: u32,
    plan: Plan,
    destination: Destination,
}

fn block(position: u32, id: u32) -> EngineBlock {
    EngineBlock {
        position: BlockPosition {
            group: 0,
            end: position as usize + 1,
        },
        ids: vec![id],
    }
}

impl Pools {
    pub(crate) fn new(num_blocks: u32, block_bytes: u64, has_trailers: bool) -> Arc<Self> {
        let [source, target] = ["source", "target"].map(|name| Pool {
            region: Region::shared(name, num_blocks as usize * block_bytes as usize).unwrap(),
            block_bytes,
            has_trailers,
        });
        let layout = EngineCache::from_pool(source.clone(), 0).unwrap().layout;
        let mirrored = (0..num_blocks).map(|id| block(id, num_blocks - 1 - id));

        let pools = Self {
            source,
            target,
            num_blocks,
            plan: Plan::between_pools(&layout, &layout).unwrap(),
            destination: Destination::new(mirrored.collect(), 0),
        };
        for id in 0..num_blocks {
            pools.write_source(id, &pools.contents(id));
        }
        Arc::new(pools)
    }

    /// Returns the original bytes of a block.
    pub(crate) fn contents(&self, id: u32) -> Vec<u8> {
        let byte = |index: u64| {
            ((index + (u64::from(id) << 32)).wrapping_mul(0x9E37_79B9_7F4A_7C15) >> 56) as u8
        };
        let mut bytes: Vec<u8> = (0..self.source.block_bytes).map(byte).collect();

        if self.source.has_trailers {
            let (payload, trailer) =
                bytes.split_at_mut((self.source.block_bytes - TRAILER_BYTES) as usize);
            trailer[TRAILER_CHECKSUM].copy_from_slice(&page_checksum(payload).to_le_bytes());
            trailer[TRAILER_IS_PENDING] = 0;
        }
        bytes
    }

    pub(crate) fn write_source(&self, id: u32, bytes: &[u8]) {
        let offset = u64::from(id) * self.source.block_bytes;
        self.source.region.write(offset, bytes).unwrap();
    }

    /// Returns what is at the destination of the source's block `id`.
    pub(crate) fn received(&self, id: u32) -> Vec<u8> {
        let offset = u64::from(self.num_blocks - 1 - id) * self.target.block_bytes;
        let mut bytes = vec![0; self.target.block_bytes as usize];
        self.target.region.read(offset, &mut bytes).unwrap();
        bytes
    }

    pub(crate) fn has_arrived(&self, id: u32) -> bool {
        self.received(id) == self.contents(id)
    }

    pub(crate) fn is_untouched(&self, id: u32) -> bool {
        self.received(id).iter().all(|byte| *byte == 0)
    }

    fn slices(&self, ids: impl IntoIterator<Item = u32>) -> Vec<ReadySlice> {
        let blocks: Vec<_> = ids.into_iter().map(|id| block(id, id)).collect();
        let slices = self.plan.slices(&blocks, 0).into_iter();
        slices
            .map(|slice| ReadySlice::from_pool(&self.source, &self.plan, slice).unwrap())
            .collect()
    }

    pub(crate) fn slice(&self, id: u32) -> ReadySlice {
        self.slices([id]).remove(0)
    }

    pub(crate) async fn receive(
        &self,
        client: &SliceClient,
        ready: &ReadySlice,
    ) -> Result<(), DirectError> {
        let received = client.receive(&self.target, &self.plan, ready, &self.destination);
        received.await.map(drop)
    }
}

fn ucx_config() -> UcxConfig {
    UcxConfig {
        library: std::env::var_os("STARLING_UCX_LIB").map(Into::into),
        // With RDMA, a frozen peer could still be read.
        transports: Some("posix,sysv,self".to_owned()),
    }
}

/// A pool's device thread, which stops on drop.
struct TestDevice {
    thread: DeviceThread,
    offer: RankOffer,
}

impl TestDevice {
    fn start(pool: &Pool, kind: TransportKind) -> Self {
        let cache = Arc::new(EngineCache::from_pool(pool.clone(), 0).unwrap());
        let has_ucx = kind == TransportKind::Ucx;
        let ucx = has_ucx.then(ucx_config);

        let (started, offer) = mpsc::channel();
        let thread =
            DeviceThread::spawn(cache, 0, ucx, move |offer| started.send(offer).unwrap()).unwrap();
        let offer = offer.recv_timeout(TIMEOUT).unwrap().unwrap();
        assert_eq!(
            offer.ucx_error().filter(|_| has_ucx),
            None,
            "see docs/development/testing.md"
        );
        Self { thread, offer }
    }

    fn run<T: Send + 'static>(
        &self,
        task: impl FnOnce(&mut DeviceWorker) -> T + Send + 'static,
    ) -> T {
        let (reply, result) = mpsc::channel();
        self.thread
            .submit(move |worker| reply.send(task(worker)).unwrap());
        result.recv_timeout(TIMEOUT).unwrap()
    }

    /// Uses UCX if the sender has it.
    fn connect(&self, offer: &RankOffer) {
        let offer = offer.clone();
        let connected = self.run(move |worker| match offer.ucx_error() {
            None => worker.connect_ucx(CONNECTION, 0, &offer),
            Some(_) => worker.connect_ipc(CONNECTION, 0, &offer),
        });
        connected.unwrap();
    }

    fn fetch(&self, pools: &Arc<Pools>, ready: ReadySlice) -> Result<(), DirectError> {
        let pools = pools.clone();
        self.run(move |worker| worker.receive(CONNECTION, &pools.plan, &ready, &pools.destination))
    }
}

impl Drop for TestDevice {
    fn drop(&mut self) {
        self.thread.stop();
    }
}

/// The name of every [`TestServer`]'s node.
pub(crate) const SENDER: &str = "sender";

/// The handshake of a node that has `keys`, and expects to reach the node `peer`.
pub(crate) fn client_tls(keys: &LiveKeyRing, peer: &str) -> Handshake {
    let tls = ClusterTls::new(keys, &"receiver".parse().unwrap()).unwrap();
    let peer = peer.parse().unwrap();
    Handshake::new(move |socket| tls.connect_bulk(socket, &peer))
}

/// Serves the source pool over TCP until it is dropped.
pub(crate) struct TestServer {
    pub(crate) pools: Arc<Pools>,
    pub(crate) offer: TcpOffer,
    pub(crate) keys: LiveKeyRing,
    pub(crate) task: JoinSet<()>,
    table: Arc<SliceTable>,
}

impl TestServer {
    pub(crate) fn start(pools: Arc<Pools>, kind: TransportKind) -> Self {
        test_clock::install();

        let keys = LiveKeyRing::from(&ClusterKey::generate());
        let tls = ClusterTls::new(&keys, &SENDER.parse().unwrap()).unwrap();
        let tls = Handshake::new(move |socket| tls.accept_bulk(socket));

        let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, 0).into()).unwrap();
        let server = SliceServer::new(
            listener,
            Ipv4Addr::LOCALHOST.into(),
            (kind == TransportKind::Tcp).then_some(tls),
        )
        .unwrap();
        let table = Arc::<SliceTable>::default();
        Self {
            pools,
            offer: server.offer().clone(),
            keys,
            task: JoinSet::from_iter([server.serve(table.clone())]),
            table,
        }
    }

    pub(crate) async fn connect(&self) -> SliceClient {
        let tls = client_tls(&self.keys, SENDER);
        SliceClient::connect(self.offer.clone(), tls).await.unwrap()
    }

    pub(crate) fn publish(&self, ready: &mut ReadySlice, pins: Resource) -> PublishedSlice {
        let Pools { source, plan, .. } = &*self.pools;
        self.table.publish(source, plan, ready, pins).unwrap()
    }

    pub(crate) async fn fetch(
        &self,
        client: &SliceClient,
        mut ready: ReadySlice,
    ) -> Result<(), DirectError> {
        let _published = self.publish(&mut ready, Arc::new(()));
        self.pools.receive(client, &ready).await
    }
}
