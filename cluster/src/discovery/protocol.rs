//! Size-bounded messages with which nodes synchronize their replicas of service discovery records.
//! Nodes compare a two-level hash tree of record versions (root, then buckets) and pull the records
//! that differ.
//!
//! ```text
//! CompareRoot  -> InSync | BucketSums   periodic, with a random peer; 12 bytes when in sync
//! ListVersions -> Entries               paginated; only the buckets that differ
//! Hint         -> Ack                   versions that the peer should pull
//! Pull         -> Patches               records, as diffs where possible
//! ```

use serde::{Deserialize, Serialize};
use starling_ids::{Incarnation, NodeId};

use super::version_digest::NUM_BUCKETS;
use super::{DigestEntry, RecordPatch, RecordStore, VersionDigest};
use crate::record::delta::encoded_len;

/// Maximum number of digest entries per message.
pub const MAX_DIGEST_ENTRIES: usize = 512;
/// Maximum number of records per pull request.
pub const MAX_RECORDS_PER_PULL: usize = 128;
/// Maximum encoded size of the patches in a response. The first patch is always included and may
/// reach [`super::MAX_RECORD_BYTES`].
pub const MAX_PULL_RESPONSE_BYTES: usize = 48 * 1024;

/// Service discovery request from one node to another.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum DirectoryRequest {
    /// Compares the sender's root hash with the receiver's.
    #[serde(rename = "r")]
    CompareRoot(u64),
    /// Lists the record versions in these buckets, starting after the given node.
    #[serde(rename = "l")]
    ListVersions(Vec<u8>, Option<NodeId>),
    /// Reports up to [`MAX_DIGEST_ENTRIES`] records of which the sender has a newer version.
    #[serde(rename = "h")]
    Hint(Vec<DigestEntry>),
    /// Fetches records.
    #[serde(rename = "p")]
    Pull {
        /// Whether to return summaries instead of full records.
        summary_only: bool,
        /// At most [`MAX_RECORDS_PER_PULL`] records to fetch.
        queries: Vec<RecordQuery>,
    },
}

/// Identifies one record in a pull request.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct RecordQuery {
    /// Node whose record is requested.
    pub node: NodeId,
    /// Expected incarnation of that node.
    pub incarnation: Incarnation,
    /// Version of the full record that the requester already has, or 0 if it has none. The
    /// responder may send only the changes since this version.
    pub base_version: u64,
}

/// Response to a [`DirectoryRequest`].
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum DirectoryResponse {
    /// The root hashes match.
    #[serde(rename = "s")]
    InSync,
    /// The root hashes differ. Carries the checksum of each bucket.
    #[serde(rename = "b")]
    BucketSums(Vec<u64>),
    /// A page of entries in bucket order, and whether more pages follow.
    #[serde(rename = "e")]
    Entries(Vec<DigestEntry>, bool),
    /// Acknowledges a hint.
    #[serde(rename = "n")]
    Ack,
    /// Result of a pull.
    #[serde(rename = "p")]
    Patches {
        /// Number of leading queries processed before the response was full.
        num_processed: u32,
        /// Patches for the processed queries that the responder could satisfy.
        patches: Vec<RecordPatch>,
    },
}

impl DirectoryRequest {
    /// Checks the size limits. Requests that exceed them are rejected.
    pub fn is_within_limits(&self) -> bool {
        match self {
            Self::CompareRoot(_) => true,
            Self::ListVersions(buckets, _) => buckets.len() <= NUM_BUCKETS,
            Self::Hint(entries) => entries.len() <= MAX_DIGEST_ENTRIES,
            Self::Pull { queries, .. } => queries.len() <= MAX_RECORDS_PER_PULL,
        }
    }

    /// Returns the metric label value.
    pub const fn label(&self) -> &'static str {
        match self {
            Self::CompareRoot(_) => "root",
            Self::ListVersions(..) => "list",
            Self::Hint(_) => "hint",
            Self::Pull { .. } => "pull",
        }
    }
}

impl DirectoryResponse {
    /// Checks the size limits. Responses that exceed them are dropped.
    pub fn is_within_limits(&self) -> bool {
        match self {
            Self::InSync | Self::Ack => true,
            Self::BucketSums(sums) => sums.len() == NUM_BUCKETS,
            Self::Entries(entries, _) => entries.len() <= MAX_DIGEST_ENTRIES,
            Self::Patches { patches, .. } => patches.len() <= MAX_RECORDS_PER_PULL,
        }
    }
}

/// Builds the response. Hints are only acknowledged here; the state machine acts on them.
pub(super) fn handle_request(store: &RecordStore, request: &DirectoryRequest) -> DirectoryResponse {
    let digest = store.digest();
    match request {
        DirectoryRequest::CompareRoot(root) if *root == digest.root() => DirectoryResponse::InSync,
        DirectoryRequest::CompareRoot(_) => DirectoryResponse::BucketSums(digest.sums().to_vec()),
        DirectoryRequest::ListVersions(buckets, after) => {
            let mut buckets = buckets.clone();
            buckets.sort_unstable();
            buckets.dedup();
            let (entries, has_more) = digest.entries(&buckets, after.as_ref(), MAX_DIGEST_ENTRIES);
            DirectoryResponse::Entries(entries, has_more)
        }
        DirectoryRequest::Hint(_) => DirectoryResponse::Ack,
        DirectoryRequest::Pull {
            summary_only,
            queries,
        } => handle_pull(store, *summary_only, queries),
    }
}

fn handle_pull(
    store: &RecordStore,
    summary_only: bool,
    queries: &[RecordQuery],
) -> DirectoryResponse {
    let mut remaining_bytes = MAX_PULL_RESPONSE_BYTES;
    let mut patches = Vec::new();
    let mut num_processed = queries.len();

    for (index, query) in queries.iter().enumerate() {
        let record = store.record(&query.node);
        let Some(record) = record.filter(|record| record.incarnation == query.incarnation) else {
            continue;
        };

        let patch = if summary_only {
            RecordPatch::summary(record)
        } else {
            RecordPatch::full(record, query.base_version)
        };
        if !summary_only && (record.partial || record.version <= query.base_version) {
            continue;
        }

        let len = encoded_len(&patch);
        if len > remaining_bytes && !patches.is_empty() {
            num_processed = index;
            break;
        }

        remaining_bytes = remaining_bytes.saturating_sub(len);
        patches.push(patch);
    }

    DirectoryResponse::Patches {
        num_processed: u32::try_from(num_processed).unwrap_or(u32::MAX),
        patches,
    }
}

/// Compares a page of remote entries with the local digest. Returns the entries that are newer on
/// the peer, then those that are newer locally.
///
/// `buckets`, `after` and `has_more` delimit the key range that the page covers.
pub(super) fn diff_page(
    local: &VersionDigest,
    buckets: &[u8],
    after: Option<&NodeId>,
    remote: &[DigestEntry],
    has_more: bool,
) -> (Vec<DigestEntry>, Vec<DigestEntry>) {
    let newer_on_peer = remote.iter().filter(|entry| {
        local
            .stamp(&entry.node)
            .is_none_or(|stamp| stamp < entry.stamp)
    });
    let newer_on_peer: Vec<DigestEntry> = newer_on_peer.cloned().collect();

    // A well-formed page is sorted, so its last entry ends the range.
    let (mut local_entries, _) = local.entries(buckets, after, usize::MAX);
    let sort_key = |node: &NodeId| (VersionDigest::bucket(node), node.clone());
    let end = remote
        .last()
        .filter(|_| has_more)
        .map(|entry| sort_key(&entry.node));
    let remote_stamps: std::collections::BTreeMap<&NodeId, _> = remote
        .iter()
        .map(|entry| (&entry.node, entry.stamp))
        .collect();
    let in_page =
        |entry: &DigestEntry| end.as_ref().is_none_or(|end| sort_key(&entry.node) <= *end);
    let is_stale_on_peer = |entry: &DigestEntry| {
        remote_stamps
            .get(&entry.node)
            .is_none_or(|stamp| *stamp < entry.stamp)
    };
    local_entries.retain(|entry| in_page(entry) && is_stale_on_peer(entry));

    (newer_on_peer, local_entries)
}
