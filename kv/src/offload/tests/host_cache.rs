//! Tests the host cache with blocks whose prefix is elsewhere.

use super::*;
use crate::groups::CacheGroups;

fn offload(cache: &mut HostCache, from: u32, index: u32, is_written: bool) {
    cache.offload(&block(from, index), |_| is_written);
    cache.pool().check_invariants();
}

#[test]
fn blocks_are_cached_without_their_prefix_and_evicted_from_the_tail() {
    let mut cache = HostCache::new(3, 1, CacheGroups::dense(BLOCK_SIZE), None);
    let hashes = chain(0, 4);
    for index in 1..4 {
        offload(&mut cache, 0, index, true);
    }
    assert_eq!(cache.count_cached(&hashes), 0);
    assert_eq!(cache.count_cached(&hashes[1..]), 3);

    let stored = KvEvent::OffloadStored {
        tier: Tier::Host,
        parent: Some(hashes[0]),
        blocks: hashes[1..].to_vec(),
    };
    assert_eq!(cache.take_events(), [stored]);

    cache.record_access(&hashes);
    offload(&mut cache, 100, 0, true);
    assert_eq!(cache.count_cached(&hashes[1..]), 2);

    // The root block has taken the place of one with a parent.
    let (_, blocks) = cache.inventory().remove(0);
    assert!(blocks.contains(&(None, block(100, 0).hash)));
    assert!(blocks.contains(&(Some(hashes[0]), hashes[1])));
}

#[test]
fn block_that_was_not_written_is_not_cached() {
    let mut cache = HostCache::new(1, 1, CacheGroups::dense(BLOCK_SIZE), None);
    offload(&mut cache, 0, 0, false);
    assert_eq!(cache.pool().counts().free, 1);
}

/// Cycles through sessions of 4 blocks that share a fifth, and returns the misses of the last round.
fn count_misses(cache: &mut HostCache, num_sessions: u32) -> usize {
    let mut run_turn = |session: u32| {
        let mut parent = None;
        let mut pinned = Vec::new();
        let mut num_misses = 0;
        for tokens in (0..5).map(|index| tokens(index.min(1) * session * 5 + index)) {
            let hash = block_hash(SPEC.seed, parent, &tokens);
            let label = BlockLabel { hash, parent };
            parent = Some(hash);

            let disk = cache.disk.as_ref().unwrap();
            disk.record_access(&[hash]);
            num_misses += usize::from(cache.count_cached(&[hash]) == 0 && !disk.contains(hash));
            pinned.extend(cache.pin_block(label, &tokens).or_else(|| {
                let block_id = cache.allocate(1)[0];
                cache.commit(block_id, label, &tokens)
            }));
            wait_idle(cache.disk.as_ref().unwrap());
        }
        cache.release(&pinned);
        num_misses
    };

    let rounds = [(); 4].map(|()| (0..num_sessions).map(&mut run_turn).sum());
    rounds[3]
}

fn with_disk(dir: &Path, host_blocks: u64, disk_blocks: u64) -> HostCache {
    let disk = DiskStore::open(&options(dir, disk_blocks), SPEC).unwrap();
    let mut cache = HostCache::new(host_blocks, 1, CacheGroups::dense(BLOCK_SIZE), Some(disk));
    cache.write_through(|_, _, _| true);
    cache
}

#[test]
fn small_disk_adds_to_host_memory() {
    let dir = tempfile::tempdir().unwrap();
    let mut cache = with_disk(dir.path(), 64, 64);

    assert_eq!(cache.stats().combined_blocks, 120);
    assert_eq!(count_misses(&mut cache, 26), 0);
}

#[test]
fn large_full_disk_has_the_blocks_of_host_memory_for_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let mut cache = with_disk(dir.path(), 16, 64);
    count_misses(&mut cache, 26);

    let disk = cache.disk.as_ref().unwrap();
    assert!((cache.pool().inventory().iter()).all(|(_, hash)| disk.contains(*hash)));
    assert_eq!(cache.stats().combined_blocks, 64);
}
