//! Anti-entropy: two nodes compare their replicas of a table, and exchange the entries that gossip
//! lost. The member list and the versions of discovery records are both repaired this way.
//!
//! Entries are hashed by key into buckets, so that the traffic grows with the difference between
//! the replicas rather than with their size.
//!
//! ```text
//! initiator                                       responder
//! digests of all buckets                     -->
//!                                            <--  entries of the buckets that differ; those
//!                                                 that do not fit in the message are deferred
//! entries that the responder lacks,
//! and digests of the deferred buckets        -->  ... until neither is left
//! ```
//!
//! Each message follows from the previous one alone, so neither side keeps state and a repair can
//! be abandoned at any point. This module only decides what to send. The owner of a replica
//! schedules repairs, carries the messages and merges the entries that arrive.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// The running checksum of one bucket. It is the wrapping sum of the entries' hashes, so updates
/// are incremental and their order does not matter.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct BucketSum {
    pub(crate) hash: u64,
    len: usize,
}

impl BucketSum {
    pub(crate) const fn insert(&mut self, entry_hash: u64) {
        self.hash = self.hash.wrapping_add(entry_hash);
        self.len += 1;
    }

    pub(crate) const fn remove(&mut self, entry_hash: u64) {
        self.hash = self.hash.wrapping_sub(entry_hash);
        self.len -= 1;
    }

    fn digest(self, bucket: u8) -> BucketDigest {
        BucketDigest {
            bucket,
            hash: (self.hash >> 32) as u32,
            len: u16::try_from(self.len).unwrap_or(u16::MAX),
        }
    }
}

/// Summarizes one bucket of the initiator.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct BucketDigest {
    /// Index of the bucket.
    pub bucket: u8,
    /// Part of its checksum. Buckets that differ look equal with probability 2^-32.
    pub hash: u32,
    /// Number of its entries, so that the responder can reserve space for what the initiator pushes.
    pub len: u16,
}

/// A message of the initiator.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RepairRequest<E> {
    /// The buckets to compare.
    pub digests: Vec<BucketDigest>,
    /// Entries that the previous response showed the responder to lack.
    pub pushed: Vec<E>,
}

/// A message of the responder.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RepairResponse<E> {
    /// The differing buckets whose entries are in this response.
    pub included: Vec<u8>,
    /// The differing buckets that are left for the next request.
    pub deferred: Vec<u8>,
    /// The responder's entries in the `included` buckets.
    pub entries: Vec<E>,
}

/// The bounds of one table's messages. A message from a peer must be checked against them.
#[derive(Debug, Clone, Copy)]
pub(crate) struct RepairLimits {
    /// At most 256.
    pub(crate) num_buckets: usize,
    /// Entries per message. Buckets are never split, so it must far exceed the size of one.
    pub(crate) max_entries: usize,
}

impl RepairLimits {
    pub(crate) fn allow_request<E>(self, request: &RepairRequest<E>) -> bool {
        let buckets = request.digests.iter().map(|digest| digest.bucket);
        self.allow_buckets(buckets) && request.pushed.len() <= self.max_entries
    }

    pub(crate) fn allow_response<E>(self, response: &RepairResponse<E>) -> bool {
        self.allow_buckets(response.included.iter().copied())
            && self.allow_buckets(response.deferred.iter().copied())
            && response.entries.len() <= self.max_entries
    }

    fn allow_buckets(self, mut buckets: impl ExactSizeIterator<Item = u8>) -> bool {
        buckets.len() <= self.num_buckets
            && buckets.all(|bucket| usize::from(bucket) < self.num_buckets)
    }
}

/// One node's copy of a table.
pub(crate) trait Replica {
    type Entry;
    type Key: Ord;

    const LIMITS: RepairLimits;

    fn key(entry: &Self::Entry) -> Self::Key;

    fn bucket_sum(&self, bucket: u8) -> BucketSum;

    /// Lists the entries in `buckets`. Those that exceed a message are cut from the end.
    fn list_entries(&self, buckets: &[u8]) -> Vec<Self::Entry>;

    /// Returns whether a peer that has `remote` under the same key needs `local`.
    fn should_push(&self, local: &Self::Entry, remote: Option<&Self::Entry>) -> bool;
}

/// Returns the first request of a repair.
pub(crate) fn start<R: Replica>(replica: &R) -> RepairRequest<R::Entry> {
    let buckets = (0..=u8::MAX).take(R::LIMITS.num_buckets);
    RepairRequest {
        digests: list_digests(replica, buckets),
        pushed: Vec::new(),
    }
}

/// Responds to the `digests` of a request, whose pushed entries the caller has merged.
pub(crate) fn respond<R: Replica>(
    replica: &R,
    digests: &[BucketDigest],
) -> RepairResponse<R::Entry> {
    let mut included = Vec::new();
    let mut deferred = Vec::new();
    let mut num_entries = 0;
    for remote in digests {
        let local = replica.bucket_sum(remote.bucket).digest(remote.bucket);
        if local.hash == remote.hash {
            continue;
        }

        // The initiator's next request pushes entries of the same buckets, and must fit too. The
        // first bucket is always included, so that every round trip makes progress.
        num_entries += usize::from(local.len.max(remote.len));
        if included.is_empty() || num_entries <= R::LIMITS.max_entries {
            included.push(remote.bucket);
        } else {
            deferred.push(remote.bucket);
        }
    }

    let mut entries = replica.list_entries(&included);
    entries.truncate(R::LIMITS.max_entries);
    RepairResponse {
        included,
        deferred,
        entries,
    }
}

/// Returns the request that follows `response`, whose entries the caller has merged, or `None` if
/// the repair is complete.
pub(crate) fn follow_up<R: Replica>(
    replica: &R,
    response: &RepairResponse<R::Entry>,
) -> Option<RepairRequest<R::Entry>> {
    let remote: BTreeMap<_, _> = response
        .entries
        .iter()
        .map(|entry| (R::key(entry), entry))
        .collect();
    let mut pushed = replica.list_entries(&response.included);
    pushed.retain(|local| replica.should_push(local, remote.get(&R::key(local)).copied()));
    pushed.truncate(R::LIMITS.max_entries);

    let digests = list_digests(replica, response.deferred.iter().copied());
    let is_complete = digests.is_empty() && pushed.is_empty();
    (!is_complete).then_some(RepairRequest { digests, pushed })
}

fn list_digests(replica: &impl Replica, buckets: impl Iterator<Item = u8>) -> Vec<BucketDigest> {
    buckets
        .map(|bucket| replica.bucket_sum(bucket).digest(bucket))
        .collect()
}

#[cfg(test)]
mod tests {
    use proptest::collection::btree_map;
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;
    use twox_hash::XxHash3_64;

    use super::*;

    const NUM_BUCKETS: u8 = 16;

    /// Versions by key. A bucket holds at most 16 keys, so a message holds at least two buckets.
    #[derive(Debug, PartialEq)]
    struct Versions(BTreeMap<u8, u8>);

    impl Versions {
        fn merge(&mut self, entries: &[(u8, u8)]) {
            for &(key, version) in entries {
                let known = self.0.entry(key).or_insert(version);
                *known = version.max(*known);
            }
        }
    }

    impl Replica for Versions {
        type Entry = (u8, u8);
        type Key = u8;

        const LIMITS: RepairLimits = RepairLimits {
            num_buckets: NUM_BUCKETS as usize,
            max_entries: 40,
        };

        fn key(entry: &(u8, u8)) -> u8 {
            entry.0
        }

        fn bucket_sum(&self, bucket: u8) -> BucketSum {
            let mut sum = BucketSum::default();
            for (key, version) in self.list_entries(&[bucket]) {
                sum.insert(XxHash3_64::oneshot(&[key, version]));
            }
            sum
        }

        fn list_entries(&self, buckets: &[u8]) -> Vec<(u8, u8)> {
            let entries = self.0.iter().map(|(key, version)| (*key, *version));
            entries
                .filter(|(key, _)| buckets.contains(&(key % NUM_BUCKETS)))
                .collect()
        }

        fn should_push(&self, local: &(u8, u8), remote: Option<&(u8, u8)>) -> bool {
            remote.is_none_or(|remote| remote < local)
        }
    }

    /// Runs one repair, and returns the keys that the responses listed.
    fn repair(initiator: &mut Versions, responder: &mut Versions) -> Vec<u8> {
        let mut listed = Vec::new();
        let mut request = start(&*initiator);
        for _ in 0..=NUM_BUCKETS {
            assert!(Versions::LIMITS.allow_request(&request));
            responder.merge(&request.pushed);

            let response = respond(&*responder, &request.digests);
            assert!(Versions::LIMITS.allow_response(&response));
            initiator.merge(&response.entries);
            listed.extend(response.entries.iter().map(Versions::key));

            match follow_up(&*initiator, &response) {
                Some(next) => request = next,
                None => return listed,
            }
        }
        panic!("a round trip repaired no bucket");
    }

    proptest! {
        #![proptest_config(ProptestConfig { cases: 64, rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn one_repair_makes_replicas_equal_and_lists_each_entry_once(
            left in btree_map(any::<u8>(), 0..3u8, 0..150),
            right in btree_map(any::<u8>(), 0..3u8, 0..150),
        ) {
            let mut initiator = Versions(left);
            let mut responder = Versions(right);

            let mut listed = repair(&mut initiator, &mut responder);
            listed.sort_unstable();
            prop_assert!(listed.windows(2).all(|pair| pair[0] != pair[1]));
            prop_assert_eq!(&initiator, &responder);
            prop_assert!(repair(&mut initiator, &mut responder).is_empty());
        }
    }

    #[test]
    fn only_differing_buckets_are_listed() {
        let full = || Versions((0..=u8::MAX).map(|key| (key, 0)).collect());
        let mut responder = full();
        responder.merge(&[(7, 1)]);

        let listed = repair(&mut full(), &mut responder);
        assert_eq!(listed, Vec::from_iter((7..=u8::MAX).step_by(16)));
    }

    #[test]
    fn unknown_bucket_is_outside_the_limits() {
        let mut request = start(&Versions(BTreeMap::new()));
        request.digests[0].bucket = NUM_BUCKETS;
        assert!(!Versions::LIMITS.allow_request(&request));
    }
}
