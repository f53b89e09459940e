//! Compares lookups with a direct application of the hit rule to each worker's blocks.

use std::collections::HashSet;
use std::num::NonZeroU32;
use std::ops::Range;

use proptest::prelude::*;
use starling_ids::NodeId;

use super::*;
use crate::bucket_map::{BucketMap, NUM_BUCKETS};
use crate::events::KvEvent;
use crate::groups::{SparseGroup, SparseKind};
use crate::hash::tag::shared_hash;
use crate::hash::{HashSeed, block_hashes};

const BLOCK_SIZE: usize = 4;

fn worker(index: usize) -> WorkerId {
    WorkerId {
        node: NodeId::new("n").unwrap(),
        index: index as u16,
    }
}

/// Returns a prompt whose first `num_shared` blocks all sessions have in common.
fn prompt(session: u32, num_shared: usize, num_blocks: usize) -> Vec<BlockHash> {
    let mut tokens = vec![0; num_shared * BLOCK_SIZE];
    tokens.resize(num_blocks * BLOCK_SIZE, session + 1);
    block_hashes(HashSeed(1), &tokens, BLOCK_SIZE)
}

fn stored(tier: Tier, blocks: &[BlockHash]) -> KvEvent {
    KvEvent::OffloadStored {
        tier,
        parent: None,
        blocks: blocks.to_vec(),
    }
}

fn removed(tier: Tier, blocks: &[BlockHash]) -> KvEvent {
    KvEvent::OffloadRemoved {
        tier,
        blocks: blocks.to_vec(),
    }
}

fn shared(blocks: &[BlockHash]) -> KvEvent {
    stored(
        Tier::Disk,
        &Vec::from_iter(blocks.iter().copied().map(shared_hash)),
    )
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

fn checkpoint(chain: &[BlockHash], blocks: usize) -> Vec<BlockHash> {
    let groups = groups();
    let parts = groups.checkpoint(chain, blocks * BLOCK_SIZE);
    parts.map(|part| part.hash).collect()
}

/// An index and its workers, which behave as they do over the network.
struct Fleet {
    index: PrefixIndex,
    caches: Vec<(CacheOwner, CacheSummary)>,
}

impl Fleet {
    fn new(num_workers: usize, max_bytes: usize) -> Self {
        let index = PrefixIndex::new(max_bytes);
        let add = |number| {
            let owner = index.add_cache(worker(number));
            index.activate(owner, None);
            (owner, CacheSummary::default())
        };
        let caches = (0..num_workers).map(add).collect();
        Self { index, caches }
    }

    fn hybrid(num_workers: usize) -> Self {
        let fleet = Self::new(num_workers, usize::MAX);
        for (owner, _) in &fleet.caches {
            fleet.index.set_groups(*owner, Some(&groups()));
        }
        fleet
    }

    fn apply(&mut self, number: usize, event: KvEvent) {
        let (owner, summary) = &mut self.caches[number];
        summary.apply(&event);
        self.index.update(*owner, &summary.take_updates());
        self.index.maintain();
    }

    fn resubscribe(&mut self, number: usize) {
        let (owner, summary) = &mut self.caches[number];
        let new = self.index.add_cache(worker(number));
        self.index.update(new, &summary.snapshot());
        self.index
            .activate(new, Some(std::mem::replace(owner, new)));
    }

    /// Lets the index adapt its precision, and sends the snapshots that it asks for.
    fn settle(&mut self) {
        for number in (0..self.caches.len()).cycle().take(1_000) {
            self.index.maintain();
            if self.index.needs_snapshot(self.caches[number].0) {
                self.resubscribe(number);
            }
        }
    }

    /// Returns a worker's `[device, host, disk]` blocks, summed over its overlaps.
    fn hit(&self, number: usize, chain: &[BlockHash], prompt_tokens: usize) -> [u32; 3] {
        let overlaps = self.index.overlaps(chain, prompt_tokens);
        let own = overlaps
            .iter()
            .filter(|it| it.owner == self.caches[number].0);
        own.fold([0; 3], |[device, host, disk], it| {
            [device + it.device, host + it.host, disk + it.disk]
        })
    }

    fn hit_blocks(&self, number: usize, chain: &[BlockHash]) -> u32 {
        self.hit(number, chain, usize::MAX).iter().sum()
    }
}

#[test]
fn long_prompt_costs_few_entries_and_loses_less_than_a_64th() {
    let chain = prompt(0, 0, 6_250);
    let mut fleet = Fleet::new(1, usize::MAX);

    for (length, block) in (1..).zip(&chain) {
        for tier in Tier::ALL {
            fleet.apply(0, stored(tier, &[*block]));
        }
        if length < 200 || length % 31 == 0 {
            let missed = length - fleet.hit_blocks(0, &chain);
            assert!(
                missed * 64 < length && (missed == 0 || length > 128),
                "{length}"
            );
        }
    }

    assert_eq!(fleet.index.stats().memory_bytes, 481 * BYTES_PER_KEY);
}

#[test]
fn snapshot_replaces_a_cache_only_once_it_is_complete() {
    let [old, new] = [0, 1].map(|session| prompt(session, 0, 5));
    let mut fleet = Fleet::new(1, usize::MAX);
    fleet.apply(0, stored(Tier::Device, &old));
    let num_hits = |index: &PrefixIndex| [&old, &new].map(|it| index.overlaps(it, 99).len());

    let mut summary = CacheSummary::default();
    summary.apply(&stored(Tier::Device, &new));
    let owner = fleet.index.add_cache(worker(0));
    fleet.index.update(owner, &summary.snapshot());
    assert_eq!(num_hits(&fleet.index), [1, 0]);

    fleet.index.activate(owner, Some(fleet.caches[0].0));
    assert_eq!(num_hits(&fleet.index), [0, 1]);
    assert_eq!(fleet.index.resolve_owner(fleet.caches[0].0), None);
}

#[test]
fn repeated_snapshots_leak_no_memory_and_are_atomic_for_readers() {
    let chain = prompt(0, 0, 100);
    let mut summary = CacheSummary::default();
    summary.apply(&stored(Tier::Device, &chain));
    let index = PrefixIndex::new(usize::MAX);
    let renew = |old| {
        let new = index.add_cache(worker(0));
        index.update(new, &summary.snapshot());
        index.activate(new, old);
        index.maintain();
        Some(new)
    };
    let first = renew(None);
    let initial = index.stats();

    std::thread::scope(|scope| {
        let writer = scope.spawn(|| (0..200).fold(first, |old, _| renew(old)));
        while !writer.is_finished() {
            let overlaps = index.overlaps(&chain, usize::MAX);
            assert_eq!(Vec::from_iter(overlaps.iter().map(|it| it.total)), [100]);
            std::thread::yield_now();
        }
    });

    assert_eq!(index.stats(), initial);
}

#[test]
fn unrounded_hits_are_right_on_average() {
    let estimate = |blocks| Precision::FULL.unround(Precision::FULL.round_down(blocks));
    let lengths = 6_144..8_192;

    let (estimated, actual): (u32, u32) = (lengths.clone().map(estimate).sum(), lengths.sum());

    assert!(estimated.abs_diff(actual) < 2_048);
    assert_eq!(estimate(127), 127);
}

#[test]
fn handle_from_before_a_restart_names_no_later_cache() {
    let index = PrefixIndex::new(usize::MAX);
    let old = index.add_cache(worker(0));

    index.clear();
    let new = index.add_cache(worker(1));

    assert_ne!(old, new);
    assert_eq!(index.resolve_owner(old), None);
}

#[test]
fn hybrid_cache_needs_checkpoints_also_right_after_a_snapshot() {
    let chain = prompt(0, 0, 8);
    let mut summary = CacheSummary::default();
    summary.apply(&stored(Tier::Device, &chain));
    summary.apply(&stored(Tier::Device, &checkpoint(&chain, 4)));

    let index = PrefixIndex::new(usize::MAX);
    let [old, new] = [(); 2].map(|()| index.add_cache(worker(0)));
    index.set_groups(old, Some(&groups()));
    index.update(new, &summary.snapshot());
    index.activate(new, Some(old));

    assert_eq!(index.overlaps(&chain, usize::MAX)[0].total, 4);
}

#[test]
fn cache_in_a_reused_slot_inherits_no_blocks() {
    let chain = prompt(0, 0, 5);
    let mut fleet = Fleet::new(2, usize::MAX);
    fleet.apply(0, stored(Tier::Device, &chain));
    fleet.apply(1, stored(Tier::Host, &chain[..2]));

    let old = fleet.caches[0].0;
    fleet.index.remove_cache(old);
    fleet.index.maintain();
    let new = fleet.index.add_cache(worker(2));
    fleet.index.activate(new, None);
    fleet.apply(0, stored(Tier::Disk, &chain));

    assert_eq!(new.slot(), old.slot());
    assert_eq!(fleet.index.overlaps(&chain, 99).len(), 1);
    assert_eq!(fleet.index.stats().memory_bytes, 2 * BYTES_PER_KEY);
}

#[test]
fn index_over_its_budget_loses_precision_but_no_session_and_recovers() {
    let sessions = Vec::from_iter((0..60).map(|session| prompt(session, 0, 1_000)));
    let max_bytes = 5_000 * BYTES_PER_KEY;
    let mut fleet = Fleet::new(3, max_bytes);
    let min_hit = |fleet: &Fleet, sessions: &[Vec<_>]| {
        let hits = (0..)
            .zip(sessions)
            .map(|(number, it)| fleet.hit_blocks(number % 3, it));
        hits.min().unwrap()
    };

    for (number, session) in sessions.iter().enumerate() {
        fleet.apply(number % 3, stored(Tier::Host, session));
    }
    fleet.settle();
    let stats = fleet.index.stats();
    assert!(stats.memory_bytes <= max_bytes, "{stats:?}");
    assert_eq!(stats.precision, Precision(4));
    assert_eq!(min_hit(&fleet, &sessions), 960);

    for (number, session) in sessions.iter().enumerate().skip(6) {
        fleet.apply(number % 3, removed(Tier::Host, session));
    }
    fleet.settle();
    assert_eq!(fleet.index.stats().precision, Precision::FULL);
    assert_eq!(min_hit(&fleet, &sessions[..6]), 1_000);
}

#[test]
fn prompts_of_one_block_cannot_exceed_the_budget() {
    let mut fleet = Fleet::new(1, 100 * BYTES_PER_KEY);
    for session in 0..1_000 {
        for tier in Tier::ALL {
            fleet.apply(0, stored(tier, &prompt(session, 0, 1)));
        }
    }
    assert!(fleet.index.stats().memory_bytes <= 110 * BYTES_PER_KEY);
}

#[test]
fn reconciling_repairs_wrong_and_missing_events() {
    let [actual, wrong] = [0, 1].map(|session| prompt(session, 0, 300));
    let cached = {
        let mut map = BucketMap::default();
        actual.iter().for_each(|hash| _ = map.insert(*hash, ()));
        map
    };
    let mut fleet = Fleet::new(1, usize::MAX);
    fleet.apply(0, stored(Tier::Device, &wrong));

    let (owner, summary) = &mut fleet.caches[0];
    let mut reconcile = |bucket| {
        let blocks = cached.bucket(bucket).map(|(hash, ())| (Tier::Host, *hash));
        summary.reconcile(bucket, &Vec::from_iter(blocks))
    };
    let num_wrong: usize = (0..NUM_BUCKETS).flat_map(&mut reconcile).sum();
    assert_eq!(num_wrong, 2 * Precision::FULL.depths(300).count());
    assert_eq!((0..NUM_BUCKETS).flat_map(&mut reconcile).max(), Some(0));

    fleet.index.update(*owner, &summary.take_updates());
    assert_eq!(fleet.hit(0, &actual, 9_999), [0, 300, 0]);
    assert_eq!(fleet.hit(0, &wrong, 9_999), [0; 3]);
}

#[test]
fn shared_store_is_a_hit_for_every_worker_that_uses_it() {
    let chain = prompt(0, 0, 24);
    let mut fleet = Fleet::new(4, usize::MAX);
    fleet.apply(0, shared(&chain[..8]));
    fleet.apply(1, shared(&chain[8..20]));
    fleet.apply(1, stored(Tier::Device, &chain[..5]));
    fleet.apply(2, shared(&prompt(1, 0, 1)));

    let hits = |fleet: &Fleet| [0, 1, 2, 3].map(|number| fleet.hit(number, &chain, 999));
    assert_eq!(hits(&fleet), [[0, 0, 20], [5, 0, 15], [0, 0, 20], [0; 3]]);

    fleet.apply(1, KvEvent::OffloadCleared { tier: Tier::Disk });
    assert_eq!(hits(&fleet), [[0, 0, 8], [5, 0, 0], [0, 0, 8], [0; 3]]);

    fleet.index.remove_cache(fleet.caches[0].0);
    assert_eq!(hits(&fleet), [[0; 3], [5, 0, 0], [0; 3], [0; 3]]);
}

#[test]
fn hybrid_hit_in_the_shared_store_needs_a_checkpoint_there() {
    let chain = prompt(0, 0, 24);
    let mut fleet = Fleet::hybrid(2);
    fleet.apply(0, shared(&chain));
    fleet.apply(1, shared(&prompt(1, 0, 1)));
    fleet.apply(0, stored(Tier::Device, &checkpoint(&chain, 20)));
    assert_eq!(fleet.hit(1, &chain, 999), [0; 3]);

    fleet.apply(0, shared(&checkpoint(&chain, 9)));
    assert_eq!(fleet.hit(1, &chain, 999), [0, 0, 9]);
}

#[test]
fn match_beyond_the_last_checkpoint_is_a_branch_point() {
    let chain = prompt(0, 0, 24);
    let mut fleet = Fleet::hybrid(1);
    let mut lookup_after = |blocks: &[BlockHash]| {
        fleet.apply(0, stored(Tier::Device, blocks));
        let overlaps = fleet.index.overlaps(&chain, 999);
        (overlaps[0].device, overlaps[0].branch_point)
    };

    assert_eq!(lookup_after(&chain[..20]), (0, 20));
    assert_eq!(lookup_after(&checkpoint(&chain, 9)), (9, 20));
    assert_eq!(lookup_after(&checkpoint(&chain, 20)), (20, 0));
}

#[test]
fn checkpoint_between_two_samples_is_an_exact_hit() {
    let chain = prompt(0, 0, 7_000);
    let mut fleet = Fleet::hybrid(1);
    fleet.apply(0, stored(Tier::Host, &chain[..6_251]));
    fleet.apply(0, stored(Tier::Host, &checkpoint(&chain, 6_251)));

    assert_eq!(fleet.hit(0, &chain, usize::MAX), [0, 6_251, 0]);
}

#[derive(Debug, Clone)]
enum Change {
    Store(Range<usize>),
    Remove(Range<usize>),
    Clear,
    Resubscribe,
}

fn change(num_blocks: usize) -> impl Strategy<Value = Change> {
    let range = || (0..=num_blocks, 0..=num_blocks).prop_map(|(a, b)| a.min(b)..a.max(b));
    prop_oneof![
        4 => (0..=num_blocks).prop_map(|end| Change::Store(0..end)),
        3 => range().prop_map(Change::Store),
        3 => range().prop_map(Change::Remove),
        1 => Just(Change::Clear),
        1 => Just(Change::Resubscribe),
    ]
}

proptest! {
    #[test]
    fn samples_are_the_depths_that_rounding_keeps(bits in 1..=7u8, blocks in 1..3_000u32) {
        let precision = Precision(bits);
        let depths = Vec::from_iter(precision.depths(blocks as usize));

        let needed = (1..=blocks).filter(|depth| Precision::needed_for(*depth) <= precision);
        prop_assert!(needed.eq(depths.iter().copied()));
        prop_assert_eq!(depths.last(), Some(&precision.round_down(blocks)));
        let next = precision.depths(usize::MAX).find(|depth| *depth > blocks);
        prop_assert_eq!(next, Some(precision.round_up(blocks) + 1));
    }

    #[test]
    fn overlaps_match_the_sampled_blocks_of_each_worker(
        changes in prop::collection::vec(
            // The workers are in three words of the bitmasks.
            (prop::sample::select(vec![0, 1, 63, 64, 129]), 0..2u32, 0..3usize, change(300)),
            1..40,
        ),
    ) {
        let chains = [0, 1].map(|session| prompt(session, 140, 300));
        let mut fleet = Fleet::new(130, usize::MAX);
        let mut cached = HashSet::new();
        for (number, session, tier, change) in changes {
            let (chain, tier) = (&chains[session as usize], Tier::ALL[tier]);
            match change {
                Change::Store(range) => {
                    cached.extend(chain[range.clone()].iter().map(|hash| (number, tier, *hash)));
                    fleet.apply(number, stored(tier, &chain[range]));
                }
                Change::Remove(range) => {
                    chain[range.clone()].iter().for_each(|hash| _ = cached.remove(&(number, tier, *hash)));
                    fleet.apply(number, removed(tier, &chain[range]));
                }
                Change::Clear => {
                    cached.retain(|(other, other_tier, _)| (*other, *other_tier) != (number, tier));
                    fleet.apply(number, KvEvent::OffloadCleared { tier });
                }
                Change::Resubscribe => fleet.resubscribe(number),
            }
        }

        for chain in &chains {
            let mut expected = Vec::new();
            for (number, (owner, _)) in fleet.caches.iter().enumerate() {
                let mut overlap = Overlap { owner: *owner, device: 0, total: 0, host: 0, disk: 0, branch_point: 0 };
                for depth in Precision::FULL.depths(chain.len()) {
                    let has = |tier: &Tier| cached.contains(&(number, *tier, chain[depth as usize - 1]));
                    match Tier::ALL.into_iter().find(has) {
                        Some(Tier::Device) if overlap.device == overlap.total => overlap.device = depth,
                        Some(Tier::Device) => {}
                        Some(Tier::Host) => overlap.host += depth - overlap.total,
                        Some(Tier::Disk) => overlap.disk += depth - overlap.total,
                        None => break,
                    }
                    overlap.total = depth;
                }
                expected.extend((overlap.total > 0).then_some(overlap));
            }

            let mut actual = fleet.index.overlaps(chain, usize::MAX);
            actual.sort_by_key(|it| it.owner);
            expected.sort_by_key(|it| it.owner);
            prop_assert_eq!(actual, expected);
        }

        let is_sampled = |hash: &BlockHash| update::BlockKey::new(*hash).is_some();
        let num_sampled = cached.iter().filter(|(.., hash)| is_sampled(hash)).count();
        prop_assert_eq!(fleet.index.stats().num_blocks, num_sampled);

        fleet.caches.iter().for_each(|(owner, _)| fleet.index.remove_cache(*owner));
        fleet.index.maintain();
        prop_assert_eq!(fleet.index.stats().memory_bytes, 0);
    }

    #[test]
    fn each_worker_hits_its_own_last_checkpoint(
        // Per worker and tier: the prefix length, and checkpoints with the index of a missing part.
        workers in prop::collection::vec(
            prop::array::uniform3((0..=24usize, prop::collection::vec((1..=24usize, 0..20usize), 0..4))),
            1..6,
        ),
        prompt_tokens in 1..=24 * BLOCK_SIZE + 1,
    ) {
        let chain = prompt(0, 0, 24);
        let mut fleet = Fleet::hybrid(workers.len());
        let mut cached = HashSet::new();
        for (number, tiers) in workers.iter().enumerate() {
            for (tier, (len, checkpoints)) in Tier::ALL.into_iter().zip(tiers) {
                fleet.apply(number, stored(tier, &chain[..*len]));
                for (position, missing) in checkpoints {
                    let mut parts = checkpoint(&chain, *position);
                    if *missing < parts.len() {
                        parts.remove(*missing);
                    }
                    fleet.apply(number, stored(tier, &parts));
                    cached.extend(parts.into_iter().map(|hash| (number, tier, hash)));
                }
            }
        }

        for (number, tiers) in workers.iter().enumerate() {
            // Tries every position, unlike `CacheGroups::longest_hit`.
            let last_checkpoint = |sources: &[Tier], num_tiers: usize| {
                let len = tiers[..num_tiers].iter().map(|(len, _)| *len).max().unwrap();
                let has = |hash: &BlockHash| sources.iter().any(|tier| cached.contains(&(number, *tier, *hash)));
                let mut positions = 0..=len.min((prompt_tokens - 1) / BLOCK_SIZE);
                positions.rfind(|position| checkpoint(&chain, *position).iter().all(has)).unwrap() as u32
            };
            let host = last_checkpoint(&[Tier::Host], 2);
            let total = last_checkpoint(&[Tier::Host, Tier::Disk], 3);
            let expected = [last_checkpoint(&[Tier::Device], 1), host, total - host];
            prop_assert_eq!(fleet.hit(number, &chain, prompt_tokens), expected);
        }
    }
}
