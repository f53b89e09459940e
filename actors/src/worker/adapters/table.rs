//! Decides which on-demand adapters an engine holds.
//!
//! Adapters are loaded in the order of their oldest waiting requests, in place of the least recently
//! used idle one. If none becomes idle, the one with the fewest requests admits no more.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

/// How long a load waits for any adapter to become idle, before it delays the requests of one.
const EVICTION_PATIENCE: Duration = Duration::from_millis(500);
const IDLE_TIMEOUT: Duration = Duration::from_secs(600);

/// What the engine has, and has room for.
#[derive(Debug)]
pub(crate) struct LoadedAdapters {
    pub(crate) names: BTreeSet<String>,
    /// Those that have been replaced or removed.
    pub(crate) retired: BTreeSet<String>,
    pub(crate) num_slots: usize,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum SlotChange {
    Load,
    Unload(String),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Usage {
    num_requests: usize,
    last_used_at: Instant,
}

#[derive(Debug, Default)]
pub(super) struct SlotTable {
    usage: BTreeMap<String, Usage>,
    /// Admits no requests.
    victim: Option<String>,
}

impl SlotTable {
    /// Counts a request for a loaded adapter, unless the adapter is about to be unloaded.
    pub(super) fn try_acquire(&mut self, name: &str, now: Instant) -> bool {
        let is_open = self.victim.as_deref() != Some(name);
        self.usage(name, now).num_requests += usize::from(is_open);
        is_open
    }

    pub(super) fn release(&mut self, name: &str, now: Instant) {
        let usage = self.usage(name, now);
        usage.num_requests -= 1;
        usage.last_used_at = now;
    }

    /// Returns what to do next. `wanted_since` is when the oldest request for an adapter that is not
    /// loaded arrived.
    pub(super) fn plan(
        &mut self,
        loaded: &LoadedAdapters,
        wanted_since: Option<Instant>,
        now: Instant,
    ) -> Option<SlotChange> {
        self.usage
            .retain(|name, usage| usage.num_requests > 0 || loaded.names.contains(name));
        let previous_victim = self.victim.take();
        if wanted_since.is_some() && loaded.names.len() < loaded.num_slots {
            return Some(SlotChange::Load);
        }

        let candidates = loaded
            .names
            .iter()
            .map(|name| (name, *self.usage(name, now)));
        let (name, usage) = candidates.min_by_key(|(name, usage)| {
            let is_new_victim = previous_victim.as_ref() != Some(*name);
            (
                usage.num_requests > 0,
                is_new_victim,
                !loaded.retired.contains(*name),
                *usage,
            )
        })?;

        let is_idle = usage.num_requests == 0;
        let must_leave = match wanted_since {
            Some(since) => is_idle || now >= since + EVICTION_PATIENCE,
            None => {
                is_idle
                    && (loaded.retired.contains(name) || now >= usage.last_used_at + IDLE_TIMEOUT)
            }
        };
        self.victim = must_leave.then(|| name.clone());
        (must_leave && is_idle).then(|| SlotChange::Unload(name.clone()))
    }

    fn usage(&mut self, name: &str, now: Instant) -> &mut Usage {
        self.usage.entry(name.to_owned()).or_insert(Usage {
            num_requests: 0,
            last_used_at: now,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const TICK: Duration = Duration::from_millis(1);

    fn loaded(names: &[&str]) -> LoadedAdapters {
        LoadedAdapters {
            names: names.iter().map(|&name| name.to_owned()).collect(),
            retired: BTreeSet::new(),
            num_slots: 2,
        }
    }

    fn running(requests: &[&str], now: Instant) -> SlotTable {
        let mut table = SlotTable::default();
        for name in requests {
            assert!(table.try_acquire(name, now));
        }
        table
    }

    fn unload(name: &str) -> SlotChange {
        SlotChange::Unload(name.to_owned())
    }

    #[test]
    fn least_recently_used_adapter_makes_room() {
        let start = Instant::now();
        let now = start + TICK;
        let mut table = running(&["a", "b"], start);
        table.release("b", start);
        table.release("a", now);

        assert_eq!(
            table.plan(&loaded(&["a", "b"]), Some(now), now),
            Some(unload("b"))
        );
        assert!(!table.try_acquire("b", now));
        assert_eq!(
            table.plan(&loaded(&["a"]), Some(now), now),
            Some(SlotChange::Load)
        );
    }

    #[test]
    fn busy_adapters_do_not_starve_a_load() {
        let start = Instant::now();
        let full = loaded(&["a", "b"]);
        let mut table = running(&["a", "a", "a", "b"], start);
        assert_eq!(table.plan(&full, Some(start), start), None);
        assert!(table.try_acquire("b", start));

        let now = start + EVICTION_PATIENCE;
        assert_eq!(table.plan(&full, Some(start), now), None);
        assert!(!table.try_acquire("b", now));

        // The victim stays the same when the other adapter has fewer requests.
        table.release("a", now);
        table.release("a", now);
        assert_eq!(table.plan(&full, Some(start), now), None);
        assert!(table.try_acquire("a", now));

        table.release("b", now);
        table.release("b", now);
        assert_eq!(table.plan(&full, Some(start), now), Some(unload("b")));
    }

    #[test]
    fn victim_admits_requests_again_when_no_load_waits() {
        let start = Instant::now();
        let now = start + EVICTION_PATIENCE;
        let full = loaded(&["a", "b"]);
        let mut table = running(&["a", "a", "b"], start);
        assert_eq!(table.plan(&full, Some(start), now), None);

        assert_eq!(table.plan(&full, None, now), None);
        assert!(table.try_acquire("b", now));
    }

    #[test]
    fn retired_adapter_leaves_after_its_last_request() {
        let now = Instant::now();
        let mut full = loaded(&["a", "b"]);
        full.retired.insert("b".to_owned());
        let mut table = running(&["b"], now);
        assert_eq!(table.plan(&full, None, now), None);

        table.release("b", now);
        assert_eq!(table.plan(&full, None, now), Some(unload("b")));
    }

    #[test]
    fn idle_adapter_leaves_after_the_timeout() {
        let now = Instant::now();
        let full = loaded(&["a", "b"]);
        let mut table = running(&["a"], now);

        assert_eq!(table.plan(&full, None, now), None);
        assert_eq!(
            table.plan(&full, None, now + IDLE_TIMEOUT),
            Some(unload("b"))
        );
    }
}
