//! Compares lookups with a direct application of the hit rule to each worker's blocks.

use std::num::NonZeroU32;

use proptest::prelude::*;
use starling_ids::{Incarnation, NodeId};

use super::*;
use crate::groups::{SparseGroup, SparseKind};
use crate::hash::tag::shared_hash;
use crate::hash::{HashSeed, block_hashes};
use crate::index::IndexLimits;

const BLOCK_SIZE: usize = 4;
const NUM_BLOCKS: usize = 24;

fn worker(index: usize) -> WorkerId {
    WorkerId {
        node: NodeId::new("n").unwrap(),
        index: index as u16,
    }
}

fn groups() -> CacheGroups {
    let group = |kind, block_size| SparseGroup {
        kind,
        block_size: NonZeroU32::new(block_size).unwrap(),
        num_parts: 1,
    };
    let window = SparseKind::SlidingWindow(NonZeroU32::new(10).unwrap());
    CacheGroups {
        block_size: BLOCK_SIZE,
        sparse: vec![group(window, 2), group(SparseKind::Recurrent, 4)],
    }
}

struct Fixture {
    index: PrefixIndex,
    tagged: TaggedIndex,
    chain: Vec<BlockHash>,
}

impl Fixture {
    fn new(num_workers: usize, groups: Option<&CacheGroups>) -> Self {
        let tokens: Vec<_> = (0..(NUM_BLOCKS * BLOCK_SIZE) as u32).collect();
        let fixture = Self {
            index: PrefixIndex::new(IndexLimits::default()),
            tagged: TaggedIndex::default(),
            chain: block_hashes(HashSeed(1), &tokens, BLOCK_SIZE),
        };
        for id in (0..num_workers).map(worker) {
            fixture.tagged.set_groups(&id, groups);
            fixture.index.add_worker(id, Incarnation(1)).unwrap();
        }
        fixture
    }

    fn checkpoint(&self, blocks: usize) -> Vec<BlockHash> {
        let groups = groups();
        let parts = groups.checkpoint(&self.chain, blocks * BLOCK_SIZE);
        parts.map(|part| part.hash).collect()
    }

    fn store(&self, index: usize, tier: Tier, blocks: &[BlockHash]) {
        let id = worker(index);
        let mut event = KvEvent::OffloadStored {
            tier,
            parent: None,
            blocks: blocks.to_vec(),
        };
        self.tagged.extract(&id, &mut event);
        self.index.apply(&id, Incarnation(1), &event).unwrap();
    }

    fn share(&self, index: usize, blocks: &[BlockHash]) {
        let blocks: Vec<_> = blocks.iter().copied().map(shared_hash).collect();
        self.store(index, Tier::Disk, &blocks);
    }

    /// Returns a worker's `[device, host, disk]` blocks, summed over its overlaps.
    fn hit(&self, index: usize, prompt_tokens: usize) -> [u32; 3] {
        let owner = self.index.owner(&worker(index), 0);
        let overlaps = self
            .tagged
            .overlaps(&self.index, &self.chain, prompt_tokens);
        let own = overlaps
            .iter()
            .filter(|overlap| Some(overlap.owner) == owner);
        own.fold([0; 3], |[device, host, disk], overlap| {
            [
                device + overlap.device,
                host + overlap.host,
                disk + overlap.disk,
            ]
        })
    }
}

#[test]
fn shared_store_is_a_hit_for_every_worker_that_uses_it() {
    let fixture = Fixture::new(4, None);
    let chain = &fixture.chain;
    fixture.share(0, &chain[..8]);
    fixture.share(1, &chain[8..20]);
    fixture.store(1, Tier::Device, &chain[..5]);
    fixture.share(2, &[BlockHash(7)]);

    let hits = || [0, 1, 2, 3].map(|index| fixture.hit(index, 999));
    assert_eq!(hits(), [[0, 0, 20], [5, 0, 15], [0, 0, 20], [0, 0, 0]]);

    fixture.tagged.remove_worker(&worker(1));
    assert_eq!(hits(), [[0, 0, 8], [5, 0, 0], [0, 0, 8], [0, 0, 0]]);
}

#[test]
fn hybrid_hit_in_the_shared_store_needs_a_checkpoint_there() {
    let fixture = Fixture::new(2, Some(&groups()));
    fixture.share(0, &fixture.chain);
    fixture.share(1, &[BlockHash(7)]);
    fixture.store(0, Tier::Device, &fixture.checkpoint(20));
    assert_eq!(fixture.hit(1, 999), [0; 3]);

    fixture.share(0, &fixture.checkpoint(9));
    assert_eq!(fixture.hit(1, 999), [0, 0, 9]);
}

#[test]
fn full_shared_store_leaves_room_for_checkpoints() {
    let mut fixture = Fixture::new(2, None);
    fixture.tagged = TaggedIndex::new(10);
    fixture.tagged.set_groups(&worker(1), Some(&groups()));
    let is_truncated = |index, tier| fixture.tagged.is_truncated(&worker(index), tier);

    fixture.share(0, &fixture.chain);
    fixture.store(1, Tier::Device, &fixture.chain);
    fixture.store(1, Tier::Device, &fixture.checkpoint(20));
    assert_eq!(fixture.hit(0, 999), [0, 0, 10]);
    assert_eq!(fixture.hit(1, 999), [20, 0, 0]);
    assert_eq!(fixture.tagged.take_num_ignored(), NUM_BLOCKS as u64 - 10);
    assert!(is_truncated(0, Tier::Disk));
    assert!(!is_truncated(0, Tier::Device) && !is_truncated(1, Tier::Device));

    let mut cleared = KvEvent::OffloadCleared { tier: Tier::Disk };
    fixture.tagged.extract(&worker(0), &mut cleared);
    assert!(!is_truncated(0, Tier::Disk));
}

#[test]
fn match_beyond_the_last_checkpoint_is_a_branch_point() {
    let fixture = Fixture::new(1, Some(&groups()));
    let lookup = || {
        let overlaps = fixture.tagged.overlaps(&fixture.index, &fixture.chain, 999);
        (overlaps[0].device, overlaps[0].branch_point)
    };

    fixture.store(0, Tier::Device, &fixture.chain[..20]);
    assert_eq!(lookup(), (0, 20));
    fixture.store(0, Tier::Device, &fixture.checkpoint(9));
    assert_eq!(lookup(), (9, 20));
    fixture.store(0, Tier::Device, &fixture.checkpoint(20));
    assert_eq!(lookup(), (20, 0));
}

proptest! {
    #[test]
    fn each_worker_hits_its_own_last_checkpoint(
        // Per worker and tier: the prefix length, and checkpoints with the index of a missing part.
        workers in prop::collection::vec(
            prop::array::uniform3((0..=NUM_BLOCKS, prop::collection::vec((1..=NUM_BLOCKS, 0..20usize), 0..4))),
            1..6,
        ),
        prompt_tokens in 1..=NUM_BLOCKS * BLOCK_SIZE + 1,
    ) {
        let fixture = Fixture::new(workers.len(), Some(&groups()));
        let mut stored = HashSet::new();
        for (index, tiers) in workers.iter().enumerate() {
            for (tier, (len, checkpoints)) in Tier::ALL.into_iter().zip(tiers) {
                fixture.store(index, tier, &fixture.chain[..*len]);
                for (position, missing) in checkpoints {
                    let mut parts = fixture.checkpoint(*position);
                    if *missing < parts.len() {
                        parts.remove(*missing);
                    }
                    fixture.store(index, tier, &parts);
                    stored.extend(parts.into_iter().map(|hash| (index, tier, hash)));
                }
            }
        }

        for (index, tiers) in workers.iter().enumerate() {
            // Tries every position, unlike `CacheGroups::longest_hit`.
            let last_checkpoint = |sources: &[Tier], num_tiers: usize| {
                let len = tiers[..num_tiers].iter().map(|(len, _)| *len).max().unwrap();
                let has = |hash: &BlockHash| sources.iter().any(|tier| stored.contains(&(index, *tier, *hash)));
                let mut positions = 0..=len.min((prompt_tokens - 1) / BLOCK_SIZE);
                positions.rfind(|position| fixture.checkpoint(*position).iter().all(has)).unwrap() as u32
            };
            let host = last_checkpoint(&[Tier::Host], 2);
            let total = last_checkpoint(&[Tier::Host, Tier::Disk], 3);
            let expected = [last_checkpoint(&[Tier::Device], 1), host, total - host];
            prop_assert_eq!(fixture.hit(index, prompt_tokens), expected);
        }
    }
}
