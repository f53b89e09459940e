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
    let blocks = cache.pool().inventory();
    assert!(blocks.contains(&(None, block(100, 0).hash)));
    assert!(blocks.contains(&(Some(hashes[0]), hashes[1])));
}

#[test]
fn block_that_was_not_written_is_not_cached() {
    let mut cache = HostCache::new(1, 1, CacheGroups::dense(BLOCK_SIZE), None);
    offload(&mut cache, 0, 0, false);
    assert_eq!(cache.pool().counts().free, 1);
}

/// Runs a turn of a session of 4 blocks after a shared one. Returns how many are in neither tier.
fn run_turn(cache: &mut HostCache, session: u32) -> usize {
    let mut parent = None;
    let blocks = Vec::from_iter((0..5).map(|index: u32| {
        let tokens = tokens(index.min(1) * session * 5 + index);
        let hash = block_hash(SPEC.seed, parent, &tokens);
        let parent = parent.replace(hash);
        (BlockLabel { hash, parent }, tokens)
    }));
    let hashes = Vec::from_iter(blocks.iter().map(|(label, _)| label.hash));
    cache.record_access(&hashes);

    let pin = |(label, tokens): &(_, Vec<_>)| cache.pin_block(*label, tokens);
    let mut pinned = Vec::from_iter(blocks.iter().map_while(pin));
    let missing = &blocks[pinned.len()..];

    // The writes that the allocation starts finish before the read does.
    let hashes = &hashes[pinned.len()..];
    let mut stream = cache.disk.as_ref().unwrap().reader().read(hashes, TIMEOUT);
    let block_ids = cache.allocate(missing.len());
    wait_idle(cache.disk.as_ref().unwrap());
    let num_read = std::iter::from_fn(|| stream.as_mut()?.next_block()).count();

    for (block_id, (label, tokens)) in block_ids.into_iter().zip(missing) {
        pinned.extend(cache.commit(block_id, *label, tokens));
    }
    cache.release(&pinned);
    wait_idle(cache.disk.as_ref().unwrap());
    missing.len() - num_read
}

/// Starts 26 sessions, and returns the misses of later turns, which have uneven pauses.
fn count_misses(cache: &mut HostCache) -> usize {
    for session in 0..26 {
        run_turn(cache, session);
    }
    let sessions = (0..60).map(|turn| turn % 20).chain(0..26);
    sessions.map(|session| run_turn(cache, session)).sum()
}

fn is_all_on_disk(cache: &HostCache, disk: &DiskStore) -> bool {
    (cache.pool().inventory().iter()).all(|(_, hash)| disk.contains(*hash))
}

fn with_disk(dir: &Path, host_blocks: u64, disk_blocks: u64) -> HostCache {
    let disk = DiskStore::open(&options(dir, disk_blocks), SPEC).unwrap();
    let mut cache = HostCache::new(host_blocks, 1, CacheGroups::dense(BLOCK_SIZE), Some(disk));
    cache.set_block_reader(|_, _, _| true);
    cache
}

#[test]
fn small_disk_adds_to_host_memory_and_gets_the_rest_at_shutdown() {
    let dir = tempfile::tempdir().unwrap();
    let mut cache = with_disk(dir.path(), 64, 80);

    assert_eq!(count_misses(&mut cache), 0);
    assert_eq!(cache.stats().combined_blocks, 64 + 80 - 15);

    cache.close_disk(TIMEOUT);
    assert!(is_all_on_disk(&cache, &open(&options(dir.path(), 80))));
}

#[test]
fn large_full_disk_has_the_blocks_of_host_memory_for_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let mut cache = with_disk(dir.path(), 16, 64);
    count_misses(&mut cache);

    assert!(is_all_on_disk(&cache, cache.disk.as_ref().unwrap()));
    assert_eq!(cache.stats().combined_blocks, 64);
}

#[test]
fn disk_smaller_than_host_memory_gets_the_newest_sessions_whole_at_shutdown() {
    let dir = tempfile::tempdir().unwrap();
    let mut cache = with_disk(dir.path(), 64, 21);
    for session in 0..15 {
        run_turn(&mut cache, session);
    }
    cache.close_disk(TIMEOUT);

    let mut cache = with_disk(dir.path(), 64, 21);
    let misses = (10..15).map(|session| run_turn(&mut cache, session));
    assert_eq!(misses.sum::<usize>(), 0);
}

#[test]
fn disk_adds_to_host_memory_again_after_one_long_prompt() {
    let dir = tempfile::tempdir().unwrap();
    let mut cache = with_disk(dir.path(), 1_000, 1_000);
    let mut allocate = |count| {
        let block_ids = cache.allocate(count);
        cache.release(&block_ids);
        cache.stats().combined_blocks
    };

    assert_eq!(allocate(500), 1_000);
    assert!((0..2_000).any(|_| allocate(10) > 1_800));
}
