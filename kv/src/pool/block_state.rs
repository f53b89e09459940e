//! State machine of a pool block.

use serde::{Deserialize, Serialize};

/// Index of a block in KV memory, less than the pool size.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct BlockId(pub u32);

/// Lifecycle of a block.
///
/// A block is allocated (`Free → Filling`), then committed (`Filling → Ready`) or abandoned
/// (`Filling → Free`). A cached block alternates between `Ready` and `Pinned`. Only an unpinned
/// block can be evicted (`Ready → Evicting → Free`).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BlockState {
    /// Unallocated.
    Free,
    /// Being written by one sequence, which has exclusive access.
    Filling,
    /// Cached and unreferenced.
    Ready,
    /// Cached and read-only, with a reference count of at least 1.
    Pinned(u32),
    /// Removed from the cache and about to be freed.
    Evicting,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum BlockTransition {
    Allocate,
    Commit,
    /// The writer releases the block without committing it.
    Abandon,
    Pin,
    Unpin,
    Evict,
    /// Completes an eviction.
    Clear,
}

impl BlockState {
    /// Returns `None` if `transition` is invalid in this state.
    pub(crate) fn next_state(self, transition: BlockTransition) -> Option<Self> {
        match (self, transition) {
            (Self::Free, BlockTransition::Allocate) => Some(Self::Filling),
            (Self::Filling, BlockTransition::Commit) => Some(Self::Ready),
            (Self::Filling, BlockTransition::Abandon)
            | (Self::Evicting, BlockTransition::Clear) => Some(Self::Free),
            (Self::Ready, BlockTransition::Pin) => Some(Self::Pinned(1)),
            (Self::Ready, BlockTransition::Evict) => Some(Self::Evicting),
            (Self::Pinned(ref_count), BlockTransition::Pin) => {
                ref_count.checked_add(1).map(Self::Pinned)
            }
            (Self::Pinned(0 | 1), BlockTransition::Unpin) => Some(Self::Ready),
            (Self::Pinned(ref_count), BlockTransition::Unpin) => Some(Self::Pinned(ref_count - 1)),
            _ => None,
        }
    }
}

/// Block counts by state, which always sum to the pool size.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct BlockCounts {
    /// Unallocated.
    pub free: u32,
    /// Being written.
    pub filling: u32,
    /// Cached and unreferenced.
    pub ready: u32,
    /// Referenced by at least one sequence.
    pub pinned: u32,
}

impl BlockCounts {
    pub(crate) fn count_mut(&mut self, state: BlockState) -> Option<&mut u32> {
        match state {
            BlockState::Free => Some(&mut self.free),
            BlockState::Filling => Some(&mut self.filling),
            BlockState::Ready => Some(&mut self.ready),
            BlockState::Pinned(_) => Some(&mut self.pinned),
            // This state never outlasts a single pool call.
            BlockState::Evicting => None,
        }
    }
}
