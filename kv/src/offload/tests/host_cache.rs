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
