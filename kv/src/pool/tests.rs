//! Unit and property tests of the block pool.

use proptest::prelude::*;

use super::*;
use crate::hash::{HashSeed, block_hashes};

const BLOCK_SIZE: usize = 4;

fn evict_all(pool: &mut BlockPool) {
    while let Some(&(_, block_id)) = pool.evictable.first() {
        assert!(pool.try_evict(block_id));
    }
}

/// Runs one sequence through the pool as a scheduler would; `None` when blocks ran out.
fn run_sequence(pool: &mut BlockPool, tokens: &[TokenId]) -> Option<(usize, Vec<BlockId>)> {
    let hashes = block_hashes(HashSeed(1), tokens, BLOCK_SIZE);
    let mut block_ids = pool.match_prefix(&hashes, tokens);
    let matched = block_ids.len();
    block_ids.iter().for_each(|block_id| pool.pin(*block_id));
    for (index, hash) in hashes.iter().enumerate().skip(matched) {
        let Some(block_id) = pool.allocate() else {
            pool.release_all(&block_ids);
            return None;
        };
        let parent = index.checked_sub(1).map(|previous| block_ids[previous]);
        let key = BlockKey {
            hash: *hash,
            parent,
            tokens: &tokens[index * BLOCK_SIZE..(index + 1) * BLOCK_SIZE],
        };
        block_ids.push(match pool.commit(block_id, key) {
            CommitOutcome::Shared(other) => other,
            CommitOutcome::Stored | CommitOutcome::Private => block_id,
        });
    }
    Some((matched, block_ids))
}

#[test]
fn shared_prefix_is_reference_counted() {
    let mut pool = BlockPool::new(8, BLOCK_SIZE);
    let tokens: Vec<TokenId> = (0..12).collect();
    let (cold, first) = run_sequence(&mut pool, &tokens).expect("pool has capacity");
    let (warm, second) = run_sequence(&mut pool, &tokens).expect("pool has capacity");
    assert_eq!((cold, warm), (0, 3));
    assert_eq!(first, second);
    assert_eq!(pool.state(first[0]), BlockState::Pinned(2));
    pool.release_all(&first);
    pool.release_all(&second);
    assert_eq!(
        pool.counts(),
        BlockCounts {
            free: 5,
            ready: 3,
            ..BlockCounts::default()
        }
    );
    pool.check_invariants();
}

#[test]
fn chain_emits_one_event_and_is_evicted_tail_first() {
    let mut pool = BlockPool::new(3, BLOCK_SIZE);
    let tokens: Vec<TokenId> = (0..12).collect();
    let hashes = block_hashes(HashSeed(1), &tokens, BLOCK_SIZE);

    let (_, block_ids) = run_sequence(&mut pool, &tokens).expect("pool has capacity");
    pool.release_all(&block_ids);
    assert_eq!(
        pool.take_events(),
        [KvEvent::Stored {
            parent: None,
            blocks: hashes.clone()
        }]
    );

    let block_id = pool.allocate().expect("allocation evicts a cached block");
    assert_eq!(block_id, block_ids[2]);
    assert_eq!(
        pool.take_events(),
        [KvEvent::Removed {
            blocks: vec![hashes[2]]
        }]
    );
    pool.release(block_id);

    assert_eq!(pool.match_prefix(&hashes, &tokens).len(), 2);

    evict_all(&mut pool);
    let blocks = vec![hashes[1], hashes[0]];
    assert_eq!(pool.take_events(), [KvEvent::Removed { blocks }]);
    assert_eq!(pool.counts().free, 3);
}

#[test]
fn evictions_are_recorded_only_when_tracked() {
    let tokens: Vec<TokenId> = (0..8).collect();
    let hashes = block_hashes(HashSeed(1), &tokens, BLOCK_SIZE);
    let mut pool = BlockPool::new(2, BLOCK_SIZE);

    for tracking in [false, true] {
        let (_, block_ids) = run_sequence(&mut pool, &tokens).expect("pool has capacity");
        pool.release_all(&block_ids);

        let block_id = pool.allocate().expect("allocation evicts a cached block");
        let expected = EvictedBlock {
            block_id,
            hash: hashes[1],
            parent: Some(hashes[0]),
            tokens: tokens[4..].into(),
        };
        assert_eq!(
            pool.take_evicted(),
            if tracking { vec![expected] } else { vec![] }
        );
        pool.release(block_id);

        // Only blocks that an allocation evicts are recorded for offloading.
        evict_all(&mut pool);
        let (_, block_ids) = run_sequence(&mut pool, &tokens).expect("pool has capacity");
        pool.discard_all(&block_ids);
        assert!(pool.take_evicted().is_empty());
        pool.track_evictions();
    }
    pool.check_invariants();
}

/// Runs and releases a two-block prompt unique to `id`.
fn run_unique_prompt(pool: &mut BlockPool, id: u32) {
    let tokens: Vec<TokenId> = (0..8).map(|offset| 1_000 + id * 8 + offset).collect();
    let (_, block_ids) = run_sequence(pool, &tokens).expect("pool has capacity");
    pool.release_all(&block_ids);
}

#[test]
fn session_that_has_left_is_evicted_before_younger_ones() {
    let tokens: Vec<TokenId> = (0..8).collect();
    let hashes = block_hashes(HashSeed(1), &tokens, BLOCK_SIZE);
    let mut pool = BlockPool::new(16, BLOCK_SIZE);
    for _turn in 0..10 {
        let (_, block_ids) = run_sequence(&mut pool, &tokens).expect("pool has capacity");
        pool.release_all(&block_ids);
    }

    for id in 0..7 {
        run_unique_prompt(&mut pool, id);
    }
    assert_eq!(pool.match_prefix(&hashes, &tokens).len(), 2);

    run_unique_prompt(&mut pool, 7);
    pool.check_invariants();
    assert_eq!(pool.match_prefix(&hashes, &tokens).len(), 0);
}

#[test]
fn hash_collision_is_a_miss() {
    let mut pool = BlockPool::new(4, BLOCK_SIZE);
    let hash = BlockHash(7);

    let block_id = pool.allocate().expect("pool has a free block");
    assert_eq!(
        pool.commit(
            block_id,
            BlockKey {
                hash,
                parent: None,
                tokens: &[1, 2, 3, 4]
            }
        ),
        CommitOutcome::Stored
    );

    assert_eq!(
        pool.find(BlockKey {
            hash,
            parent: None,
            tokens: &[1, 2, 3, 5]
        }),
        None
    );
    assert_eq!(
        pool.find(BlockKey {
            hash,
            parent: Some(block_id),
            tokens: &[1, 2, 3, 4]
        }),
        None
    );

    let other = pool.allocate().expect("pool has a free block");
    assert_eq!(
        pool.commit(
            other,
            BlockKey {
                hash,
                parent: None,
                tokens: &[9, 9, 9, 9]
            }
        ),
        CommitOutcome::Private
    );
    assert_eq!(pool.state(other), BlockState::Filling);

    pool.release(other);
    pool.release(block_id);
    pool.check_invariants();
}

#[test]
fn discarded_blocks_are_not_kept() {
    let mut pool = BlockPool::new(4, BLOCK_SIZE);
    let (_, block_ids) = run_sequence(&mut pool, &[1; 8]).expect("pool has capacity");
    let (_, shared) = run_sequence(&mut pool, &[1; 4]).expect("pool has capacity");
    pool.discard_all(&block_ids);
    assert_eq!(
        pool.counts(),
        BlockCounts {
            free: 3,
            pinned: 1,
            ..BlockCounts::default()
        }
    );
    pool.release_all(&shared);
    pool.check_invariants();
}

proptest! {
    /// A two-token vocabulary makes random sequences share prefixes often.
    #[test]
    fn no_blocks_leak_and_events_match_inventory(
        blocks in 1u32..12,
        steps in prop::collection::vec((prop::collection::vec(0u32..2, 0..24), any::<prop::sample::Index>(), 0u8..10), 1..60),
    ) {
        let mut pool = BlockPool::new(blocks, BLOCK_SIZE);
        let mut live: Vec<Vec<BlockId>> = Vec::new();
        let mut published = std::collections::HashSet::new();
        for (tokens, pick, kind) in steps {
            match kind {
                0..6 => live.extend(run_sequence(&mut pool, &tokens).map(|(_, block_ids)| block_ids)),
                6..8 if !live.is_empty() => pool.release_all(&live.swap_remove(pick.index(live.len()))),
                8 if !live.is_empty() => pool.discard_all(&live.swap_remove(pick.index(live.len()))),
                9 => evict_all(&mut pool),
                _ => {}
            }
            pool.check_invariants();
            for event in pool.take_events() {
                match event {
                    KvEvent::Stored { blocks, .. } => blocks.iter().for_each(|hash| assert!(published.insert(*hash))),
                    KvEvent::Removed { blocks } => blocks.iter().for_each(|hash| assert!(published.remove(hash))),
                    other => panic!("unexpected event {other:?}"),
                }
            }
            let mut seen = std::collections::HashSet::new();
            for (parent, hash) in pool.inventory() {
                prop_assert!(parent.is_none_or(|parent| seen.contains(&parent)), "parents come first");
                seen.insert(hash);
            }
            prop_assert_eq!(&seen, &published);
            prop_assert_eq!(pool.counts().total(), blocks);
        }
        live.iter().for_each(|block_ids| pool.release_all(block_ids));
        prop_assert_eq!((pool.counts().pinned, pool.counts().filling), (0, 0));
        prop_assert_eq!(pool.available(), blocks);
    }
}

impl BlockCounts {
    fn total(self) -> u32 {
        self.free + self.filling + self.ready + self.pinned
    }
}
