//! Two-level hash tree over the versions of service discovery records. Two nodes compare their
//! trees to find the records that differ (anti-entropy).
//!
//! Node IDs hash into [`NUM_BUCKETS`] buckets. A bucket's checksum is the wrapping sum of its entry
//! hashes, so updates are incremental and order-independent.

use std::collections::BTreeMap;
use std::ops::Bound;

use serde::{Deserialize, Serialize};
use starling_ids::{Incarnation, NodeId};
use twox_hash::XxHash3_64;

/// Number of hash buckets in a digest.
pub const NUM_BUCKETS: usize = 256;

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
    sums: Vec<u64>,
}

impl Default for VersionDigest {
    fn default() -> Self {
        Self {
            entries: vec![BTreeMap::new(); NUM_BUCKETS],
            sums: vec![0; NUM_BUCKETS],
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
        let hash = |stamp: Option<VersionStamp>| stamp.map_or(0, |stamp| entry_hash(node, stamp));
        self.sums[bucket] = self.sums[bucket]
            .wrapping_sub(hash(before))
            .wrapping_add(hash(stamp));
    }

    /// Returns the root hash, which is equal on nodes that store the same versions.
    pub fn root(&self) -> u64 {
        self.sums
            .iter()
            .fold(0, |root, sum| root.wrapping_add(*sum))
    }

    /// Returns the checksum of each bucket.
    pub fn sums(&self) -> &[u64] {
        &self.sums
    }

    /// Returns the buckets whose checksums differ from `remote_sums`.
    pub fn differing_buckets(&self, remote_sums: &[u64]) -> Vec<u8> {
        (0..=u8::MAX)
            .filter(|index| {
                remote_sums.get(usize::from(*index)) != self.sums.get(usize::from(*index))
            })
            .collect()
    }

    /// Returns up to `max` entries following the cursor `after`, and whether more remain. Entries
    /// are ordered by position in `buckets`, then by node ID.
    pub fn entries(
        &self,
        buckets: &[u8],
        after: Option<&NodeId>,
        max: usize,
    ) -> (Vec<DigestEntry>, bool) {
        let cursor = after.map(|node| (Self::bucket(node), node));
        let start = cursor
            .and_then(|(bucket, _)| buckets.iter().position(|index| *index == bucket))
            .unwrap_or(0);

        let mut page = Vec::new();
        for bucket in &buckets[start..] {
            let from = match cursor {
                Some((index, node)) if index == *bucket => Bound::Excluded(node.clone()),
                _ => Bound::Unbounded,
            };
            for (node, stamp) in self.entries[usize::from(*bucket)].range((from, Bound::Unbounded))
            {
                if page.len() == max {
                    return (page, true);
                }
                page.push(DigestEntry {
                    node: node.clone(),
                    stamp: *stamp,
                });
            }
        }

        (page, false)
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
            prop_assert_eq!(incremental.sums(), direct.sums());
            prop_assert_eq!(incremental.root(), direct.root());
            prop_assert!(incremental.differing_buckets(direct.sums()).is_empty());
            prop_assert_eq!(incremental.len(), expected.values().flatten().count());
        }

        #[test]
        fn pages_list_every_entry_once(count in 0..300usize, max in 1..50usize) {
            let mut digest = VersionDigest::default();
            (0..count).for_each(|index| digest.set(&name(index), Some(stamp(index as u64))));
            let buckets: Vec<u8> = (0..=u8::MAX).collect();
            let mut seen = std::collections::BTreeSet::new();
            let mut after = None;
            loop {
                let (page, has_more) = digest.entries(&buckets, after.as_ref(), max);
                prop_assert!(page.len() <= max && (!has_more || page.len() == max));
                after = page.last().map(|entry| entry.node.clone());
                for entry in page {
                    prop_assert!(seen.insert(entry.node));
                }
                if !has_more {
                    break;
                }
            }
            prop_assert_eq!(seen.len(), count);
        }
    }

    #[test]
    fn update_changes_only_its_bucket() {
        let mut digest = VersionDigest::default();
        (0..1000).for_each(|index| digest.set(&name(index), Some(stamp(1))));
        let before = digest.clone();
        digest.set(&name(7), Some(stamp(3)));
        assert_eq!(
            digest.differing_buckets(before.sums()),
            [VersionDigest::bucket(&name(7))]
        );
        assert_ne!(digest.root(), before.root());
        assert_eq!(
            digest.differing_buckets(&[]).len(),
            NUM_BUCKETS,
            "missing checksums count as different"
        );
    }
}
