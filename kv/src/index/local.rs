//! An index whose workers are in the same process, for trace replay, benchmarks and tests.

use std::collections::HashMap;
use std::ops::Deref;

use starling_ids::WorkerId;

use super::{CacheOwner, CacheSummary, PrefixIndex};
use crate::events::KvEvent;

/// A [`PrefixIndex`] without a memory limit, along with each worker's [`CacheSummary`].
#[derive(Debug)]
pub struct LocalIndex {
    index: PrefixIndex,
    workers: HashMap<WorkerId, (CacheOwner, CacheSummary)>,
}

impl Default for LocalIndex {
    fn default() -> Self {
        Self {
            index: PrefixIndex::new(usize::MAX),
            workers: HashMap::new(),
        }
    }
}

impl LocalIndex {
    /// Returns the handle of a worker's cache, which is added if it is new.
    pub fn owner(&mut self, worker: &WorkerId) -> CacheOwner {
        let add = || {
            let owner = self.index.add_cache(worker.clone());
            self.index.activate(owner, None);
            (owner, CacheSummary::default())
        };
        self.workers.entry(worker.clone()).or_insert_with(add).0
    }

    /// Applies an event of a worker's cache.
    pub fn apply(&mut self, worker: &WorkerId, event: &KvEvent) {
        let owner = self.owner(worker);
        if let Some((_, summary)) = self.workers.get_mut(worker) {
            summary.apply(event);
            self.index.update(owner, &summary.take_updates());
        }
    }
}

impl Deref for LocalIndex {
    type Target = PrefixIndex;

    fn deref(&self) -> &PrefixIndex {
        &self.index
    }
}
