//! The sequences that only wait for the engine to evict them. A device can hold tens of thousands,
//! so nothing that runs per request, job or step may visit them all.

use std::collections::{BTreeSet, HashMap};
use std::sync::Arc;

use starling_ids::BlockHash;
use starling_ids::SequenceId;

/// The hashes of a sequence's blocks on the device.
type HashChain = Arc<[BlockHash]>;

pub(crate) struct IdleSequences<T> {
    by_id: HashMap<SequenceId, (HashChain, T)>,
    /// In lexicographic order, the chains that share the most with a prefix are next to it.
    by_chain: BTreeSet<(HashChain, u64)>,
}

impl<T> IdleSequences<T> {
    pub(crate) fn new() -> Self {
        Self {
            by_id: HashMap::new(),
            by_chain: BTreeSet::new(),
        }
    }

    /// `id` must not be present.
    pub(crate) fn insert(&mut self, id: SequenceId, chain: HashChain, sequence: T) {
        self.by_chain.insert((chain.clone(), id.0));
        self.by_id.insert(id, (chain, sequence));
    }

    pub(crate) fn remove(&mut self, id: SequenceId) -> Option<T> {
        let (chain, sequence) = self.by_id.remove(&id)?;
        self.by_chain.remove(&(chain, id.0));
        Some(sequence)
    }

    pub(crate) fn drain(&mut self) -> impl Iterator<Item = (SequenceId, T)> {
        self.by_chain.clear();
        self.by_id.drain().map(|(id, (_, sequence))| (id, sequence))
    }

    pub(crate) fn get(&self, id: SequenceId) -> Option<&T> {
        Some(&self.by_id.get(&id)?.1)
    }

    pub(crate) fn ids(&self) -> impl Iterator<Item = SequenceId> {
        self.by_chain.iter().map(|(_, id)| SequenceId(*id))
    }

    /// Returns up to four sequences, among which are two that share the most blocks with `prefix`.
    pub(crate) fn nearest(&self, prefix: &[BlockHash]) -> impl Iterator<Item = (SequenceId, &T)> {
        let key = (HashChain::from(prefix), 0);
        let before = self.by_chain.range(..&key).rev().take(2);
        let after = self.by_chain.range(&key..).take(2);

        let ids = before.chain(after).map(|(_, id)| SequenceId(*id));
        ids.map(|id| (id, &self.by_id[&id].1))
    }
}
