//! The versions of the service discovery records that a node stores, as a table that two nodes
//! compare with [`crate::anti_entropy`].
//!
//! The table holds no records, because one record can be as large as hundreds of versions. A node
//! that learns of a newer version pulls the record afterwards.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use starling_ids::{Incarnation, NodeId};
use twox_hash::XxHash3_64;

use crate::anti_entropy::{BucketSum, RepairLimits, Replica};

/// Number of hash buckets in a digest.
pub const NUM_BUCKETS: usize = 256;
/// Maximum number of digest entries per message.
pub const MAX_DIGEST_ENTRIES: usize = 512;

/// Orders replicas of a record by freshness. The address hash only breaks ties deterministically
/// between processes that share a name and incarnation; gossip decides which process is valid.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct VersionStamp {
    /// Incarnation (boot counter) of the node that the record describes.
    pub incarnation: Incarnation,
    /// Hash of that node's address; see [`crate::membership::address_hash`].
    pub address_hash: u32,
    /// The record's version.
    pub version: u64,
    /// `false` if only a summary of the record (addresses and endpoints) is stored.
    pub is_full: bool,
}

/// Version of one stored record.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DigestEntry {
    /// Node that the record describes.
    pub node: NodeId,
    /// Freshness of the replica.
    pub stamp: VersionStamp,
}

/// Per-bucket checksums of all stored record versions.
#[derive(Debug, Clone)]
pub struct VersionDigest {
    entries: Vec<BTreeMap<NodeId, VersionStamp>>,
    sums: Vec<BucketSum>,
}

impl Default for VersionDigest {
    fn default() -> Self {
        Self {
            entries: vec![BTreeMap::new(); NUM_BUCKETS],
            sums: vec![BucketSum::default(); NUM_BUCKETS],
        }
    }
}

impl VersionDigest {
    /// Returns the bucket that `node` hashes into.
    pub fn bucket(node: &NodeId) -> u8 {
        (XxHash3_64::oneshot(node.as_str().as_bytes()) & 0xff) as u8
    }

    /// Sets the stamp of `node`; `None` removes the entry.
    pub fn set(&mut self, node: &NodeId, stamp: Option<VersionStamp>) {
        let bucket = usize::from(Self::bucket(node));
        let before = match stamp {
            Some(stamp) => self.entries[bucket].insert(node.clone(), stamp),
            None => self.entries[bucket].remove(node),
        };
        if let Some(before) = before {
            self.sums[bucket].remove(entry_hash(node, before));
        }
        if let Some(stamp) = stamp {
            self.sums[bucket].insert(entry_hash(node, stamp));
        }
    }

    /// Returns the root hash, which is equal on nodes that store the same versions.
    pub fn root(&self) -> u64 {
        self.sums
            .iter()
            .fold(0, |root, sum| root.wrapping_add(sum.hash))
    }

    /// Returns the number of entries.
    pub fn len(&self) -> usize {
        self.entries.iter().map(BTreeMap::len).sum()
    }

    /// Returns whether the digest has no entries.
    pub fn is_empty(&self) -> bool {
        self.entries.iter().all(BTreeMap::is_empty)
    }

    /// Returns the stamp of `node`'s record.
    pub fn stamp(&self, node: &NodeId) -> Option<VersionStamp> {
        self.entries[usize::from(Self::bucket(node))]
            .get(node)
            .copied()
    }
}

impl Replica for VersionDigest {
    type Entry = DigestEntry;
    type Key = NodeId;

    const LIMITS: RepairLimits = RepairLimits {
        num_buckets: NUM_BUCKETS,
        max_entries: MAX_DIGEST_ENTRIES,
    };

    fn key(entry: &DigestEntry) -> NodeId {
        entry.node.clone()
    }

    fn bucket_sum(&self, bucket: u8) -> BucketSum {
        self.sums[usize::from(bucket)]
    }

    fn list_entries(&self, buckets: &[u8]) -> Vec<DigestEntry> {
        buckets
            .iter()
            .flat_map(|bucket| &self.entries[usize::from(*bucket)])
            .map(|(node, stamp)| DigestEntry {
                node: node.clone(),
                stamp: *stamp,
            })
            .collect()
    }

    fn should_push(&self, local: &DigestEntry, remote: Option<&DigestEntry>) -> bool {
        remote.is_none_or(|remote| remote.stamp < local.stamp)
    }
}

fn entry_hash(node: &NodeId, stamp: VersionStamp) -> u64 {
    let mut bytes = Vec::with_capacity(NodeId::MAX_LEN + 21);
    bytes.extend_from_slice(&stamp.incarnation.0.to_le_bytes());
    bytes.extend_from_slice(&stamp.address_hash.to_le_bytes());
    bytes.extend_from_slice(&stamp.version.to_le_bytes());
    bytes.push(u8::from(stamp.is_full));
    bytes.extend_from_slice(node.as_str().as_bytes());
    XxHash3_64::oneshot(&bytes)
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;
    use crate::anti_entropy;

    fn differing_buckets(local: &VersionDigest, remote: &VersionDigest) -> Vec<u8> {
        let response = anti_entropy::respond(remote, &anti_entropy::start(local).digests);
        [response.included, response.deferred].concat()
    }

    fn name(index: usize) -> NodeId {
        NodeId::new(&format!("n{index}")).expect("name")
    }

    fn stamp(version: u64) -> VersionStamp {
        VersionStamp {
            incarnation: Incarnation(1),
            address_hash: 3,
            version,
            is_full: version.is_multiple_of(2),
        }
    }

    proptest! {
        #[test]
        fn checksums_are_independent_of_update_order(
            steps in proptest::collection::vec((0..40usize, proptest::option::of(0..9u64)), 0..200),
        ) {
            let mut incremental = VersionDigest::default();
            let mut expected = BTreeMap::new();
            for (index, version) in steps {
                incremental.set(&name(index), version.map(stamp));
                expected.insert(index, version);
            }
            let mut direct = VersionDigest::default();
            for (index, version) in expected.iter().rev().filter(|(_, version)| version.is_some()) {
                direct.set(&name(*index), version.map(stamp));
            }
            prop_assert_eq!(&incremental.sums, &direct.sums);
            prop_assert_eq!(incremental.root(), direct.root());
            prop_assert!(differing_buckets(&incremental, &direct).is_empty());
            prop_assert_eq!(incremental.len(), expected.values().flatten().count());
        }
    }

    #[test]
    fn pages_list_every_entry_once() {
        let empty = VersionDigest::default();
        let mut full = VersionDigest::default();
        (0..2_000).for_each(|index| full.set(&name(index), Some(stamp(index as u64))));

        let mut seen = std::collections::BTreeSet::new();
        let mut next = Some(anti_entropy::start(&empty));
        while let Some(request) = next {
            let response = anti_entropy::respond(&full, &request.digests);
            assert!(response.entries.len() <= MAX_DIGEST_ENTRIES);
            for entry in &response.entries {
                assert!(seen.insert(entry.node.clone()));
            }
            next = anti_entropy::follow_up(&empty, &response);
        }
        assert_eq!(seen.len(), 2_000);
    }

    #[test]
    fn update_changes_only_its_bucket() {
        let mut digest = VersionDigest::default();
        (0..1000).for_each(|index| digest.set(&name(index), Some(stamp(1))));
        let before = digest.clone();
        digest.set(&name(7), Some(stamp(3)));
        assert_eq!(
            differing_buckets(&digest, &before),
            [VersionDigest::bucket(&name(7))]
        );
        assert_ne!(digest.root(), before.root());
    }
}
