//! Counts a client's in-flight requests per instance.

use std::collections::HashMap;
use std::hash::Hash;
use std::sync::Arc;

use parking_lot::Mutex;

/// In-flight requests by instance. Clones share their counts; idle instances have no entry.
#[derive(Debug, Clone)]
pub struct InFlightCounts<K>(Arc<Mutex<HashMap<K, u32>>>);

impl<K> Default for InFlightCounts<K> {
    fn default() -> Self {
        Self(Arc::default())
    }
}

impl<K: Clone + Eq + Hash> InFlightCounts<K> {
    /// Counts one request until the guard is dropped.
    #[must_use]
    pub fn track(&self, instance: K) -> InFlightGuard<K> {
        *self.0.lock().entry(instance.clone()).or_default() += 1;
        InFlightGuard {
            counts: self.clone(),
            instance,
        }
    }

    /// Returns the number of requests in flight at `instance`.
    pub fn get(&self, instance: &K) -> u32 {
        self.0.lock().get(instance).copied().unwrap_or(0)
    }
}

/// One in-flight request.
#[derive(Debug)]
pub struct InFlightGuard<K: Clone + Eq + Hash> {
    counts: InFlightCounts<K>,
    instance: K,
}

impl<K: Clone + Eq + Hash> InFlightGuard<K> {
    /// Returns the instance that the request was sent to.
    pub fn instance(&self) -> &K {
        &self.instance
    }
}

impl<K: Clone + Eq + Hash> Drop for InFlightGuard<K> {
    fn drop(&mut self) {
        let mut counts = self.counts.0.lock();
        if let Some(count) = counts.get_mut(&self.instance) {
            *count -= 1;
            if *count == 0 {
                counts.remove(&self.instance);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn dropping_the_last_guard_removes_the_entry() {
        let counts = InFlightCounts::default();
        let guards = [counts.track("a"), counts.track("a")];
        assert_eq!(counts.get(&"a"), 2);
        assert_eq!(counts.get(&"b"), 0);
        drop(guards);
        assert!(counts.0.lock().is_empty());
    }
}
