//! Mirror of the server's cached blocks, built from KV events and keyed by Starling block hashes.
//!
//! Its size is bounded because the event subscriber tracks at most `MAX_TRACKED_BLOCKS` blocks.

use std::collections::{HashMap, HashSet};

use starling_ids::BlockHash;
use starling_kv::events::KvEvent;
use starling_kv::groups::{CacheGroups, is_sparse};
use starling_kv::hash::tag::shared_hash;
use starling_kv::index::Tier;
use starling_kv::offload::TierInventory;

/// The lengths in tokens of the prefixes of a prompt that a server need not compute.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct PrefixHit {
    pub(crate) device: usize,
    /// With blocks from the server's offload tiers.
    pub(crate) offloaded: usize,
}

/// The blocks of one storage tier.
#[derive(Debug, Default)]
struct TierBlocks {
    /// Maps each block to the preceding block of its prompt.
    parents: HashMap<BlockHash, Option<BlockHash>>,
    /// The number of full-attention blocks, in which routers measure prompts.
    num_full: usize,
    peak_full: usize,
    has_evicted: bool,
}

impl TierBlocks {
    fn contains(&self, block: &BlockHash) -> bool {
        self.parents.contains_key(block)
    }

    fn store(&mut self, mut parent: Option<BlockHash>, blocks: &[BlockHash]) {
        for block in blocks {
            if self.parents.insert(*block, parent).is_none() && !is_sparse(*block) {
                self.num_full += 1;
            }
            parent = Some(*block);
        }
        self.peak_full = self.peak_full.max(self.num_full);
    }

    fn remove(&mut self, blocks: &[BlockHash]) {
        for block in blocks {
            if self.parents.remove(block).is_some() && !is_sparse(*block) {
                self.num_full -= 1;
                self.has_evicted = true;
            }
        }
    }

    /// A tier that evicts has been full. Taking the peak corrects for a removal with another cause.
    fn capacity(&self) -> Option<usize> {
        (self.has_evicted || self.peak_full == 0).then_some(self.peak_full)
    }
}

/// Cached blocks per storage tier.
#[derive(Debug, Default)]
pub(crate) struct BlockInventory {
    device: TierBlocks,
    /// The sparse blocks on the device, which are not part of a chain.
    device_sparse: HashSet<BlockHash>,
    host: TierBlocks,
    disk: TierBlocks,
}

impl BlockInventory {
    fn tier_mut(&mut self, tier: Tier) -> &mut TierBlocks {
        match tier {
            Tier::Device => &mut self.device,
            Tier::Host => &mut self.host,
            Tier::Disk => &mut self.disk,
        }
    }

    pub(crate) fn apply(&mut self, event: &KvEvent) {
        match event {
            KvEvent::Stored { blocks, .. } if blocks.iter().copied().all(is_sparse) => {
                self.device_sparse.extend(blocks);
            }
            KvEvent::Stored { parent, blocks } => self.device.store(*parent, blocks),
            KvEvent::OffloadStored {
                tier,
                parent,
                blocks,
            } => self.tier_mut(*tier).store(*parent, blocks),
            KvEvent::Removed { blocks } => {
                self.device.remove(blocks);
                for block in blocks {
                    self.device_sparse.remove(block);
                }
            }
            KvEvent::OffloadRemoved { tier, blocks } => self.tier_mut(*tier).remove(blocks),
            KvEvent::Cleared => {
                self.device = TierBlocks::default();
                self.device_sparse.clear();
            }
            KvEvent::OffloadCleared { tier } => *self.tier_mut(*tier) = TierBlocks::default(),
        }
    }

    /// Number of full-attention blocks in device memory, excluding the offload tiers.
    pub(crate) fn len(&self) -> usize {
        self.device.parents.len()
    }

    /// Returns how many blocks the largest offload tier can hold, which servers do not report.
    /// Returns `None` until every tier in use has evicted a block.
    pub(crate) fn offload_capacity(&self) -> Option<usize> {
        let largest = self.host.capacity()?.max(self.disk.capacity()?);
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

        let is_offloaded = |hash| {
            self.host.contains(&hash)
                || self.disk.contains(&hash)
                || self.disk.contains(&shared_hash(hash))
        };
        let on_device = |hash: &&BlockHash| self.device.contains(hash);
        let on_any_tier = |hash: &&BlockHash| on_device(hash) || is_offloaded(**hash);
        let num_tokens = |num_blocks: usize| max_tokens.min(num_blocks * groups.block_size);
        let device = num_tokens(hashes.iter().take_while(on_device).count());
        let total = num_tokens(hashes.iter().take_while(on_any_tier).count());

        PrefixHit {
            device: groups.longest_hit(hashes, device, |hash| self.device_sparse.contains(&hash)),
            offloaded: groups.longest_hit(hashes, total, is_offloaded),
        }
    }

    /// Returns `(parent, block)` pairs, with parents before their children.
    pub(crate) fn device_blocks(&self) -> Vec<(Option<BlockHash>, BlockHash)> {
        let mut list = Vec::with_capacity(self.device.parents.len());
        let mut visited = HashSet::new();
        for hash in self.device.parents.keys() {
            let chain_start = list.len();
            let mut next = Some(*hash);
            while let Some(current) = next
                && let Some(&parent) = self.device.parents.get(&current)
                && visited.insert(current)
            {
                list.push((parent, current));
                next = parent;
            }
            list[chain_start..].reverse();
        }
        list.extend(self.device_sparse.iter().map(|hash| (None, *hash)));
        list
    }

    /// Returns the blocks of each non-empty offload tier.
    pub(crate) fn offloaded_blocks(&self) -> Vec<TierInventory> {
        let mut tiers = Vec::new();
        for (tier, blocks) in [(Tier::Host, &self.host), (Tier::Disk, &self.disk)] {
            if !blocks.parents.is_empty() {
                let pairs = blocks.parents.iter().map(|(hash, parent)| (*parent, *hash));
                tiers.push((tier, pairs.collect()));
            }
        }
        tiers
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn hash(index: u128) -> BlockHash {
        // Distribute the bits like a real hash.
        BlockHash(index.wrapping_mul(0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835))
    }

    #[test]
    fn parents_come_before_children_and_orphans_are_kept() {
        let mut inventory = BlockInventory::default();
        let chain: Vec<BlockHash> = (1..40).map(hash).collect();
        inventory.apply(&KvEvent::Stored {
            parent: None,
            blocks: chain.clone(),
        });
        inventory.apply(&KvEvent::Stored {
            parent: Some(chain[4]),
            blocks: vec![hash(100), hash(101)],
        });
        inventory.apply(&KvEvent::Removed {
            blocks: vec![chain[20]],
        });

        let list = inventory.device_blocks();
        assert_eq!((list.len(), inventory.len()), (40, 40));
        let position_of = |target: BlockHash| list.iter().position(|(_, hash)| *hash == target);
        for (index, (parent, _)) in list.iter().enumerate() {
            assert!(
                parent
                    .and_then(position_of)
                    .is_none_or(|parent_index| parent_index < index)
            );
        }
        let hit = |hashes: &[_]| inventory.hit(&CacheGroups::dense(1), hashes, 99).device;
        assert_eq!((hit(&chain), hit(&[hash(7_777)])), (20, 0));

        inventory.apply(&KvEvent::Cleared);
        assert!(inventory.device_blocks().is_empty() && inventory.offloaded_blocks().is_empty());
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
        assert_eq!((inventory.len(), inventory.device_blocks().len()), (10, 12));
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
        assert_eq!(
            inventory.offloaded_blocks(),
            [(Tier::Host, vec![(Some(hash(1)), hash(2))])]
        );
        assert_eq!(inventory.len(), 0);
        inventory.apply(&KvEvent::OffloadCleared { tier: Tier::Host });
        assert!(inventory.offloaded_blocks().is_empty());
    }
}
