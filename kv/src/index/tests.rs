//! Regression and model-based tests of the prefix index.

use std::collections::{BTreeMap, BTreeSet};

use proptest::prelude::*;
use starling_ids::NodeId;

use super::*;
use crate::events::{EventBatch, EventCursor};
use crate::hash::{HashSeed, SetDigest, block_hashes};

fn worker(index: u16) -> WorkerId {
    WorkerId {
        node: NodeId::new("w").expect("valid node name"),
        index,
    }
}

fn chain(id: u32, blocks: usize) -> Vec<BlockHash> {
    block_hashes(HashSeed(u128::from(id)), &vec![id; blocks * 4], 4)
}

fn stored(blocks: &[BlockHash]) -> KvEvent {
    KvEvent::Stored {
        parent: None,
        blocks: blocks.to_vec(),
    }
}

fn apply(index: &PrefixIndex, events: &[KvEvent]) {
    for event in events {
        index
            .apply(&worker(0), INCARNATION, event)
            .expect("worker is registered");
    }
}

const INCARNATION: Incarnation = Incarnation(3);

fn index_with_workers(workers: u16) -> PrefixIndex {
    let index = PrefixIndex::new(IndexLimits::default());
    (0..workers).for_each(|w| {
        index
            .add_worker(worker(w), INCARNATION)
            .expect("add worker")
    });
    index
}

#[test]
fn cursor_does_not_wrap_at_the_highest_sequence_number() {
    let mut cursor = EventCursor::new(INCARNATION);
    cursor.finish_resync(INCARNATION, u64::MAX - 1).unwrap();

    let batch = EventBatch {
        worker: worker(0),
        incarnation: INCARNATION,
        seq: u64::MAX - 1,
        events: vec![KvEvent::Cleared; 2],
    };
    cursor.accept(batch).unwrap();
    assert_eq!(cursor.next_seq(), u64::MAX);
}

#[test]
fn late_events_from_removed_worker_are_rejected() {
    let index = index_with_workers(1);
    let blocks = chain(1, 3);
    index
        .apply(&worker(0), INCARNATION, &stored(&blocks))
        .expect("worker is registered");

    assert!(index.remove_worker(&worker(0)));
    assert!(!index.remove_worker(&worker(0)));
    assert!(index.matches(&blocks, 8).is_empty());
    assert_eq!(
        index.apply(&worker(0), INCARNATION, &stored(&blocks)),
        Err(IndexError::UnknownWorker(worker(0)))
    );

    let next = Incarnation(4);
    index.add_worker(worker(0), next).expect("worker rejoins");
    let stale = IndexError::StaleIncarnation {
        worker: worker(0),
        received: INCARNATION,
        current: next,
    };
    assert_eq!(
        index.apply(&worker(0), INCARNATION, &stored(&blocks)),
        Err(stale.clone())
    );
    assert_eq!(index.add_worker(worker(0), INCARNATION), Err(stale));

    assert!(matches!(
        index.reset(&worker(0), Incarnation(5), &[]),
        Err(IndexError::NewIncarnation { .. })
    ));
    assert_eq!(
        (index.num_entries(), index.matches(&blocks, 8).len()),
        (0, 0)
    );
}

#[test]
fn lost_clear_event_causes_digest_mismatch() {
    let index = index_with_workers(2);
    let blocks = chain(1, 3);
    for w in 0..2 {
        index
            .apply(&worker(w), INCARNATION, &stored(&blocks))
            .expect("worker is registered");
    }

    assert_eq!(
        index
            .apply(&worker(0), INCARNATION, &KvEvent::Cleared)
            .expect("worker is registered")
            .removed,
        3
    );
    assert_eq!(index.depth(&worker(0), &blocks), 0);

    // Worker 1 also cleared its cache, but the event was lost. Its heartbeat would report the
    // digest of an empty set, which differs from the index's.
    assert_ne!(index.digest(&worker(1)), SetDigest::default());
    index
        .reset(&worker(1), INCARNATION, &[])
        .expect("worker is registered");
    assert_eq!(index.digest(&worker(1)), SetDigest::default());
    assert!(index.matches(&blocks, 8).is_empty());
}

#[test]
fn gap_triggers_one_resync_and_preserves_sequence_numbers() {
    let events: Vec<KvEvent> = (0..10)
        .map(|n| {
            if n == 6 {
                KvEvent::Removed {
                    blocks: chain(2, 1),
                }
            } else {
                stored(&chain(n, 2))
            }
        })
        .collect();
    let batch = |n: usize| EventBatch {
        worker: worker(0),
        incarnation: INCARNATION,
        seq: n as u64,
        events: vec![events[n].clone()],
    };

    let index = index_with_workers(1);
    let reference = index_with_workers(1);
    apply(&reference, &events);

    let mut cursor = EventCursor::new(INCARNATION);
    let mut resyncs = 0;
    // Event 4 is lost, event 6 is duplicated, and events 7 and 8 are swapped.
    for n in [0, 1, 2, 3, 5, 6, 6, 8, 7, 9] {
        let output = cursor.accept(batch(n)).expect("same incarnation");
        resyncs += usize::from(output.resync);
        apply(&index, &output.events);
    }
    assert_eq!((resyncs, cursor.next_seq(), cursor.has_gap()), (1, 4, true));

    // The worker's inventory (cache snapshot) reflects events 0 to 7. The cursor still buffers
    // events 8 and 9.
    let snapshot = index_with_workers(1);
    apply(&snapshot, &events[..8]);
    let inventory: Vec<_> = snapshot
        .cached_blocks(&worker(0), CacheId::default(), None)
        .into_iter()
        .map(|h| (None, h))
        .collect();

    let output = cursor
        .finish_resync(INCARNATION, 8)
        .expect("same incarnation")
        .expect("fresh inventory");
    index
        .reset(&worker(0), INCARNATION, &inventory)
        .expect("worker is registered");
    apply(&index, &output.events);
    assert_eq!(
        (cursor.next_seq(), cursor.has_gap(), output.resync),
        (10, false, false)
    );
    assert_eq!(index.digest(&worker(0)), reference.digest(&worker(0)));

    assert_eq!(
        cursor
            .finish_resync(INCARNATION, 8)
            .expect("same incarnation"),
        None,
        "a stale inventory is ignored"
    );

    assert!(
        cursor
            .accept(EventBatch {
                incarnation: Incarnation(2),
                ..batch(1)
            })
            .is_err()
    );
}

#[test]
fn memory_is_bounded_under_worker_churn() {
    let index = index_with_workers(0);
    let mut peak = 0;
    for round in 0..400u64 {
        index
            .add_worker(worker(0), Incarnation(round))
            .expect("add worker");
        index
            .apply(
                &worker(0),
                Incarnation(round),
                &stored(&chain(round as u32, 100)),
            )
            .expect("worker is registered");
        peak = peak.max(index.memory_bytes());
        index.remove_worker(&worker(0));
    }
    assert_eq!((index.num_entries(), index.num_workers()), (0, 0));
    assert!(peak < 60_000, "{peak}");
}

#[test]
fn stored_chain_matches_to_full_depth() {
    let index = index_with_workers(1);
    let blocks = chain(1, 3);
    index
        .apply(&worker(0), INCARNATION, &stored(&blocks))
        .expect("worker is registered");
    assert_eq!(index.matches(&blocks, 8)[0].depth, 3);
    // Removing a middle block truncates the match. Storing it again restores the full depth.
    index
        .apply(
            &worker(0),
            INCARNATION,
            &KvEvent::Removed {
                blocks: vec![blocks[1]],
            },
        )
        .expect("worker is registered");
    assert_eq!(index.matches(&blocks, 8)[0].depth, 1);
    index
        .apply(&worker(0), INCARNATION, &stored(&blocks[1..2]))
        .expect("worker is registered");
    assert_eq!(index.depth(&worker(0), &blocks), 3);
}

#[test]
fn full_index_evicts_oldest_unreferenced_blocks() {
    let limit = 2_000;
    let index = PrefixIndex::new(IndexLimits {
        max_entries: limit,
        shards: 1,
    });
    index
        .add_worker(worker(0), INCARNATION)
        .expect("add worker");
    index
        .add_worker(worker(1), INCARNATION)
        .expect("add worker");

    let idle_worker_blocks = chain(1, 10);
    index
        .apply(&worker(1), INCARNATION, &stored(&idle_worker_blocks))
        .expect("worker is registered");
    let hot: Vec<Vec<BlockHash>> = (10..30).map(|id| chain(id, 5)).collect();
    apply(
        &index,
        &hot.iter().map(|blocks| stored(blocks)).collect::<Vec<_>>(),
    );

    for id in 0..40_000 {
        index
            .apply(&worker(0), INCARNATION, &stored(&chain(1_000 + id, 1)))
            .expect("worker is registered");
        assert!(index.num_entries() <= limit);
        assert_eq!(
            index.matches(&hot[id as usize % hot.len()], 1)[0].depth,
            5,
            "frequently matched chain was evicted at iteration {id}"
        );
    }

    assert_eq!(
        index.depth(&worker(0), &chain(1_000, 1)),
        0,
        "the oldest block is evicted"
    );
    assert_eq!(
        index.depth(&worker(0), &chain(40_999, 1)),
        1,
        "the newest block is kept"
    );
    assert_eq!(
        index.depth(&worker(1), &idle_worker_blocks),
        10,
        "the smaller worker is unaffected"
    );
    assert!(
        index.memory_bytes() < 100 * limit + 50_000,
        "{}",
        index.memory_bytes()
    );
}

#[test]
fn entries_take_under_100_bytes_and_are_reclaimed() {
    let index = index_with_workers(3);
    let mut max_bytes_per_entry = 0;

    // Memory per entry peaks with unshared blocks, right after the table doubles.
    for id in 0..60_000u32 {
        index
            .apply(
                &worker((id % 3) as u16),
                INCARNATION,
                &stored(&[BlockHash(
                    u128::from(id).wrapping_mul(0x9e37_79b9_7f4a_7c15_f39c_c060_5ced_c835),
                )]),
            )
            .expect("worker is registered");
        if id > 10_000 && (id % 1_000 == 0 || id.next_power_of_two() * 7 / 8 == id) {
            max_bytes_per_entry =
                max_bytes_per_entry.max(index.memory_bytes() / index.num_entries());
        }
    }
    assert!(max_bytes_per_entry < 100, "{max_bytes_per_entry} bytes");

    for w in 0..3 {
        index
            .apply(&worker(w), INCARNATION, &KvEvent::Cleared)
            .expect("worker is registered");
    }
    assert!(index.memory_bytes() < 100_000, "{}", index.memory_bytes());
}

#[test]
fn hundreds_of_workers_share_a_block() {
    let index = index_with_workers(300);
    let blocks = chain(1, 4);
    for w in 0..300 {
        index
            .apply(
                &worker(w),
                INCARNATION,
                &stored(&blocks[..1 + usize::from(w) % 4]),
            )
            .expect("worker is registered");
    }

    let all = index.matches(&blocks, usize::MAX);
    assert_eq!(all.len(), 300);
    assert!(
        all.iter()
            .all(|found| found.depth == 1 + usize::from(found.worker.index) % 4)
    );
    assert_eq!(
        index
            .matches(&blocks, 2)
            .iter()
            .map(|m| m.worker.index)
            .collect::<Vec<_>>(),
        [3, 7]
    );

    (0..298).for_each(|w| assert!(index.remove_worker(&worker(w))));
    assert_eq!(
        index
            .matches(&blocks, 9)
            .iter()
            .map(|m| m.depth)
            .collect::<Vec<_>>(),
        [4, 3]
    );
}

#[derive(Debug, Clone)]
enum Op {
    Store(u16, usize, usize),
    Remove(u16, Vec<usize>),
    Clear(u16),
    Leave(u16),
    Join(u16),
    Reset(u16, Vec<usize>),
}

fn op() -> impl Strategy<Value = Op> {
    let w = 0u16..9;
    let positions = prop::collection::vec(0usize..24, 0..8);
    prop_oneof![
        8 => (w.clone(), 0usize..24, 1usize..8).prop_map(|(w, position, n)| Op::Store(w, position, n)),
        4 => (w.clone(), positions.clone()).prop_map(|(w, blocks)| Op::Remove(w, blocks)),
        1 => w.clone().prop_map(Op::Clear),
        1 => w.clone().prop_map(Op::Leave),
        2 => w.clone().prop_map(Op::Join),
        1 => (w, positions).prop_map(|(w, blocks)| Op::Reset(w, blocks)),
    ]
}

proptest! {
    /// Applies random operations to two chains with a common prefix.
    #[test]
    fn equals_a_naive_index(ops in prop::collection::vec(op(), 1..80)) {
        let trunk = chain(1, 12);
        let other = block_hashes(HashSeed(1), &[[1u32; 16].as_slice(), &[2; 32]].concat(), 4);
        prop_assert_eq!(&trunk[..4], &other[..4]);
        let all = [trunk.clone(), other.clone()].concat();
        let index = index_with_workers(0);
        let mut naive: BTreeMap<u16, BTreeSet<BlockHash>> = BTreeMap::new();
        for op in ops {
            let pick = |blocks: &[usize]| blocks.iter().map(|position| all[*position]).collect::<Vec<_>>();
            let (w, event) = match op {
                // Each event is a single chain, sometimes with its parent omitted.
                Op::Store(w, position, n) => {
                    let end = (position + n).min(if position < 12 { 12 } else { 24 });
                    let parent = if n % 2 == 0 && position % 12 > 0 { Some(all[position - 1]) } else { None };
                    (w, KvEvent::Stored { parent, blocks: all[position..end].to_vec() })
                }
                Op::Remove(w, blocks) => (w, KvEvent::Removed { blocks: pick(&blocks) }),
                Op::Clear(w) => (w, KvEvent::Cleared),
                Op::Leave(w) => {
                    prop_assert_eq!(index.remove_worker(&worker(w)), naive.remove(&w).is_some());
                    continue;
                }
                Op::Join(w) => {
                    index.add_worker(worker(w), INCARNATION).expect("same incarnation");
                    naive.entry(w).or_default();
                    continue;
                }
                Op::Reset(w, blocks) => {
                    let inventory: Vec<_> = pick(&blocks).into_iter().map(|hash| (None, hash)).collect();
                    prop_assert_eq!(index.reset(&worker(w), INCARNATION, &inventory).is_ok(), naive.contains_key(&w));
                    naive.entry(w).and_modify(|set| *set = pick(&blocks).into_iter().collect());
                    continue;
                }
            };
            prop_assert_eq!(index.apply(&worker(w), INCARNATION, &event).is_ok(), naive.contains_key(&w));
            index.check_invariants();
            let Some(set) = naive.get_mut(&w) else { continue };
            match event {
                KvEvent::Stored { blocks, .. } => set.extend(blocks),
                KvEvent::Removed { blocks } => set.retain(|hash| !blocks.contains(hash)),
                KvEvent::Cleared => set.clear(),
                other => panic!("unexpected offload event {other:?}"),
            }
        }
        for chain in [&trunk, &other] {
            let mut expected: Vec<(usize, u16)> = naive
                .iter()
                .map(|(w, set)| (chain.iter().take_while(|hash| set.contains(hash)).count(), *w))
                .filter(|(depth, _)| *depth > 0)
                .collect();
            expected.sort_by_key(|(depth, w)| (std::cmp::Reverse(*depth), *w));
            let actual: Vec<(usize, u16)> = index.matches(chain, 99).iter().map(|m| (m.depth, m.worker.index)).collect();
            prop_assert_eq!(actual, expected);
        }
        prop_assert_eq!(index.num_entries(), naive.values().map(BTreeSet::len).sum::<usize>());
        for (w, set) in &naive {
            let mut digest = SetDigest::default();
            set.iter().for_each(|hash| digest.toggle(*hash));
            prop_assert_eq!((index.num_blocks(&worker(*w)), index.digest(&worker(*w))), (set.len(), digest));
        }
    }

    #[test]
    fn index_converges_despite_lost_duplicated_and_reordered_events(
        steps in prop::collection::vec((0usize..24, any::<bool>()), 1..40),
        disorder in prop::collection::vec((0usize..40, 0u8..3), 0..20),
    ) {
        let all = chain(1, 24);
        let events: Vec<KvEvent> = steps
            .iter()
            .map(|(position, add)| if *add { stored(&all[*position..=*position]) } else { KvEvent::Removed { blocks: vec![all[*position]] } })
            .collect();
        let mut order: Vec<usize> = (0..events.len()).collect();
        for (position, kind) in disorder {
            let position = position % order.len().max(1);
            match kind {
                0 if order.len() > 1 => {
                    order.remove(position);
                }
                1 => order.insert(position, order[position]),
                _ => order.swap(position, 0),
            }
        }
        // Always deliver the last event: the cursor detects a loss only from a later event. In
        // production, the worker's heartbeat covers this case.
        order.push(events.len() - 1);
        let reference = index_with_workers(1);
        apply(&reference, &events);
        let index = index_with_workers(1);
        let mut cursor = EventCursor::new(INCARNATION);
        for n in order {
            let batch = EventBatch { worker: worker(0), incarnation: INCARNATION, seq: n as u64, events: vec![events[n].clone()] };
            let output = cursor.accept(batch).expect("same incarnation");
            apply(&index, &output.events);
        }
        if cursor.has_gap() {
            let cached = reference.cached_blocks(&worker(0), CacheId::default(), None);
            let inventory: Vec<_> = cached.into_iter().map(|h| (None, h)).collect();
            let output = cursor.finish_resync(INCARNATION, events.len() as u64).expect("same incarnation").expect("fresh inventory");
            index.reset(&worker(0), INCARNATION, &inventory).expect("worker is registered");
            prop_assert!(output.events.is_empty() && !cursor.has_gap());
        }
        prop_assert_eq!(cursor.next_seq(), events.len() as u64);
        prop_assert_eq!(index.digest(&worker(0)), reference.digest(&worker(0)));
    }
}

fn apply_to_cache(index: &PrefixIndex, w: u16, cache: CacheId, event: &KvEvent) -> ApplyStats {
    index
        .apply_to_cache(&worker(w), INCARNATION, cache, event)
        .expect("worker is registered")
}

#[test]
fn tiers_and_ranks_are_tracked_separately() {
    let index = index_with_workers(2);
    let blocks = chain(1, 10);
    let cache = |rank, tier| CacheId { rank, tier };
    let stored = |range: std::ops::Range<usize>| KvEvent::Stored {
        parent: range.start.checked_sub(1).map(|parent| blocks[parent]),
        blocks: blocks[range].to_vec(),
    };

    apply_to_cache(&index, 0, cache(0, Tier::Device), &stored(0..4));
    apply_to_cache(&index, 0, cache(0, Tier::Host), &stored(2..7));
    apply_to_cache(&index, 0, cache(0, Tier::Disk), &stored(7..9));
    apply_to_cache(&index, 0, cache(3, Tier::Device), &stored(0..2));
    apply_to_cache(&index, 1, cache(0, Tier::Host), &stored(0..5));

    let summarize = |found: &PrefixMatch| {
        (
            found.worker.index,
            found.rank,
            found.depth,
            found.total_depth,
            found.host,
            found.disk,
        )
    };
    let all_matches = |index: &PrefixIndex| {
        index
            .matches(&blocks, 9)
            .iter()
            .map(summarize)
            .collect::<Vec<_>>()
    };

    assert_eq!(
        all_matches(&index),
        [(0, 0, 4, 9, 3, 2), (0, 3, 2, 2, 0, 0), (1, 0, 0, 5, 5, 0)]
    );
    assert_eq!(index.num_entries(), 4 + 5 + 2 + 2 + 5);

    // Blocks evicted from the device still match on the host.
    apply_to_cache(
        &index,
        0,
        cache(0, Tier::Device),
        &KvEvent::Removed {
            blocks: blocks[2..4].to_vec(),
        },
    );
    assert_eq!(all_matches(&index)[0], (0, 0, 2, 9, 5, 2));

    apply_to_cache(&index, 0, cache(0, Tier::Host), &KvEvent::Cleared);
    assert_eq!(all_matches(&index)[0], (0, 0, 2, 2, 0, 0));
    assert_eq!(
        index.cached_blocks(&worker(0), cache(0, Tier::Disk), None),
        blocks[7..9]
    );
    index.check_invariants();

    assert!(index.remove_worker(&worker(0)));
    assert_eq!(all_matches(&index), [(1, 0, 0, 5, 5, 0)]);
    index.check_invariants();
}

#[test]
fn repair_resyncs_only_mismatched_buckets() {
    let index = index_with_workers(1);
    let reference = index_with_workers(1);
    let blocks = chain(1, 300);
    for replica in [&index, &reference] {
        apply_to_cache(replica, 0, CacheId::default(), &stored(&blocks));
    }

    // The index missed one removal and one store.
    apply_to_cache(
        &reference,
        0,
        CacheId::default(),
        &KvEvent::Removed {
            blocks: vec![blocks[17]],
        },
    );
    apply_to_cache(&reference, 0, CacheId::default(), &stored(&chain(2, 1)));

    let actual = index.digests(&worker(0), CacheId::default());
    let expected = reference.digests(&worker(0), CacheId::default());
    let buckets: Vec<usize> = actual.differing_buckets(&expected).collect();
    assert!((1..=2).contains(&buckets.len()), "{buckets:?}");

    for bucket in buckets {
        let contents = reference.cached_blocks(&worker(0), CacheId::default(), Some(bucket));
        let changed = index
            .repair(
                &worker(0),
                INCARNATION,
                CacheId::default(),
                BucketContents {
                    bucket,
                    blocks: &contents,
                },
            )
            .expect("worker is registered");
        assert!(changed.added + changed.removed <= 2);
    }

    assert_eq!(index.digests(&worker(0), CacheId::default()), expected);
    assert_eq!(index.depth(&worker(0), &blocks), 17);
    index.check_invariants();
}

/// Uses enough workers and blocks to trigger compaction and the cleanup of removed workers'
/// entries.
#[test]
fn churn_preserves_matches_and_reclaims_memory() {
    let index = PrefixIndex::new(IndexLimits {
        max_entries: 1_000_000,
        shards: 2,
    });

    let mut naive: Vec<Vec<(u32, usize)>> = vec![Vec::new(); 70];
    let mut random = 7u64;
    let mut next = |bound: u64| {
        random = random
            .wrapping_mul(6_364_136_223_846_793_005)
            .wrapping_add(1_442_695_040_888_963_407);
        (random >> 33) % bound
    };

    (0..70).for_each(|w| {
        index
            .add_worker(worker(w), INCARNATION)
            .expect("add worker")
    });

    for round in 0..3_000 {
        let w = next(70) as u16;
        let cached = &mut naive[usize::from(w)];
        match next(10) {
            0..6 => {
                let id = next(400) as u32;
                let blocks = 1 + next(90) as usize;
                cached.retain(|(other, old)| *other != id || *old > blocks);
                if !cached.iter().any(|(other, _)| *other == id) {
                    cached.push((id, blocks));
                }
                apply_to_cache(&index, w, CacheId::default(), &stored(&chain(id, blocks)));
            }
            6..9 if !cached.is_empty() => {
                let position = next(cached.len() as u64) as usize;
                let (id, blocks) = cached[position];
                let keep = next(blocks as u64) as usize;
                let mut removed = chain(id, blocks).split_off(keep);
                if round % 2 == 0 {
                    removed.reverse();
                }

                apply_to_cache(
                    &index,
                    w,
                    CacheId::default(),
                    &KvEvent::Removed { blocks: removed },
                );
                cached[position].1 = keep;
                cached.retain(|(_, blocks)| *blocks > 0);
            }
            _ if round % 7 == 0 => {
                cached.clear();
                index.remove_worker(&worker(w));
                index
                    .add_worker(worker(w), INCARNATION)
                    .expect("worker rejoins");
            }
            _ => {}
        }

        if round % 500 == 499 {
            index.check_invariants();
        }
    }

    for id in 0..400 {
        let blocks = chain(id, 90);
        let depth = |cached: &Vec<(u32, usize)>| {
            cached
                .iter()
                .find(|(other, _)| *other == id)
                .map_or(0, |(_, blocks)| *blocks)
        };
        let mut expected: Vec<(u16, usize)> = naive
            .iter()
            .enumerate()
            .map(|(w, cached)| (w as u16, depth(cached)))
            .filter(|(_, depth)| *depth > 0)
            .collect();

        let mut actual: Vec<(u16, usize)> = index
            .matches(&blocks, 99)
            .iter()
            .map(|m| (m.worker.index, m.depth))
            .collect();
        expected.sort_unstable();
        actual.sort_unstable();
        assert_eq!(actual, expected, "chain {id}");
    }

    let full = index.memory_bytes();
    (1..70).for_each(|w| assert!(index.remove_worker(&worker(w))));
    for _ in 0..100 {
        index.run_maintenance();
    }
    index.check_invariants();
    assert!(
        index.memory_bytes() < full / 4,
        "{} of {full}",
        index.memory_bytes()
    );
}

/// After every event, a worker caches a multiple of 4 blocks of each prompt, so any other match
/// length means a reader saw a half-applied event.
#[test]
fn concurrent_readers_see_consistent_depths() {
    use std::sync::atomic::{AtomicBool, Ordering};

    let index = PrefixIndex::new(IndexLimits {
        max_entries: 1_000_000,
        shards: 2,
    });
    (0..8).for_each(|w| {
        index
            .add_worker(worker(w), INCARNATION)
            .expect("add worker")
    });

    // The index writes 16 blocks without releasing its lock, so these events apply atomically.
    let chains: Vec<Vec<BlockHash>> = (0..40).map(|id| chain(id, 16)).collect();
    let done = AtomicBool::new(false);

    std::thread::scope(|scope| {
        let writers: Vec<_> = (0..2u16)
            .map(|half| {
                let index = &index;
                let chains = &chains;
                scope.spawn(move || {
                    for round in 0..400usize {
                        let w = half + 2 * (round % 4) as u16;
                        let blocks = &chains[round % chains.len()];
                        apply_to_cache(index, w, CacheId::default(), &stored(blocks));
                        let keep = 4 * (round % 4);
                        let removed: Vec<BlockHash> =
                            blocks[keep..].iter().rev().copied().collect();
                        apply_to_cache(
                            index,
                            w,
                            CacheId::default(),
                            &KvEvent::Removed { blocks: removed },
                        );
                    }
                })
            })
            .collect();

        let reader = scope.spawn(|| {
            let mut overlaps = Vec::new();
            let mut lookups = 0usize;
            while !done.load(Ordering::Relaxed) || lookups < 100 {
                for blocks in &chains {
                    index.overlaps(blocks, &mut overlaps);
                    assert!(overlaps.len() <= 8);
                    assert!(
                        overlaps
                            .iter()
                            .all(|found| found.device % 4 == 0 && found.device > 0),
                        "{overlaps:?}"
                    );
                    lookups += 1;
                }
            }
        });

        writers
            .into_iter()
            .for_each(|writer| writer.join().expect("writer thread panicked"));
        done.store(true, Ordering::Relaxed);
        reader.join().expect("reader thread panicked");
    });

    index.check_invariants();
}

impl PrefixIndex {
    fn run_maintenance(&self) {
        self.shard_locks()
            .for_each(|lock| lock.write().run_maintenance(MAINTENANCE_BATCH));
    }

    /// Returns the number of device blocks of rank 0, or 0 for an unknown worker.
    fn num_blocks(&self, id: &WorkerId) -> usize {
        self.with_summary(id, CacheId::default(), |summary| summary.blocks)
            .unwrap_or(0)
    }

    /// Returns the digest of rank 0's device blocks.
    fn digest(&self, id: &WorkerId) -> SetDigest {
        self.with_summary(id, CacheId::default(), |summary| summary.digests.total())
            .unwrap_or_default()
    }

    fn num_workers(&self) -> usize {
        self.registry.read().num_workers()
    }

    fn check_invariants(&self) {
        self.shard_locks()
            .for_each(|lock| lock.read().check_invariants());
        assert_eq!(
            self.num_entries(),
            self.shard_locks()
                .map(|lock| lock.read().entries)
                .sum::<usize>()
        );
    }
}
