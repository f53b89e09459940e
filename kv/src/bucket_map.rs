//! A hash map for millions of blocks, split into buckets that grow and are listed one at a time.
//!
//! Rehashing or listing a single table of that size would pause a worker's streams.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::hash::{BuildHasher, Hash};

use crate::hash::BuildFoldHasher;

/// The number of buckets into which a cache's blocks are divided.
pub const NUM_BUCKETS: usize = 64;

/// Returns the bucket of a key's hash. `HashMap` uses the bits at both ends.
pub(crate) fn bucket_of(hash: u64) -> usize {
    (hash >> 32) as usize % NUM_BUCKETS
}

/// A map whose keys consist of hashes. A key has the same bucket in every such map.
#[derive(Debug, Clone)]
pub struct BucketMap<K, V>(Box<[HashMap<K, V, BuildFoldHasher>; NUM_BUCKETS]>);

impl<K, V> Default for BucketMap<K, V> {
    fn default() -> Self {
        Self(Box::new(std::array::from_fn(|_| HashMap::default())))
    }
}

impl<K: Hash + Eq + Copy, V> BucketMap<K, V> {
    /// Returns the number of entries.
    pub fn len(&self) -> usize {
        self.0.iter().map(HashMap::len).sum()
    }

    /// Returns whether there is no entry.
    pub fn is_empty(&self) -> bool {
        self.0.iter().all(HashMap::is_empty)
    }

    /// Returns the value of `key`.
    pub fn get(&self, key: &K) -> Option<&V> {
        self.0[Self::locate(key)].get(key)
    }

    /// Returns the value of `key`.
    pub fn get_mut(&mut self, key: &K) -> Option<&mut V> {
        self.0[Self::locate(key)].get_mut(key)
    }

    /// Returns whether `key` has a value.
    pub fn contains_key(&self, key: &K) -> bool {
        self.get(key).is_some()
    }

    /// Returns the place of `key`.
    pub fn entry(&mut self, key: K) -> Entry<'_, K, V> {
        self.0[Self::locate(&key)].entry(key)
    }

    /// Sets the value of `key`, and returns the previous one.
    pub fn insert(&mut self, key: K, value: V) -> Option<V> {
        self.0[Self::locate(&key)].insert(key, value)
    }

    /// Removes and returns the value of `key`.
    pub fn remove(&mut self, key: &K) -> Option<V> {
        self.0[Self::locate(key)].remove(key)
    }

    /// Keeps the entries for which `keep` returns true.
    pub fn retain(&mut self, mut keep: impl FnMut(&K, &mut V) -> bool) {
        for bucket in self.0.iter_mut() {
            bucket.retain(&mut keep);
        }
    }

    /// Iterates over all entries, in arbitrary order.
    pub fn iter(&self) -> impl Iterator<Item = (&K, &V)> {
        self.0.iter().flatten()
    }

    /// Iterates over the entries of one bucket, which must be less than [`NUM_BUCKETS`].
    pub fn bucket(&self, bucket: usize) -> impl Iterator<Item = (&K, &V)> {
        self.0[bucket].iter()
    }

    /// Lists the oldest eighth of those entries in `bucket` for which `last_used` returns a time.
    pub(crate) fn oldest(
        &self,
        bucket: usize,
        last_used: impl Fn(&K, &V) -> Option<u64>,
    ) -> Vec<K> {
        let with_time = |(key, value): (&K, &V)| Some((last_used(key, value)?, *key));
        let mut entries = Vec::from_iter(self.bucket(bucket).filter_map(with_time));
        entries.sort_unstable_by_key(|(time, _)| *time);
        entries.truncate(entries.len().div_ceil(8));
        entries.into_iter().map(|(_, key)| key).collect()
    }

    fn locate(key: &K) -> usize {
        bucket_of(BuildFoldHasher::default().hash_one(key))
    }
}
