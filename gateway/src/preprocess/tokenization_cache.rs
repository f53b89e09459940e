//! Caches the tokens of prompt segments, since each chat turn resends the whole conversation.
//!
//! A segment is the text between two special tokens, so its encoding does not depend on its
//! position. Keys hold the full text to rule out hash collisions. Eviction approximates LRU with
//! two generations of [`GENERATION_BYTES`] each.

use std::collections::HashMap;
use std::ops::RangeInclusive;

use foldhash::quality::RandomState;
use parking_lot::Mutex;
use starling_ids::TokenId;

/// Sizes of the segments worth caching. Shorter ones encode as fast as a lookup, and longer ones
/// would evict too much.
const CACHEABLE_BYTES: RangeInclusive<usize> = 256..=1 << 20;
/// Size of the young generation, counting keys and tokens, at which it replaces the old one.
const GENERATION_BYTES: usize = 32 << 20;

type SegmentMap = HashMap<Box<str>, Box<[TokenId]>, RandomState>;

#[derive(Debug, Default)]
pub(crate) struct TokenizationCache(Mutex<Generations>);

#[derive(Debug, Default)]
struct Generations {
    young: SegmentMap,
    old: SegmentMap,
    young_bytes: usize,
}

impl TokenizationCache {
    /// Returns the cached tokens of `text`, calling `encode` on a miss. Requests with different
    /// cache salts share no entries.
    pub(super) fn get_or_encode<E>(
        &self,
        salt: &str,
        text: &str,
        encode: impl FnOnce() -> Result<Vec<TokenId>, E>,
    ) -> Result<Vec<TokenId>, E> {
        if !CACHEABLE_BYTES.contains(&text.len()) {
            return encode();
        }
        let key = [&salt.len().to_string(), ":", salt, text].concat();
        if let Some(ids) = self.get(&key) {
            return Ok(ids);
        }
        let ids = encode()?;
        self.insert(key, &ids);
        Ok(ids)
    }

    pub(crate) fn get(&self, key: &str) -> Option<Vec<TokenId>> {
        // A hit can evict the old generation, which is freed after the lock is released.
        let (ids, _evicted) = self.0.lock().get(key)?;
        Some(ids)
    }

    pub(crate) fn insert(&self, key: String, ids: &[TokenId]) {
        let ids = ids.into();
        let _evicted = self.0.lock().insert(key.into(), ids);
    }
}

impl Generations {
    /// Promotes a hit to the young generation. Returns its tokens and any evicted entries.
    fn get(&mut self, text: &str) -> Option<(Vec<TokenId>, SegmentMap)> {
        if let Some(ids) = self.young.get(text) {
            return Some((ids.to_vec(), SegmentMap::default()));
        }
        let (text, ids) = self.old.remove_entry(text)?;
        Some((ids.to_vec(), self.insert(text, ids)))
    }

    /// Adds an entry to the young generation. If that fills it, it replaces the old generation,
    /// which is returned.
    fn insert(&mut self, text: Box<str>, ids: Box<[TokenId]>) -> SegmentMap {
        self.young_bytes += text.len() + size_of_val(&*ids);
        self.young.insert(text, ids);
        if self.young_bytes < GENERATION_BYTES {
            return SegmentMap::default();
        }
        self.young_bytes = 0;
        std::mem::replace(&mut self.old, std::mem::take(&mut self.young))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Looks up a 100 kB segment and returns whether it had to be encoded.
    fn is_miss(cache: &TokenizationCache, number: usize) -> bool {
        let text = format!("{number} {}", "x".repeat(100_000));
        let mut missed = false;
        let ids = cache.get_or_encode("", &text, || {
            missed = true;
            Ok::<_, ()>(vec![number as TokenId; 1_000])
        });
        assert_eq!(ids, Ok(vec![number as TokenId; 1_000]));
        missed
    }

    #[test]
    fn recently_used_segments_stay_cached() {
        let cache = TokenizationCache::default();
        for number in 1..1_000 {
            assert!(is_miss(&cache, number));
            assert!(!is_miss(&cache, 1), "the hot entry stays cached");
        }
        assert!(is_miss(&cache, 2), "the cold entry is evicted");
        let generations = cache.0.lock();
        let cached = generations.young.len() + generations.old.len();
        assert!(
            cached * 104_000 <= 2 * GENERATION_BYTES + 104_000,
            "{cached} texts"
        );
    }

    #[test]
    fn entries_are_not_shared_between_salts() {
        let cache = TokenizationCache::default();
        let text = "x".repeat(300);
        assert_eq!(
            cache.get_or_encode("a", &text, || Ok::<_, ()>(vec![1])),
            Ok(vec![1])
        );
        assert_eq!(cache.get_or_encode("a", &text, || Err(())), Ok(vec![1]));
        assert_eq!(cache.get_or_encode("b", &text, || Err(())), Err(()));
        assert_eq!(
            cache.get_or_encode("", &format!("a{text}"), || Err(())),
            Err(())
        );
    }

    #[test]
    fn short_segments_and_errors_are_not_cached() {
        let cache = TokenizationCache::default();
        assert_eq!(
            cache.get_or_encode("", "short", || Ok::<_, ()>(vec![1])),
            Ok(vec![1])
        );
        assert_eq!(
            cache.get_or_encode("", &"x".repeat(300), || Err(())),
            Err(())
        );
        assert!(cache.0.lock().young.is_empty());
    }
}
