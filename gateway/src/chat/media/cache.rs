//! Remembers how engines expand media, and for which media they must render the prompt themselves.

use std::collections::{BTreeMap, BTreeSet};
use std::iter::{once, repeat_n};
use std::time::{Duration, Instant};

use itertools::Itertools;
use parking_lot::Mutex;
use starling_protocol::media::{MediaDigest, Modality};
use starling_protocol::model::ModelVersion;

use super::expansion::Expansion;
use crate::chat::render::tokenizer::tokenization_cache::{CacheKey, TokenizationCache};

/// How long a fallback lasts. An engine may restart with other flags and keep its model version.
const FALLBACK_DURATION: Duration = Duration::from_secs(300);

/// Enough for more than 100,000 images.
const CAPACITY_BYTES: usize = 64 << 20;

/// The requests that fall back together. One tenant's odd prompt must not affect the others.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct FallbackScope {
    pub(crate) version: ModelVersion,
    pub(crate) tenant: String,
    pub(crate) modalities: BTreeSet<Modality>,
}

#[derive(Debug)]
pub(crate) struct MediaCache {
    /// Each entry is the placeholder, followed by a token and a count for each run of equal tokens.
    expansions: TokenizationCache,
    fallback_deadlines: Mutex<BTreeMap<FallbackScope, Instant>>,
}

impl Default for MediaCache {
    fn default() -> Self {
        Self {
            expansions: TokenizationCache::new(CAPACITY_BYTES),
            fallback_deadlines: Mutex::default(),
        }
    }
}

impl MediaCache {
    pub(crate) fn get(&self, version: ModelVersion, digest: MediaDigest) -> Option<Expansion> {
        let entry = self.expansions.get(key(version, digest))?;
        let (&placeholder, runs) = entry.split_first()?;
        let runs = runs.iter().tuples();
        let tokens = runs
            .flat_map(|(id, count)| repeat_n(*id, *count as usize))
            .collect();
        Some(Expansion {
            placeholder,
            tokens,
        })
    }

    pub(crate) fn insert(&self, version: ModelVersion, digest: MediaDigest, expansion: &Expansion) {
        let runs = expansion.tokens.iter().dedup_with_count();
        let runs = runs.flat_map(|(count, id)| [*id, count as u32]);
        let entry: Vec<_> = once(expansion.placeholder).chain(runs).collect();
        self.expansions.insert(key(version, digest), &entry);
    }

    pub(crate) fn remove(&self, version: ModelVersion, digest: MediaDigest) {
        self.expansions.remove(key(version, digest));
    }

    pub(crate) fn falls_back(&self, scope: &FallbackScope, now: Instant) -> bool {
        let deadlines = self.fallback_deadlines.lock();
        deadlines.get(scope).is_some_and(|deadline| now < *deadline)
    }

    /// Starts or extends the fallback of `scope`, and returns whether it is new.
    pub(crate) fn start_fallback(&self, scope: FallbackScope, now: Instant) -> bool {
        let mut deadlines = self.fallback_deadlines.lock();
        deadlines.retain(|_, deadline| now < *deadline);
        deadlines.insert(scope, now + FALLBACK_DURATION).is_none()
    }
}

fn key(version: ModelVersion, digest: MediaDigest) -> CacheKey {
    CacheKey::new(&[&version.to_string(), &digest.to_string()])
}
