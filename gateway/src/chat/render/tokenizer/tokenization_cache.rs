//! Caches the tokens of prompt chunks, since each chat turn resends the whole conversation.
//!
//! Keys are SHA-256 digests, so an entry takes little more than four bytes per token. Eviction is
//! scan resistant: sessions that take turns and exceed the capacity still get some hits, where
//! LRU would give them none.

use std::sync::Arc;

use quick_cache::Weighter;
use quick_cache::sync::Cache;
use sha2::{Digest, Sha256};
use starling_ids::TokenId;

/// The memory of an entry without its tokens, including the record of an evicted one.
const ENTRY_OVERHEAD_BYTES: usize = 160;
const TYPICAL_ENTRY_BYTES: usize = 2 << 10;

/// Identifies a list of tokens.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct CacheKey([u8; 32]);

impl CacheKey {
    pub(crate) fn new(parts: &[&str]) -> Self {
        let mut hasher = Sha256::new();
        for part in parts {
            hasher.update(part.len().to_le_bytes());
            hasher.update(part);
        }
        Self(hasher.finalize().into())
    }
}

#[derive(Debug, Clone)]
struct EntryBytes;

impl Weighter<CacheKey, Arc<[TokenId]>> for EntryBytes {
    fn weight(&self, _: &CacheKey, ids: &Arc<[TokenId]>) -> u64 {
        (ENTRY_OVERHEAD_BYTES + size_of_val(&**ids)) as u64
    }
}

/// Lists of tokens within a memory budget.
#[derive(Debug)]
pub(crate) struct TokenizationCache(Cache<CacheKey, Arc<[TokenId]>, EntryBytes>);

impl TokenizationCache {
    pub(crate) fn new(capacity_bytes: usize) -> Self {
        let num_entries = capacity_bytes / TYPICAL_ENTRY_BYTES;
        Self(Cache::with_weighter(
            num_entries,
            capacity_bytes as u64,
            EntryBytes,
        ))
    }

    pub(crate) fn get(&self, key: CacheKey) -> Option<Arc<[TokenId]>> {
        self.0.get(&key)
    }

    pub(crate) fn insert(&self, key: CacheKey, ids: &[TokenId]) {
        self.0.insert(key, ids.into());
    }

    pub(crate) fn remove(&self, key: CacheKey) {
        self.0.remove(&key);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sessions_beyond_the_capacity_lose_only_some_hits() {
        let capacity = 4 << 20;
        let cache = TokenizationCache::new(capacity);
        let ids = [7; 1_000];
        let num_chunks = capacity / size_of_val(&ids) * 5 / 4;

        let count_hits = || {
            let keys = (0..num_chunks).map(|chunk| CacheKey::new(&[&chunk.to_string()]));
            let misses = keys.filter(|key| cache.get(*key).is_none());
            num_chunks - misses.map(|key| cache.insert(key, &ids)).count()
        };
        let [.., hits] = [(); 4].map(|()| count_hits());

        assert!(hits > num_chunks / 2, "{hits} of {num_chunks}");
        assert!(cache.0.len() * size_of_val(&ids) <= capacity);
    }

    #[test]
    fn key_depends_on_where_its_parts_end() {
        assert_ne!(CacheKey::new(&["a", "bc"]), CacheKey::new(&["ab", "c"]));
    }
}
