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

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use starling_ids::NodeId;

    use super::*;
    use crate::weights::{UpdateStage, Weights};

    const STAGES: [UpdateStage; 5] = [
        UpdateStage::Pausing,
        UpdateStage::Paused,
        UpdateStage::Loading,
        UpdateStage::Failed,
        UpdateStage::Complete,
    ];

    fn entry(written_at: u64, digest: Option<u8>) -> AdapterEntry {
        let adapter = digest.map(|digest| RegisteredAdapter {
            model: ModelId::new("m").unwrap(),
            source: "/adapter".to_owned(),
            digest: digest.to_string(),
            origin: NodeId::new("a").unwrap(),
        });
        AdapterEntry {
            written_at,
            adapter,
        }
    }

    fn adapter_change(name: u8, entry: AdapterEntry) -> DesiredState {
        DesiredState {
            adapters: [(name.to_string(), entry)].into(),
            weights: BTreeMap::new(),
        }
    }

    fn weights_change(id: u64, stage: UpdateStage) -> DesiredState {
        let update = WeightUpdate {
            id,
            stage,
            error: None,
            previous: Weights::default(),
            target: Weights::default(),
            is_rolling: false,
            timeout_secs: 1,
            tickets: BTreeMap::new(),
        };
        DesiredState {
            adapters: BTreeMap::new(),
            weights: [(ModelId::new("m").unwrap(), update)].into(),
        }
    }

    fn merged<'a>(changes: impl IntoIterator<Item = &'a DesiredState>) -> DesiredState {
        let mut state = DesiredState::default();
        for change in changes {
            state.merge(change.clone());
        }
        state
    }

    /// The ranges are small, so that writes collide in name and time.
    fn changes() -> impl Strategy<Value = Vec<DesiredState>> {
        let adapter = (0..3_u8, 0..3_u64, prop::option::of(0..3_u8))
            .prop_map(|(name, time, digest)| adapter_change(name, entry(time, digest)));
        let weights =
            (0..3_u64, 0..STAGES.len()).prop_map(|(id, stage)| weights_change(id, STAGES[stage]));
        prop::collection::vec(prop_oneof![adapter, weights], 0..12)
    }

    proptest! {
        #[test]
        fn merge_ignores_order_grouping_and_repetition(left in changes(), right in changes()) {
            let expected = merged(left.iter().chain(&right));

            prop_assert_eq!(&merged(left.iter().chain(&right).rev()), &expected);
            prop_assert_eq!(&merged(&[merged(&right), merged(&left)]), &expected);
            prop_assert_eq!(&merged(left.iter().chain(&right).chain(&left)), &expected);
        }
    }

    #[test]
    fn later_write_wins() {
        let writes = [entry(1, Some(9)), entry(2, None), entry(3, Some(1))];
        let adapters = writes.map(|entry| adapter_change(0, entry));
        let mut updates = STAGES.map(|stage| weights_change(1, stage)).to_vec();
        updates.push(weights_change(2, UpdateStage::Pausing));

        for pair in adapters.windows(2).chain(updates.windows(2)) {
            assert_eq!(merged(pair), pair[1]);
            assert_eq!(merged(pair.iter().rev()), pair[1]);
        }
    }

    #[test]
    fn only_the_oldest_removals_are_forgotten() {
        let mut state = adapter_change(0, entry(0, Some(1)));
        let removals =
            (1..=MAX_ADAPTERS as u64 + 1).map(|time| (time.to_string(), entry(time, None)));
        state.merge(DesiredState {
            adapters: removals.collect(),
            weights: BTreeMap::new(),
        });

        assert_eq!(state.adapters.len(), MAX_ADAPTERS + 1);
        assert!(state.adapter("0").is_some());
        assert!(!state.adapters.contains_key("1"));
    }
}
