//! Assigns each partition of a model's requests to a router node by rendezvous hashing.
//!
//! Clients with the same membership view rank the routers identically, and partition `i` belongs to
//! the `i`th router. Partition 0 moves only when the top-ranked router changes. Any membership change
//! can move the others.
//!
//! Failover needs no state transfer: every router indexes all workers, and the workers' load reports
//! include the requests that the previous router sent them.

use std::cmp::Reverse;
use std::hash::Hasher;

use starling_ids::{BlockHash, ModelId, NodeId};
use twox_hash::XxHash3_64;

/// The partition of all [long prompts](crate::router::request::is_long_prompt). Their sessions compete for the
/// same caches, so one shard must see them all.
pub const SESSION_PARTITION: u32 = 0;

/// Returns a short request's partition from its session or else its first block, so conversations and
/// shared prefixes stay on one shard.
pub fn partition_for(
    session: Option<&str>,
    first_block: Option<BlockHash>,
    num_partitions: u32,
) -> u32 {
    let num_partitions = u128::from(num_partitions.max(1));
    let key = match session {
        Some(session) => u128::from(XxHash3_64::oneshot(session.as_bytes())),
        None => first_block.map_or(0, |hash| hash.0),
    };
    // The remainder fits in a `u32`.
    (key % num_partitions) as u32
}

/// Sorts router nodes for a partition: the owner first, then its fallbacks. A model's partitions have
/// different owners as long as there are enough routers.
pub fn rank_routers(model: &ModelId, partition: u32, mut nodes: Vec<NodeId>) -> Vec<NodeId> {
    nodes.sort_by_cached_key(|node| (Reverse(session_weight(model, node)), node.clone()));
    let owner = partition as usize % nodes.len().max(1);
    nodes.rotate_left(owner);
    nodes
}

fn session_weight(model: &ModelId, node: &NodeId) -> u64 {
    let mut hasher = XxHash3_64::with_seed(0);
    // Names cannot contain NUL, so the separator is unambiguous.
    hasher.write(model.as_str().as_bytes());
    hasher.write_u8(0);
    hasher.write(&SESSION_PARTITION.to_le_bytes());
    hasher.write(node.as_str().as_bytes());
    hasher.finish()
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn nodes(count: usize) -> Vec<NodeId> {
        (0..count)
            .map(|index| NodeId::new(&format!("router-{index}")).expect("valid name"))
            .collect()
    }

    #[test]
    fn ownership_is_balanced() {
        let mut owned = std::collections::HashMap::new();
        for index in 0..1_000 {
            let model = ModelId::new(&format!("model-{index}")).expect("valid name");
            *owned
                .entry(rank_routers(&model, 0, nodes(4))[0].clone())
                .or_insert(0) += 1;
        }
        assert_eq!(owned.len(), 4);
        assert!(
            owned.values().all(|count| (190..=310).contains(count)),
            "{owned:?}"
        );
    }

    proptest! {
        #[test]
        fn removing_another_router_does_not_move_the_sessions(removed in 0usize..5) {
            let model = ModelId::new("m").expect("valid name");
            let before = rank_routers(&model, SESSION_PARTITION, nodes(5));
            let remaining: Vec<_> = nodes(5).into_iter().enumerate().filter(|(index, _)| *index != removed).map(|(_, n)| n).collect();
            let expected: Vec<_> = before.iter().filter(|node| **node != nodes(5)[removed]).cloned().collect();
            prop_assert_eq!(rank_routers(&model, SESSION_PARTITION, remaining), expected);
        }

        #[test]
        fn every_router_gets_a_partition(name in "[a-z]{1,9}", num_routers in 1usize..9) {
            let model = ModelId::new(&name).expect("valid name");
            let owner = |partition| rank_routers(&model, partition, nodes(num_routers)).remove(0);
            let mut owners = Vec::from_iter((0..num_routers as u32).map(owner));
            owners.sort();
            prop_assert_eq!(owners, nodes(num_routers));
        }

        #[test]
        fn ranking_ignores_input_order(partition in 0u32..64) {
            let model = ModelId::new("m").expect("valid name");
            let mut reversed = nodes(5);
            reversed.reverse();
            prop_assert_eq!(rank_routers(&model, partition, nodes(5)), rank_routers(&model, partition, reversed));
        }

        #[test]
        fn partition_is_in_range(hash: u128, session in prop::option::of(".{0,9}"), num_partitions in 0u32..8) {
            prop_assert!(partition_for(session.as_deref(), Some(BlockHash(hash)), num_partitions) < num_partitions.max(1));
        }

        #[test]
        fn doubling_splits_each_partition_in_two(hash: u128, num_partitions in 0u32..6) {
            let num_partitions = 1 << num_partitions;
            let before = partition_for(None, Some(BlockHash(hash)), num_partitions);
            let after = partition_for(None, Some(BlockHash(hash)), num_partitions * 2);
            prop_assert!(after == before || after == before + num_partitions);
        }
    }
}
