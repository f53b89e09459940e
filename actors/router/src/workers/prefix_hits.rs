//! A compact snapshot of per-worker prefix cache hits for a queued request.

use super::offloaded_hits::OffloadedHits;

/// The result of one prefix index lookup, stored sparsely.
#[derive(Debug, Default)]
pub struct PrefixHits {
    /// `(worker slot, blocks cached on the device)` pairs.
    pub(crate) device: Vec<(u32, u32)>,
    /// `(worker slot, offload-tier hits)` pairs.
    pub(crate) offloaded: Vec<(u32, OffloadedHits)>,
}
