//! Queue through which other threads release blocks to the thread that owns the pool.
//!
//! Each release is delivered exactly once. The queue cannot grow beyond the number of block
//! references that other threads hold. Primitives come from [`super::sync`] so that loom can
//! model-check this file.

use super::BlockId;
use super::sync::{AtomicBool, Mutex, MutexGuard, Ordering, PoisonError};

/// Multi-producer, single-consumer queue of released block IDs.
#[derive(Debug, Default)]
pub struct ReleaseQueue {
    released: Mutex<Vec<BlockId>>,
    /// Set after each push, so a consumer that sees the flag also sees the block IDs.
    has_pending: AtomicBool,
}

impl ReleaseQueue {
    /// Enqueues the block IDs, then calls `wake`. A `take` that follows the wake-up sees them.
    pub fn push(&self, block_ids: &[BlockId], wake: impl FnOnce()) {
        if block_ids.is_empty() {
            return;
        }
        self.lock().extend_from_slice(block_ids);
        // Both sides use a read-modify-write, so no push is lost between the consumer's check and
        // reset.
        self.has_pending.swap(true, Ordering::Release);
        wake();
    }

    /// Drains the queue, keeping duplicates. Does not lock if the queue is empty.
    pub fn take(&self) -> Vec<BlockId> {
        if self.has_pending.swap(false, Ordering::Acquire) {
            std::mem::take(&mut *self.lock())
        } else {
            Vec::new()
        }
    }

    fn lock(&self) -> MutexGuard<'_, Vec<BlockId>> {
        // A panic during a push leaves the vector valid.
        self.released.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
