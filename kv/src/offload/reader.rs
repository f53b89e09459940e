//! Reads a prefix from the disk tier, for the engine or for a transfer to another worker.
//!
//! Each stream has a deadline and bounded read-ahead. It ends at the first missing or corrupt block,
//! or when the store shuts down.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use starling_ids::BlockHash;

use super::OffloadedBlock;
use super::manager::ReadResult;
use super::store::{SharedStore, StoreState};

const READ_AHEAD_BLOCKS: usize = 8;

/// A thread-safe read handle to an engine's disk tier.
#[derive(Debug, Clone)]
pub struct TierReader {
    shared: Arc<SharedStore>,
}

impl TierReader {
    pub(super) fn new(shared: Arc<SharedStore>) -> Self {
        Self { shared }
    }

    /// Opens a stream over the offloaded prefix of `chain` (consecutive blocks of a prompt), even
    /// if recomputing would be faster. Returns `None` if no block is available or the disk is
    /// stalled.
    pub fn read(&self, chain: &[BlockHash], timeout: Duration) -> Option<BlockReadStream> {
        let now = self.shared.now();
        let mut state = self.shared.lock();
        let blocks = state.manager.count_readable(chain, now);
        if blocks == 0 || state.is_stopping {
            return None;
        }
        state.manager.record_access(&chain[..blocks]);

        Some(BlockReadStream {
            shared: Arc::clone(&self.shared),
            chain: chain[..blocks].into(),
            results: VecDeque::new(),
            delivered: 0,
            num_announced: 0,
            deadline: now + timeout,
        })
    }
}

/// A blocking stream of offloaded blocks in chain order. Dropping it cancels queued reads.
#[derive(Debug)]
pub struct BlockReadStream {
    shared: Arc<SharedStore>,
    chain: Box<[BlockHash]>,
    /// The reads of the blocks that follow the delivered ones.
    results: VecDeque<Arc<ReadResult>>,
    delivered: usize,
    /// The number of announced reads that this stream has not queued yet.
    num_announced: usize,
    deadline: Duration,
}

impl BlockReadStream {
    /// Returns the total number of blocks expected.
    pub fn num_blocks(&self) -> usize {
        self.chain.len()
    }

    /// Adds the next `num_blocks` reads to the disk's backlog before they are queued.
    ///
    /// Call this if streams are read one after another. A new stream then waits for all of these
    /// blocks, although only a few are queued at a time.
    pub fn announce(&mut self, num_blocks: usize) {
        self.num_announced += num_blocks;
        self.shared.lock().manager.num_upcoming_reads += num_blocks;
    }

    /// Waits for the next block. Returns `None` at the end, on error or on timeout.
    pub fn next_block(&mut self) -> Option<Arc<OffloadedBlock>> {
        self.wait_ready(Duration::MAX);
        let Some(result) = self.results.front()?.get() else {
            self.shared.lock().manager.stats.timeouts += 1;
            return None;
        };

        let block = result.clone()?;
        self.results.pop_front();
        self.delivered += 1;
        Some(block)
    }

    /// Waits for at most `timeout`, and returns whether [`Self::next_block`] would return at once.
    pub fn wait_ready(&mut self, timeout: Duration) -> bool {
        self.read_ahead(READ_AHEAD_BLOCKS);
        let Some(result) = self.results.front() else {
            return true;
        };

        let time_left = self.deadline.saturating_sub(self.shared.now());
        let has_ended = |state: &StoreState| state.is_stopping || result.get().is_some();
        self.shared.wait_until(timeout.min(time_left), has_ended) || time_left <= timeout
    }

    /// Starts the reads of the next `num_blocks` blocks, which stay in memory until delivered.
    pub fn read_ahead(&mut self, num_blocks: usize) {
        let wanted = self.chain[self.delivered..].iter().take(num_blocks);
        for hash in wanted.skip(self.results.len()) {
            let mut state = self.shared.lock();
            if self.num_announced > 0 {
                self.num_announced -= 1;
                state.manager.num_upcoming_reads -= 1;
            }
            self.results.push_back(state.manager.queue_read(*hash));
            drop(state);
            self.shared.read_ready.notify_one();
        }
    }
}

impl Drop for BlockReadStream {
    fn drop(&mut self) {
        self.results.clear();

        let mut state = self.shared.lock();
        state.manager.num_upcoming_reads -= self.num_announced;
        state.manager.cancel_abandoned_reads();
        state.manager.stats.disk.fetched += self.delivered as u64;
    }
}
