//! Tracks a worker's on-demand LoRA adapters, and predicts the wait for one.
//!
//! Statuses lag behind loads, so the router's own reservations complete them.

use std::collections::{BTreeMap, BTreeSet};

use starling_protocol::adapters::is_on_demand;
use starling_protocol::status::WorkerStatus;

/// The assumed duration of a load until one has been measured.
pub(crate) const DEFAULT_LOAD_MS: f64 = 250.0;

#[derive(Debug, Default)]
pub(crate) struct WorkerAdapters {
    num_slots: usize,
    /// Advertised, or seen to produce a token.
    pub(crate) loaded: BTreeSet<String>,
    /// The number of reservations of each adapter that has any.
    active: BTreeMap<String, u32>,
}

impl WorkerAdapters {
    pub(super) fn set_status(&mut self, status: &WorkerStatus) {
        self.num_slots = status.num_adapter_slots as usize;

        let advertised = status.adapters.keys().filter(|name| is_on_demand(name));
        self.loaded.retain(|name| self.active.contains_key(name));
        self.loaded.extend(advertised.cloned());
    }

    pub(crate) fn reserve(&mut self, name: &str) {
        *self.active.entry(name.to_owned()).or_default() += 1;
    }

    pub(crate) fn release(&mut self, name: &str) {
        match self.active.get_mut(name) {
            Some(count) if *count > 1 => *count -= 1,
            _ => drop(self.active.remove(name)),
        }
    }

    /// Returns whether the adapter is loaded, or a reservation already waits for it.
    pub(crate) fn contains(&self, name: &str) -> bool {
        self.loaded.contains(name) || self.active.contains_key(name)
    }

    pub(crate) fn is_full(&self) -> bool {
        self.loaded.len() >= self.num_slots
    }

    /// Returns how many loads a request waits for, and how many busy adapters must drain first.
    pub(crate) fn backlog(&self, name: &str) -> (usize, usize) {
        let num_active = self.active.len() + usize::from(!self.active.contains_key(name));
        let num_drains = num_active.saturating_sub(self.num_slots);
        // Once slots are short, any adapter may be the one that the worker drains.
        if num_drains == 0 && self.loaded.contains(name) {
            return (0, 0);
        }

        let is_ahead = |other: &&String| *other != name && !self.loaded.contains(*other);
        (1 + self.active.keys().filter(is_ahead).count(), num_drains)
    }
}
