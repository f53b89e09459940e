//! Mirror of the server's cached blocks, built from KV events and keyed by Starling block hashes.
//!
//! Its size is bounded by the number of blocks that the event subscriber tracks.

use starling_engine::CacheInventory;
use starling_ids::BlockHash;
use starling_kv::bucket_map::BucketMap;
use starling_kv::events::KvEvent;
use starling_kv::groups::{CacheGroups, is_sparse};
use starling_kv::hash::tag::{shared_hash, strip_shared};
use starling_kv::index::Tier;

/// The lengths in tokens of the prefixes of a prompt that a server need not compute.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct PrefixHit {
    pub(crate) device: usize,
    /// With blocks from the server's offload tiers.
    pub(crate) offloaded: usize,
}

/// The size of one storage tier in full-attention blocks, in which routers measure prompts.
#[derive(Debug, Clone, Copy, Default)]
struct TierSize {
    num_full: usize,
    peak_full: usize,
    has_evicted: bool,
}

impl TierSize {
    /// A tier that evicts has been full. Taking the peak corrects for a removal with another cause.
    fn capacity(&self) -> Option<usize> {
        (self.has_evicted || self.peak_full == 0).then_some(self.peak_full)
    }
}

/// The places that hold a block.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
struct Copies {
    tiers: [bool; Tier::ALL.len()],
    /// Whether the block is in a shared store, which counts as part of the disk tier.
    is_shared: bool,
}

/// Cached blocks on all storage tiers.
#[derive(Debug, Default)]
pub(crate) struct BlockInventory {
    blocks: BucketMap<BlockHash, Copies>,
    sizes: [TierSize; Tier::ALL.len()],
}

impl BlockInventory {
    pub(crate) fn apply(&mut self, event: &KvEvent) {
        let tier = event.tier();
        match event {
            KvEvent::Stored { blocks, .. } | KvEvent::OffloadStored { blocks, .. } => {
                blocks.iter().for_each(|hash| self.set(tier, *hash, true));
            }
            KvEvent::Removed { blocks } | KvEvent::OffloadRemoved { blocks, .. } => {
                blocks.iter().for_each(|hash| self.set(tier, *hash, false));
            }
            KvEvent::Cleared | KvEvent::OffloadCleared { .. } => {
                self.sizes[tier as usize] = TierSize::default();
                self.blocks.retain(|_, copies| {
                    copies.tiers[tier as usize] = false;
                    copies.is_shared &= tier != Tier::Disk;
                    *copies != Copies::default()
                });
            }
        }
    }

    fn set(&mut self, tier: Tier, published: BlockHash, is_cached: bool) {
        let shared = strip_shared(published);
        let hash = shared.unwrap_or(published);
        let copies = self.blocks.entry(hash).or_default();
        let copy = match shared {
            Some(_) => &mut copies.is_shared,
            None => &mut copies.tiers[tier as usize],
        };

        if std::mem::replace(copy, is_cached) != is_cached && !is_sparse(hash) {
            let size = &mut self.sizes[tier as usize];
            size.num_full = if is_cached {
                size.num_full + 1
            } else {
                size.num_full - 1
            };
            size.peak_full = size.peak_full.max(size.num_full);
            size.has_evicted |= !is_cached;
        }
        if *copies == Copies::default() {
            self.blocks.remove(&hash);
        }
    }

    /// Number of full-attention blocks in device memory, excluding the offload tiers.
    pub(crate) fn len(&self) -> usize {
        self.sizes[Tier::Device as usize].num_full
    }

    /// Returns how many blocks the largest offload tier can hold, which servers do not report.
    /// Returns `None` until every tier in use has evicted a block.
    pub(crate) fn offload_capacity(&self) -> Option<usize> {
        let [_, host, disk] = self.sizes;
        let largest = host.capacity()?.max(disk.capacity()?);
        (largest > 0).then_some(largest)
    }

    /// Looks up a prompt of `prompt_len` tokens whose full blocks are `hashes`.
    pub(crate) fn hit(
        &self,
        groups: &CacheGroups,
        hashes: &[BlockHash],
        prompt_len: usize,
    ) -> PrefixHit {
        // Even on a full cache hit, the server recomputes the last prompt token to get logits.
        let mut max_tokens = prompt_len.saturating_sub(1);
        if groups.is_hybrid() {
            max_tokens -= max_tokens % groups.block_size;
        }

        let copies = |hash| self.blocks.get(&hash).copied().unwrap_or_default();
        let is_on_device = |hash| copies(hash).tiers[Tier::Device as usize];
        let is_offloaded = |hash| {
            let Copies {
                tiers: [_, host, disk],
                is_shared,
            } = copies(hash);
            host || disk || is_shared
        };
        let num_tokens = |num_blocks: usize| max_tokens.min(num_blocks * groups.block_size);
        let device = hashes.iter().take_while(|hash| is_on_device(**hash));
        let total = hashes
            .iter()
            .take_while(|hash| self.blocks.contains_key(hash));

        PrefixHit {
            device: groups.longest_hit(hashes, num_tokens(device.count()), is_on_device),
            offloaded: groups.longest_hit(hashes, num_tokens(total.count()), is_offloaded),
        }
    }

    pub(crate) fn list_bucket(&self, bucket: usize) -> CacheInventory {
        let mut blocks = Vec::new();
        for (hash, copies) in self.blocks.bucket(bucket) {
            let tiers = Tier::ALL
                .into_iter()
                .filter(|it| copies.tiers[*it as usize]);
            blocks.extend(tiers.map(|tier| (tier, *hash)));
            blocks.extend(copies.is_shared.then(|| (Tier::Disk, shared_hash(*hash))));
        }
        blocks
    }
}

#[cfg(test)]
mod tests {
    use starling_kv::bucket_map::NUM_BUCKETS;

    use super::*;

    fn hash(index: u128) -> BlockHash {
        BlockHash(index)
    }

    fn list(inventory: &BlockInventory) -> CacheInventory {
        let buckets = (0..NUM_BUCKETS).flat_map(|bucket| inventory.list_bucket(bucket));
        itertools::sorted(buckets).collect()
    }

    #[test]
    fn hit_ends_at_the_first_missing_block() {
        let mut inventory = BlockInventory::default();
        let chain: Vec<BlockHash> = (1..40).map(hash).collect();
        inventory.apply(&KvEvent::Stored {
            parent: None,
            blocks: chain.clone(),
        });
        inventory.apply(&KvEvent::Removed {
            blocks: vec![chain[20]],
        });

        assert_eq!((list(&inventory).len(), inventory.len()), (38, 38));
        let hit = |hashes: &[_]| inventory.hit(&CacheGroups::dense(1), hashes, 99).device;
        assert_eq!((hit(&chain), hit(&[hash(7_777)])), (20, 0));

        inventory.apply(&KvEvent::Cleared);
        assert_eq!(list(&inventory), []);
    }

    #[test]
    fn hybrid_hit_ends_at_a_checkpoint_of_its_tier() {
        let state = r#"{"kind": "recurrent", "block_size": 4, "num_parts": 1}"#;
        let groups = CacheGroups {
            block_size: 4,
            sparse: vec![serde_json::from_str(state).unwrap()],
        };
        let chain: Vec<_> = (1..=10).map(hash).collect();
        let checkpoint = |at| {
            groups
                .checkpoint(&chain, at)
                .map(|part| part.hash)
                .collect()
        };

        let mut inventory = BlockInventory::default();
        let parent = None;
        for blocks in [chain.clone(), checkpoint(12), checkpoint(40)] {
            inventory.apply(&KvEvent::Stored { parent, blocks });
        }
        inventory.apply(&KvEvent::OffloadStored {
            tier: Tier::Host,
            parent,
            blocks: checkpoint(24),
        });

        let hit = |prompt_len| {
            let hit = inventory.hit(&groups, &chain, prompt_len);
            (hit.device, hit.offloaded)
        };
        assert_eq!([41, 40, 12].map(hit), [(40, 24), (12, 24), (0, 0)]);
        assert_eq!((inventory.len(), list(&inventory).len()), (10, 13));
    }

    #[test]
    fn offload_capacity_is_learned_from_evictions() {
        let stored = |tier, range: std::ops::Range<u128>| KvEvent::OffloadStored {
            tier,
            parent: None,
            blocks: range.map(hash).collect(),
        };
        let removed = |tier, range: std::ops::Range<u128>| KvEvent::OffloadRemoved {
            tier,
            blocks: range.map(hash).collect(),
        };
        let mut inventory = BlockInventory::default();

        for (event, capacity) in [
            (stored(Tier::Host, 0..10), None),
            (removed(Tier::Host, 0..2), Some(10)),
            (removed(Tier::Host, 2..4), Some(10)),
            // The tier was not full after all.
            (stored(Tier::Host, 8..24), Some(20)),
            (stored(Tier::Disk, 0..50), None),
            (removed(Tier::Disk, 0..1), Some(50)),
            (KvEvent::OffloadCleared { tier: Tier::Disk }, Some(20)),
        ] {
            inventory.apply(&event);
            assert_eq!(inventory.offload_capacity(), capacity, "{event:?}");
        }
    }

    #[test]
    fn offload_tiers_are_tracked_separately() {
        let mut inventory = BlockInventory::default();
        inventory.apply(&KvEvent::OffloadStored {
            tier: Tier::Host,
            parent: None,
            blocks: vec![hash(1), hash(2)],
        });
        inventory.apply(&KvEvent::OffloadRemoved {
            tier: Tier::Host,
            blocks: vec![hash(1)],
        });
        let shared = shared_hash(hash(2));
        inventory.apply(&KvEvent::OffloadStored {
            tier: Tier::Disk,
            parent: None,
            blocks: vec![shared],
        });
        assert_eq!(
            list(&inventory),
            [(Tier::Host, hash(2)), (Tier::Disk, shared)]
        );
        assert_eq!(inventory.len(), 0);

        inventory.apply(&KvEvent::OffloadCleared { tier: Tier::Disk });
        assert_eq!(list(&inventory), [(Tier::Host, hash(2))]);
    }
}
