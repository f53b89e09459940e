//! Decides which on-demand adapters an engine holds.
//!
//! Adapters are loaded for the most urgent waiting request, and among equals for the oldest, in place
//! of the least recently used idle one. If none becomes idle, the one with the least urgent requests,
//! or else the fewest, admits only requests that are more urgent than the waiting one. Its requests
//! are preempted if all of them are less urgent. Lower priority values are more urgent.

use std::cmp::Reverse;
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
pub(crate) enum SlotChange {
    Load,
    Unload(String),
}

/// A request that waits for an adapter. Orders by the turn that it gets.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Demand {
    pub(crate) priority: i32,
    pub(crate) since: Instant,
}

#[derive(Debug)]
struct Usage {
    /// The number of requests of each priority that has any.
    requests: BTreeMap<i32, usize>,
    last_used_at: Instant,
}

impl Usage {
    /// Returns the priority of the most urgent request, or `None` if the adapter is idle.
    fn priority(&self) -> Option<i32> {
        self.requests.keys().next().copied()
    }
}

/// The adapter that must leave.
#[derive(Debug)]
struct Victim {
    name: String,
    /// It admits only requests that are more urgent than this.
    priority: i32,
}

#[derive(Debug, Default)]
pub(crate) struct SlotTable {
    usage: BTreeMap<String, Usage>,
    victim: Option<Victim>,
}

impl SlotTable {
    /// Counts a request for a loaded adapter, unless the adapter is about to be unloaded.
    pub(crate) fn try_acquire(&mut self, name: &str, priority: i32, now: Instant) -> bool {
        let is_open = self
            .victim_priority(name)
            .is_none_or(|limit| priority < limit);
        if is_open {
            *self.usage(name, now).requests.entry(priority).or_default() += 1;
        }
        is_open
    }

    pub(crate) fn release(&mut self, name: &str, priority: i32, now: Instant) {
        let usage = self.usage(name, now);
        usage.last_used_at = now;
        match usage.requests.get_mut(&priority) {
            Some(count) if *count > 1 => *count -= 1,
            _ => drop(usage.requests.remove(&priority)),
        }
    }

    /// Returns whether a request that is more urgent than all of the adapter's waits for its slot.
    pub(crate) fn should_preempt(&self, name: &str) -> bool {
        self.victim_priority(name).is_some_and(|waiting| {
            let running = self.usage.get(name).and_then(Usage::priority);
            running.is_some_and(|running| waiting < running)
        })
    }

    /// Returns what to do next. `wanted` is the first in turn of the requests for adapters that are
    /// not loaded.
    pub(crate) fn plan(
        &mut self,
        loaded: &LoadedAdapters,
        wanted: Option<Demand>,
        now: Instant,
    ) -> Option<SlotChange> {
        self.usage
            .retain(|name, usage| !usage.requests.is_empty() || loaded.names.contains(name));
        let previous_victim = self.victim.take().map(|victim| victim.name);
        if wanted.is_some() && loaded.names.len() < loaded.num_slots {
            return Some(SlotChange::Load);
        }

        let name = loaded.names.iter().min_by_key(|name| {
            let usage = self.usage(name, now);
            (
                // `None`, which means idle, is the least.
                usage.priority().map(Reverse),
                previous_victim.as_ref() != Some(*name),
                !loaded.retired.contains(*name),
                usage.requests.values().sum::<usize>(),
                usage.last_used_at,
            )
        })?;

        let usage = self.usage(name, now);
        if !usage.requests.is_empty() {
            let overdue = wanted.filter(|wanted| now >= wanted.since + EVICTION_PATIENCE);
            self.victim = overdue.map(|wanted| Victim {
                name: name.clone(),
                priority: wanted.priority,
            });
            return None;
        }

        let is_unused = loaded.retired.contains(name) || now >= usage.last_used_at + IDLE_TIMEOUT;
        if wanted.is_none() && !is_unused {
            return None;
        }
        self.victim = Some(Victim {
            name: name.clone(),
            priority: i32::MIN,
        });
        Some(SlotChange::Unload(name.clone()))
    }

    fn victim_priority(&self, name: &str) -> Option<i32> {
        let victim = self.victim.as_ref().filter(|victim| victim.name == name);
        victim.map(|victim| victim.priority)
    }

    fn usage(&mut self, name: &str, now: Instant) -> &mut Usage {
        self.usage.entry(name.to_owned()).or_insert(Usage {
            requests: BTreeMap::new(),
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
            assert!(table.try_acquire(name, 0, now));
        }
        table
    }

    fn demand(priority: i32, since: Instant) -> Option<Demand> {
        Some(Demand { priority, since })
    }

    fn unload(name: &str) -> SlotChange {
        SlotChange::Unload(name.to_owned())
    }

    #[test]
    fn least_recently_used_adapter_makes_room() {
        let start = Instant::now();
        let now = start + TICK;
        let mut table = running(&["a", "b"], start);
        table.release("b", 0, start);
        table.release("a", 0, now);

        assert_eq!(
            table.plan(&loaded(&["a", "b"]), demand(0, now), now),
            Some(unload("b"))
        );
        assert!(!table.try_acquire("b", 0, now));
        assert_eq!(
            table.plan(&loaded(&["a"]), demand(0, now), now),
            Some(SlotChange::Load)
        );
    }

    #[test]
    fn busy_adapters_do_not_starve_a_load() {
        let start = Instant::now();
        let full = loaded(&["a", "b"]);
        let mut table = running(&["a", "a", "a", "b"], start);
        assert_eq!(table.plan(&full, demand(0, start), start), None);
        assert!(table.try_acquire("b", 0, start));

        let now = start + EVICTION_PATIENCE;
        assert_eq!(table.plan(&full, demand(0, start), now), None);
        assert!(!table.try_acquire("b", 0, now));

        // The victim stays the same when the other adapter has fewer requests.
        table.release("a", 0, now);
        table.release("a", 0, now);
        assert_eq!(table.plan(&full, demand(0, start), now), None);
        assert!(table.try_acquire("a", 0, now));

        table.release("b", 0, now);
        table.release("b", 0, now);
        assert_eq!(table.plan(&full, demand(0, start), now), Some(unload("b")));
    }

    #[test]
    fn urgent_load_preempts_the_adapter_with_the_least_urgent_requests() {
        let start = Instant::now();
        let now = start + EVICTION_PATIENCE;
        let full = loaded(&["a", "b"]);
        let mut table = running(&["a"], start);
        assert!(table.try_acquire("b", 5, start) && table.try_acquire("b", 9, start));

        for (priority, preempts) in [(9, false), (5, false), (4, true), (-1, true)] {
            assert_eq!(table.plan(&full, demand(priority, start), now), None);
            assert_eq!(
                ["a", "b"].map(|name| table.should_preempt(name)),
                [false, preempts]
            );
        }
    }

    #[test]
    fn victim_admits_more_urgent_requests_until_it_is_unloaded() {
        let start = Instant::now();
        let now = start + EVICTION_PATIENCE;
        let full = loaded(&["a", "b"]);
        let mut table = running(&["a", "a", "b"], start);
        assert_eq!(table.plan(&full, demand(0, start), now), None);
        assert!(!table.try_acquire("b", 0, now));
        assert!(table.try_acquire("b", -1, now));

        table.release("b", -1, now);
        table.release("b", 0, now);
        assert_eq!(table.plan(&full, demand(0, start), now), Some(unload("b")));
        assert!(!table.try_acquire("b", -1, now));
    }

    #[test]
    fn victim_admits_requests_again_when_no_load_waits() {
        let start = Instant::now();
        let now = start + EVICTION_PATIENCE;
        let full = loaded(&["a", "b"]);
        let mut table = running(&["a", "a", "b"], start);
        assert_eq!(table.plan(&full, demand(0, start), now), None);

        assert_eq!(table.plan(&full, None, now), None);
        assert!(table.try_acquire("b", 0, now));
    }

    #[test]
    fn retired_adapter_leaves_after_its_last_request() {
        let now = Instant::now();
        let mut full = loaded(&["a", "b"]);
        full.retired.insert("b".to_owned());
        let mut table = running(&["b"], now);
        assert_eq!(table.plan(&full, None, now), None);

        table.release("b", 0, now);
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
