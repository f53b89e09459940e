//! A compact snapshot of per-worker prefix cache hits for a queued request.

use super::offloaded_hits::OffloadedHits;

/// The result of one prefix index lookup, stored sparsely.
#[derive(Debug, Default)]
pub struct PrefixHits {
    /// Slots and their device hits in blocks.
    pub(crate) device: Vec<(u32, u32)>,
    /// Slots and their offload-tier hits.
    pub(crate) offloaded: Vec<(u32, OffloadedHits)>,
}
