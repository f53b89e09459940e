//! Service discovery. Each node publishes a versioned record of its addresses and endpoints. Its
//! directory replicates the records of all other nodes and exposes them as snapshots.
//!
//! Gossip broadcasts each new record version. A small change is piggybacked on the broadcast as a
//! [`RecordDelta`]; otherwise each node pulls a [`RecordPatch`] from the peer that relayed the
//! broadcast. Periodic anti-entropy compares [`VersionDigest`]s to repair lost updates.
//!
//! [`DirectoryStateMachine`] implements the protocol without I/O. The actor behind
//! [`DirectoryHandle`] drives it.

mod actor;
mod local_record;
mod patch;
mod protocol;
mod pull_scheduler;
mod rpc;
mod state_machine;
mod store;
mod tombstones;
mod version_digest;

#[cfg(test)]
mod tests;

pub use actor::{DirectoryArgs, DirectoryHandle, directory_child};
pub use local_record::{LocalRecord, PublishError};
pub use patch::{MAX_RECORD_BYTES, PatchError, RecordPatch};
pub use protocol::{
    DirectoryRequest, DirectoryResponse, MAX_PULL_RESPONSE_BYTES, MAX_RECORDS_PER_PULL, RecordQuery,
};
pub use pull_scheduler::MAX_CONCURRENT_PULLS;
pub use rpc::DirectoryMessage;
pub use state_machine::{
    COALESCE_INTERVAL, COALESCE_THRESHOLD, DirectoryEffect, DirectoryStateMachine, sync_interval,
};
pub use store::{BroadcastOutcome, MembershipDiff, PatchRejectReason, RecordStore};
pub use version_digest::{
    DigestEntry, MAX_DIGEST_ENTRIES, NUM_BUCKETS, VersionDigest, VersionStamp,
};

pub use crate::limits::MAX_LABEL_BYTES;
pub use crate::record::{
    Instance, InstanceChange, InstanceKind, InvalidTransition, Lifecycle, MAX_DELTA_BYTES,
    NodeRecord, NodeState, NodeView, RecordDelta, RemovalLog, Routability, Snapshot, endpoint_hash,
};
