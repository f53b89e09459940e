//! Reads blocks on disk from outside the engine thread, for transfer to other workers.
//!
//! Each stream has its own result channel, a deadline and bounded read-ahead. It ends at the first
//! missing or corrupt block, or when the store shuts down.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, channel};
use std::time::Duration;

use starling_ids::BlockHash;

use super::store::{STREAM_ID_BIT, SharedStore};
use super::{FetchId, FetchResult, OffloadedBlock};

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
        let (sender, results) = channel();
        let mut state = self.shared.lock();
        let blocks = state.manager.readable_prefix_len(chain, now);
        if blocks == 0 || state.is_stopping {
            return None;
        }
        state.manager.record_access(&chain[..blocks]);
        state.last_stream_id += 1;
        let fetch_id = FetchId(STREAM_ID_BIT | state.last_stream_id);
        state.streams.insert(fetch_id, sender);
        drop(state);
        Some(BlockReadStream {
            shared: Arc::clone(&self.shared),
            fetch_id,
            chain: chain[..blocks].into(),
            results,
            reorder_buffer: BTreeMap::new(),
            requested: 0,
            delivered: 0,
            deadline: now + timeout,
        })
    }
}

/// A blocking stream of offloaded blocks in chain order. Dropping it cancels queued reads.
#[derive(Debug)]
pub struct BlockReadStream {
    shared: Arc<SharedStore>,
    fetch_id: FetchId,
    chain: Box<[BlockHash]>,
    results: Receiver<FetchResult>,
    reorder_buffer: BTreeMap<usize, FetchResult>,
    requested: usize,
    delivered: usize,
    deadline: Duration,
}

impl BlockReadStream {
    /// Returns the total number of blocks expected.
    pub fn num_blocks(&self) -> usize {
        self.chain.len()
    }

    /// Waits for the next block. Returns `None` at the end, on error or on timeout.
    pub fn next_block(&mut self) -> Option<Arc<OffloadedBlock>> {
        let index = self.delivered;
        self.request_up_to(index + READ_AHEAD_BLOCKS);
        while !self.reorder_buffer.contains_key(&index) && index < self.chain.len() {
            let remaining = self.deadline.saturating_sub(self.shared.now());
            let result = self.results.recv_timeout(remaining).ok()?;
            self.reorder_buffer.insert(result.index, result);
        }
        let block = self.reorder_buffer.remove(&index)?.block?;
        self.delivered += 1;
        Some(block)
    }

    /// Returns whether the next result is available without blocking.
    pub fn is_next_ready(&mut self) -> bool {
        self.reorder_buffer
            .extend(self.results.try_iter().map(|result| (result.index, result)));
        self.reorder_buffer.contains_key(&self.delivered)
    }

    fn request_up_to(&mut self, end: usize) {
        let end = end.min(self.chain.len());
        if self.requested >= end {
            return;
        }
        let ready = self.shared.lock().manager.fetch(
            self.fetch_id,
            self.requested,
            &self.chain[self.requested..end],
        );
        self.requested = end;
        self.reorder_buffer
            .extend(ready.into_iter().map(|result| (result.index, result)));
        self.shared.read_ready.notify_all();
    }
}

impl Drop for BlockReadStream {
    fn drop(&mut self) {
        let mut state = self.shared.lock();
        state.streams.remove(&self.fetch_id);
        state.manager.cancel_fetch(self.fetch_id);
        state.manager.record_fetched(self.delivered);
    }
}
