//! The worker's side of the index: the sampled blocks of its cache, as routers know them.

use std::collections::HashMap;

use starling_ids::BlockHash;

use super::update::{BlockKey, DISK, IndexUpdate, Media, SHARED};
use crate::bucket_map::NUM_BUCKETS;
use crate::events::KvEvent;
use crate::hash::BuildFoldHasher;
use crate::hash::tag::strip_shared;
use crate::tier::Tier;

type Bucket = HashMap<BlockKey, Media, BuildFoldHasher>;

/// Turns a cache's [`KvEvent`]s into [`IndexUpdate`]s, and keeps their sum for new subscribers.
#[derive(Debug)]
pub struct CacheSummary {
    buckets: Vec<Bucket>,
    updates: Vec<IndexUpdate>,
}

impl Default for CacheSummary {
    fn default() -> Self {
        Self {
            buckets: vec![Bucket::default(); NUM_BUCKETS],
            updates: Vec::new(),
        }
    }
}

impl CacheSummary {
    /// Records an event of the cache.
    pub fn apply(&mut self, event: &KvEvent) {
        let tier = event.tier();
        match event {
            KvEvent::Stored { blocks, .. } | KvEvent::OffloadStored { blocks, .. } => {
                for (key, medium) in blocks.iter().filter_map(|hash| sample(tier, *hash)) {
                    self.change(key, |media| media | medium);
                }
            }
            KvEvent::Removed { blocks } | KvEvent::OffloadRemoved { blocks, .. } => {
                for (key, medium) in blocks.iter().filter_map(|hash| sample(tier, *hash)) {
                    self.change(key, |media| media & !medium);
                }
            }
            KvEvent::Cleared | KvEvent::OffloadCleared { .. } => {
                let cleared = match tier {
                    Tier::Disk => DISK | SHARED,
                    _ => 1 << tier as u8,
                };
                let keys = Vec::from_iter(self.buckets.iter().flat_map(Bucket::keys).copied());
                for key in keys {
                    self.change(key, |media| media & !cleared);
                }
            }
        }
    }

    /// Replaces one bucket with the cache's actual `blocks` in it, which repairs what wrong or
    /// missing events have left. Returns the number of blocks that were wrong on each tier.
    pub fn reconcile(&mut self, bucket: usize, blocks: &[(Tier, BlockHash)]) -> [usize; 3] {
        let mut actual = Bucket::default();
        actual.extend(self.buckets[bucket].keys().map(|key| (*key, 0)));
        let sampled = blocks
            .iter()
            .filter_map(|(tier, hash)| sample(*tier, *hash));
        for (key, medium) in sampled.filter(|(key, _)| key.bucket() == bucket) {
            *actual.entry(key).or_default() |= medium;
        }

        let num_earlier = self.updates.len();
        for (key, media) in actual {
            self.change(key, |_| media);
        }

        let repairs = &self.updates[num_earlier..];
        Tier::ALL.map(|tier| {
            let is_changed =
                |it: &&IndexUpdate| (it.old_media() ^ it.new_media()) >> tier as u8 & 1 == 1;
            repairs.iter().filter(is_changed).count()
        })
    }

    /// Returns the updates since the last call.
    pub fn take_updates(&mut self) -> Vec<IndexUpdate> {
        std::mem::take(&mut self.updates)
    }

    /// Returns the updates that lead from an empty cache to this one.
    pub fn snapshot(&self) -> Vec<IndexUpdate> {
        let entries = self.buckets.iter().flatten();
        entries
            .map(|(key, media)| IndexUpdate::new(*key, 0, *media))
            .collect()
    }

    fn change(&mut self, key: BlockKey, change: impl FnOnce(Media) -> Media) {
        let bucket = &mut self.buckets[key.bucket()];
        let old = bucket.get(&key).copied().unwrap_or(0);
        let new = change(old);
        if new == old {
            return;
        }

        match new {
            0 => bucket.remove(&key),
            _ => bucket.insert(key, new),
        };
        self.updates.push(IndexUpdate::new(key, old, new));
    }
}

/// Returns the key and the place of a block on `tier`, if the index samples it.
fn sample(tier: Tier, hash: BlockHash) -> Option<(BlockKey, Media)> {
    match strip_shared(hash) {
        Some(hash) => Some((BlockKey::new(hash)?, SHARED)),
        None => Some((BlockKey::new(hash)?, 1 << tier as u8)),
    }
}
