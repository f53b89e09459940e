//! What operators want the cluster to serve.
//!
//! The state is a map of last-writer-wins registers (Shapiro et al., "A comprehensive study of
//! Convergent and Commutative Replicated Data Types", 2011), so nodes may merge in any order.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use starling_ids::ModelId;

use crate::adapters::RegisteredAdapter;
use crate::weights::WeightUpdate;

/// Limit on the registered adapters, and on the removals that are remembered.
pub const MAX_ADAPTERS: usize = 4_096;

/// The latest write to an adapter's name.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct AdapterEntry {
    /// Microseconds since the Unix epoch. Greater than that of the entry which this one replaces.
    pub written_at: u64,
    /// `None` after a removal.
    pub adapter: Option<RegisteredAdapter>,
}

/// The whole state, or a change to it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DesiredState {
    /// LoRA adapters by name.
    pub adapters: BTreeMap<String, AdapterEntry>,
    /// Weight updates by model.
    pub weights: BTreeMap<ModelId, WeightUpdate>,
}

impl DesiredState {
    /// Returns the adapter that is registered as `name`.
    pub fn adapter(&self, name: &str) -> Option<&RegisteredAdapter> {
        self.adapters.get(name)?.adapter.as_ref()
    }

    /// Iterates over the registered adapters, sorted by name.
    pub fn registered_adapters(&self) -> impl Iterator<Item = (&str, &RegisteredAdapter)> {
        let entries = self.adapters.iter();
        entries.filter_map(|(name, entry)| Some((name.as_str(), entry.adapter.as_ref()?)))
    }

    /// Keeps the more recent value under each key.
    pub fn merge(&mut self, other: Self) {
        keep_greater(&mut self.adapters, other.adapters);
        keep_greater(&mut self.weights, other.weights);

        let removals = self
            .adapters
            .values()
            .filter(|entry| entry.adapter.is_none());
        let mut times: Vec<u64> = removals.map(|entry| entry.written_at).collect();
        times.sort_unstable();
        if let Some(cutoff) = times.into_iter().nth_back(MAX_ADAPTERS) {
            self.adapters
                .retain(|_, entry| entry.adapter.is_some() || entry.written_at > cutoff);
        }
    }
}

fn keep_greater<K: Ord, V: Ord>(map: &mut BTreeMap<K, V>, other: BTreeMap<K, V>) {
    for (key, value) in other {
        if map.get(&key).is_none_or(|current| *current < value) {
            map.insert(key, value);
        }
    }
}
