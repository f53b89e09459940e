//! The pools at both ends of a transfer, and the slices that move between them.

use std::sync::Arc;

use starling_kv_direct::{
    Destination, DeviceThread, DeviceWorker, DirectError, Plan, RankOffer, ReadySlice,
};
use starling_kv_transport::{BlockPosition, EngineBlock, EngineCache, Pool, Region};
use tokio::sync::oneshot;

use crate::BoxError;
use crate::workloads::REGION_BYTES;

/// Gives `region` the initial contents of every pool. [`plan`] sets the block size of a transfer.
fn fill_pool(region: Region) -> Result<Pool, BoxError> {
    let word = |index: u64| index.wrapping_mul(0x9E37_79B9_7F4A_7C15).to_le_bytes();
    let pattern: Vec<u8> = (0..REGION_BYTES as u64 / 8).flat_map(word).collect();

    region.populate(0..REGION_BYTES as u64)?;
    region.write(0, &pattern).ok_or("region is too small")?;
    Ok(Pool {
        region,
        block_bytes: REGION_BYTES as u64,
        has_trailers: false,
    })
}

/// Returns a copy of the sender's pool. Hashing the original would load it into the CPU's caches.
pub(crate) fn reference_pool() -> Result<Pool, BoxError> {
    fill_pool(Region::private(REGION_BYTES)?)
}

pub(crate) fn shared_pool() -> Result<Pool, BoxError> {
    fill_pool(Region::shared("transfer", REGION_BYTES)?)
}

/// Plans transfers between pools of the size of `pool`, in blocks of `page_bytes`.
pub(crate) fn plan(pool: &Pool, page_bytes: usize) -> Result<Plan, DirectError> {
    let pool = Pool {
        block_bytes: page_bytes as u64,
        ..pool.clone()
    };
    let layout = EngineCache::from_pool(pool, 0)?.layout;
    Plan::between_pools(&layout, &layout)
}

/// A pool in shared memory. Its device thread stops on drop.
pub(crate) struct ServedPool {
    pub(crate) pool: Pool,
    thread: DeviceThread,
    pub(crate) offer: RankOffer,
}

impl ServedPool {
    pub(crate) async fn start() -> Result<Self, BoxError> {
        let pool = shared_pool()?;
        let cache = Arc::new(EngineCache::from_pool(pool.clone(), 0)?);

        let (started, offer) = oneshot::channel();
        let on_start = |offer| started.send(offer).ok();
        let thread = DeviceThread::spawn(cache, 0, None, on_start)?;
        Ok(Self {
            pool,
            thread,
            offer: offer.await??,
        })
    }

    /// Runs `task` on the device thread.
    pub(crate) async fn run(
        &self,
        task: impl FnOnce(&mut DeviceWorker) -> Result<(), DirectError> + Send + 'static,
    ) -> Result<(), DirectError> {
        let (reply, result) = oneshot::channel();
        self.thread.submit(|worker| drop(reply.send(task(worker))));
        result.await.unwrap_or(Err(DirectError::Stopped))
    }
}

impl Drop for ServedPool {
    fn drop(&mut self) {
        self.thread.stop();
    }
}

/// The slices of one transfer, with their checksums.
pub(crate) struct Transfer {
    pub(crate) page_bytes: usize,
    pub(crate) plan: Arc<Plan>,
    pub(crate) slices: Vec<ReadySlice>,
    pub(crate) destination: Arc<Destination>,
}

impl Transfer {
    /// `pages` are `(local, remote)` offsets.
    pub(crate) fn new(
        reference: &Pool,
        page_bytes: usize,
        pages: impl IntoIterator<Item = (usize, usize)>,
    ) -> Result<Self, DirectError> {
        let block = |offset: usize, end| EngineBlock {
            position: BlockPosition { group: 0, end },
            ids: vec![(offset / page_bytes) as u32],
        };
        let (targets, sources): (Vec<_>, Vec<_>) = pages
            .into_iter()
            .zip(1..)
            .map(|((local, remote), end)| (block(local, end), block(remote, end)))
            .unzip();

        let plan = plan(reference, page_bytes)?;
        let slices = plan.slices(&sources, 0).into_iter();
        let slices = slices.map(|slice| ReadySlice::from_pool(reference, &plan, slice));
        Ok(Self {
            page_bytes,
            slices: slices.collect::<Result<_, _>>()?,
            plan: Arc::new(plan),
            destination: Arc::new(Destination::new(targets, 0)),
        })
    }
}
