//! A compact snapshot of per-worker prefix cache hits for a queued request.

use super::offloaded_hits::Below;

/// What workers hold of a prompt, as the prefix index said at one moment, in as few bytes as possible: one that waits keeps it for a
/// while.
#[derive(Debug, Default)]
pub struct Hits {
    /// Slot and leading blocks on its device.
    pub(crate) hits: Vec<(u32, u32)>,
    /// Slot and what it has on slower tiers.
    pub(crate) below: Vec<(u32, Below)>,
}

impl Hits {
    /// How many workers hold some of it.
    #[must_use]
    pub fn workers(&self) -> usize {
        self.hits.len()
    }
}
