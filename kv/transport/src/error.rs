//! Errors of host memory regions.

use rustix::io::Errno;

/// Why a [`Region`](crate::Region) could not be mapped or locked.
#[derive(Debug, Clone, PartialEq, thiserror::Error)]
pub enum RegionError {
    /// A conflicting guard was not released.
    #[error("timed out waiting for a lock on KV memory")]
    Timeout,
    /// Two ranges to be written overlap.
    #[error("destination ranges overlap")]
    Overlap,
    /// A write targets a mapping of a peer's region.
    #[error("the region is read-only")]
    ReadOnly,
    /// Another process's memfd could shrink while it is mapped.
    #[error("the shared memory is empty or not sealed against shrinking")]
    Unsealed,
    /// A system call failed.
    #[error(transparent)]
    Os(#[from] Errno),
}
