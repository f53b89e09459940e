//! Size-bounded messages with which nodes synchronize their replicas of service discovery records.
//! Nodes compare the versions of their records with [`anti_entropy`], and pull those that differ.
//! They compare every few seconds and usually agree, so one hash of all versions goes first.
//!
//! ```text
//! CompareRoot  -> InSync | OutOfSync    periodic, with a random peer; 12 bytes when in sync
//! Repair       -> Repair                the versions in the buckets that differ, in both directions
//! Pull         -> Patches               records, as diffs where possible
//! ```

use serde::{Deserialize, Serialize};
use starling_ids::{Incarnation, NodeId};

use super::{DigestEntry, RecordPatch, RecordStore, VersionDigest};
use crate::anti_entropy::{self, RepairRequest, RepairResponse, Replica};
use crate::record::delta::encoded_len;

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
    /// Compares buckets, and reports the records of which the sender has a newer version.
    #[serde(rename = "e")]
    Repair(RepairRequest<DigestEntry>),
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
    /// The root hashes differ.
    #[serde(rename = "o")]
    OutOfSync,
    /// The versions in the buckets that differ.
    #[serde(rename = "e")]
    Repair(RepairResponse<DigestEntry>),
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
            Self::Repair(request) => VersionDigest::LIMITS.allow_request(request),
            Self::Pull { queries, .. } => queries.len() <= MAX_RECORDS_PER_PULL,
        }
    }

    /// Returns the metric label value.
    pub const fn label(&self) -> &'static str {
        match self {
            Self::CompareRoot(_) => "root",
            Self::Repair(_) => "repair",
            Self::Pull { .. } => "pull",
        }
    }
}

impl DirectoryResponse {
    /// Checks the size limits. Responses that exceed them are dropped.
    pub fn is_within_limits(&self) -> bool {
        match self {
            Self::InSync | Self::OutOfSync => true,
            Self::Repair(response) => VersionDigest::LIMITS.allow_response(response),
            Self::Patches { patches, .. } => patches.len() <= MAX_RECORDS_PER_PULL,
        }
    }
}

/// Builds the response. The state machine acts on the versions that a repair pushes.
pub(super) fn handle_request(store: &RecordStore, request: &DirectoryRequest) -> DirectoryResponse {
    let digest = store.digest();
    match request {
        DirectoryRequest::CompareRoot(root) if *root == digest.root() => DirectoryResponse::InSync,
        DirectoryRequest::CompareRoot(_) => DirectoryResponse::OutOfSync,
        DirectoryRequest::Repair(request) => {
            DirectoryResponse::Repair(anti_entropy::respond(digest, &request.digests))
        }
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
