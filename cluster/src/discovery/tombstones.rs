//! Bounded set of recently removed nodes, so that errors can distinguish "down" from "unknown".

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use starling_ids::NodeId;

const MAX_TOMBSTONES: usize = 1024;
const TOMBSTONE_TTL: Duration = Duration::from_secs(600);

/// Local removal time of each node.
#[derive(Debug, Default)]
pub(super) struct Tombstones {
    nodes: Mutex<BTreeMap<NodeId, Instant>>,
}

impl Tombstones {
    pub(super) fn insert(&self, node: NodeId, now: Instant) {
        let mut nodes = self.nodes.lock();
        if nodes.len() >= MAX_TOMBSTONES {
            nodes.retain(|_, removed_at| now - *removed_at < TOMBSTONE_TTL);
        }
        if nodes.len() < MAX_TOMBSTONES {
            nodes.insert(node, now);
        }
    }

    pub(super) fn age(&self, node: &NodeId, now: Instant) -> Option<Duration> {
        let age = now.saturating_duration_since(*self.nodes.lock().get(node)?);
        (age < TOMBSTONE_TTL).then_some(age)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn tombstones_expire_and_are_bounded() {
        let tombstones = Tombstones::default();
        let now = Instant::now();
        let name = |i: usize| NodeId::new(&format!("n{i}")).expect("name");
        (0..=MAX_TOMBSTONES).for_each(|i| tombstones.insert(name(i), now));
        let later = now + Duration::from_secs(3);
        assert_eq!(
            tombstones.age(&name(0), later),
            Some(Duration::from_secs(3))
        );
        assert_eq!(
            tombstones.age(&name(MAX_TOMBSTONES), later),
            None,
            "table is full"
        );
        assert_eq!(tombstones.age(&name(0), now + TOMBSTONE_TTL), None);
        tombstones.insert(name(MAX_TOMBSTONES), now + TOMBSTONE_TTL);
        assert_eq!(
            tombstones.age(&name(MAX_TOMBSTONES), now + TOMBSTONE_TTL),
            Some(Duration::ZERO),
            "expired entries are evicted"
        );
    }
}
