//! Writes new blocks of the host cache to the disk tier in the background.
//!
//! Writing on eviction instead would stall the engine thread and arrive in bursts larger than the
//! disk's write queue. Queued blocks are not pinned: one that has been overwritten in the meantime
//! fails verification and is skipped.

use std::io;
use std::sync::mpsc::{Receiver, SyncSender, channel, sync_channel};
use std::time::Duration;

use starling_engine::backend::{BlockId, KvMemory};
use starling_kv::offload::{BlockLabel, OffloadedBlock, PendingWrite, TierWriter};

use super::block_copier::read_verified;

/// How long to wait for a slow disk before discarding the backlog.
const WRITE_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) struct DiskWriter {
    writes: SyncSender<PendingWrite>,
    tier: TierWriter,
    /// The blocks that failed verification, because they were overwritten or are corrupt.
    pub(super) skipped: Receiver<BlockId>,
    /// Disconnects when the thread exits.
    exited: Receiver<()>,
}

impl DiskWriter {
    pub(super) fn start(host: KvMemory, tier: TierWriter, capacity: usize) -> io::Result<Self> {
        let (writes, queue) = sync_channel::<PendingWrite>(capacity);
        let (skipped_tx, skipped) = sync_channel(capacity);
        let (exit_guard, exited) = channel();
        let thread_tier = tier.clone();
        let run = move || {
            let _exit_guard = exit_guard;
            for write in &queue {
                let BlockLabel { hash, parent } = write.label;
                let read_block = || {
                    let Some(bytes) = read_verified(&host, write.block_id, write.label) else {
                        skipped_tx.try_send(write.block_id).ok();
                        return None;
                    };
                    Some(OffloadedBlock {
                        bytes: bytes.into(),
                        hash,
                        parent,
                        tokens: write.tokens,
                    })
                };
                if !thread_tier.offload(hash, WRITE_TIMEOUT, read_block) {
                    thread_tier.record_dropped(1 + queue.try_iter().count() as u64);
                }
            }
        };
        let builder = std::thread::Builder::new().name("kv-offload".to_owned());
        builder.spawn(run)?;
        Ok(Self {
            writes,
            tier,
            skipped,
            exited,
        })
    }

    /// Skips the block if the queue is full.
    pub(super) fn queue(&self, write: PendingWrite) {
        if self.writes.try_send(write).is_err() {
            self.tier.record_dropped(1);
        }
    }

    /// Waits until the disk tier has accepted the queued blocks.
    pub(super) fn finish(self, timeout: Duration) {
        drop(self.writes);
        self.exited.recv_timeout(timeout).ok();
    }
}
