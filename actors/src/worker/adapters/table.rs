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
