//! Onboards offloaded blocks (copies them from disk into the worker's pool) so that
//! another worker, the consumer, can pull them, or ahead of a local request.
//!
//! The worker actor only reserves blocks. A blocking thread checks each block against the
//! requested prefix, and copies it. The device copies are released when the consumer has
//! fetched them. On any failure onboarding stops and the consumer recomputes the rest.
//! [`KvPoolHandle::onboard_permits`] limits concurrency.

use std::sync::Arc;
use std::time::Duration;

use futures::{Stream, StreamExt, stream};
use starling_engine::backend::{BlockId, KvMemory};
use starling_ids::{BlockHash, TokenId};
use starling_kv::groups::is_sparse;
use starling_kv::offload::{BlockReadStream, OffloadedBlock};
use starling_metrics::Metric;
use starling_platform::thread::spawn_blocking;
use tokio::sync::{SemaphorePermit, mpsc};

use super::handle::KvPoolHandle;
use crate::worker::engine_handle::block_guards::BlockGuard;
use crate::worker::engine_handle::handle::EngineHandle;

const MAX_QUEUED_BATCHES: usize = 4;
/// Maximum blocks offered to the consumer at once. Smaller batches are sent when the next block is
/// not yet available.
const MAX_BATCH_BLOCKS: usize = 8;
const MAX_RESERVE_ATTEMPTS: u32 = 3;

/// Starts onboarding `hashes[first_block..]`, and yields the blocks in order until `timeout`.
pub(super) fn start_onboarding(
    kv: &Arc<KvPoolHandle>,
    hashes: Vec<BlockHash>,
    tokens: Arc<[TokenId]>,
    first_block: usize,
    timeout: Duration,
) -> impl Stream<Item = BlockGuard> + Unpin + use<> {
    let (sender, mut batches) = mpsc::channel(MAX_QUEUED_BATCHES);
    if kv.pool.tier_reader.is_some() && first_block < hashes.len() {
        let job = OnboardJob {
            hashes,
            tokens,
            block_size: kv.pool.groups.block_size,
            first_block,
            memory: kv.pool.memory.clone(),
            timeout,
        };
        // If the worker has stopped, the task is dropped and the channel closes.
        kv.engine.tasks.spawn(run(kv.clone(), job, sender));
    }
    stream::poll_fn(move |context| batches.poll_recv(context))
}

/// Onboards `hashes[first_block..]`, and returns the leading blocks that were read within `timeout`.
pub(crate) async fn onboard_blocks(
    kv: &Arc<KvPoolHandle>,
    hashes: &[BlockHash],
    tokens: Arc<[TokenId]>,
    first_block: usize,
    timeout: Duration,
) -> Option<BlockGuard> {
    let mut batches = start_onboarding(kv, hashes.to_vec(), tokens, first_block, timeout);

    let mut blocks = batches.next().await?;
    while let Some(batch) = batches.next().await {
        blocks.append(batch);
    }
    Some(blocks)
}

struct OnboardJob {
    hashes: Vec<BlockHash>,
    tokens: Arc<[TokenId]>,
    block_size: usize,
    /// The first block that is not on the device.
    first_block: usize,
    memory: KvMemory,
    timeout: Duration,
}

impl OnboardJob {
    /// Copies `block` into device block `block_id` if its hash, parent and tokens match position
    /// `index` of the prefix.
    fn write_block(&self, index: usize, block: &OffloadedBlock, block_id: BlockId) -> Option<()> {
        let parent = index
            .checked_sub(1)
            .and_then(|previous| self.hashes.get(previous))
            .copied();
        let tokens = self
            .tokens
            .get(index * self.block_size..(index + 1) * self.block_size);
        // A sparse block has no tokens, and its hash covers its parent.
        let has_content =
            is_sparse(block.hash) || (block.parent == parent && Some(&*block.tokens) == tokens);

        let bytes: &[u8] = &block.bytes;
        let matches = Some(&block.hash) == self.hashes.get(index) && has_content;
        if !matches || bytes.len() as u64 != self.memory.block_bytes {
            return None;
        }

        self.memory
            .region
            .write(u64::from(block_id.0) * self.memory.block_bytes, bytes)
    }
}

async fn run(kv: Arc<KvPoolHandle>, job: OnboardJob, sender: mpsc::Sender<BlockGuard>) {
    let setup = async {
        let permit = kv.onboard_permits.try_acquire().ok()?;
        let hashes = job.hashes.get(job.first_block..)?;
        let reader = kv.pool.tier_reader.as_ref()?.read(hashes, job.timeout)?;
        let reserved = reserve_up_to(&kv.engine, reader.num_blocks()).await?;
        Some((permit, reader, reserved))
    };
    let started: Option<(SemaphorePermit<'_>, BlockReadStream, BlockGuard)> = tokio::select! {
        biased;
        () = sender.closed() => None,
        started = setup => started,
    };
    let Some((_permit, reader, reserved)) = started else {
        return;
    };
    // The copy ends at its timeout, or earlier if the receiver is dropped.
    let copy = move || copy_to_device(&job, reader, reserved, &sender);
    if spawn_blocking(copy).await.is_err() {
        tracing::error!("onboarding blocks for a peer panicked");
    }
}

/// Reserves up to `blocks` blocks, halving the count after each failed attempt.
async fn reserve_up_to(engine: &EngineHandle, blocks: usize) -> Option<BlockGuard> {
    for attempt in 0..MAX_RESERVE_ATTEMPTS {
        let count = (blocks >> attempt).max(1);
        let reservation = engine.reserve_blocks(Vec::new(), Arc::default(), count);
        if let Some(reservation) = reservation.await.ok()? {
            return Some(reservation.reserved);
        }
    }
    None
}

/// Copies blocks into `reserved` and sends them in batches.
fn copy_to_device(
    job: &OnboardJob,
    mut reader: BlockReadStream,
    mut reserved: BlockGuard,
    sender: &mpsc::Sender<BlockGuard>,
) {
    let total = reader.num_blocks().min(reserved.block_ids().len());
    let mut copied = 0;
    let mut batch_len = 0;

    while copied < total {
        let block_id = reserved.block_ids()[batch_len];
        let write = |block: Arc<_>| job.write_block(job.first_block + copied, &block, block_id);
        if reader.next_block().and_then(write).is_none() {
            break;
        }

        metrics::counter!(Metric::TransferOnboardedBlocks.name(), "outcome" => "disk").increment(1);
        batch_len += 1;
        copied += 1;

        if batch_len == MAX_BATCH_BLOCKS || copied == total || !reader.wait_ready(Duration::ZERO) {
            let blocks = reserved.split_front(std::mem::take(&mut batch_len));
            if sender.blocking_send(blocks).is_err() {
                // The transfer has ended.
                return;
            }
        }
    }

    if copied < total {
        metrics::counter!(Metric::TransferOnboardedBlocks.name(), "outcome" => "lost")
            .increment((total - copied) as u64);
        tracing::debug!(
            copied,
            total,
            "failed to onboard all blocks requested by a peer"
        );
    }
}
