//! Service discovery: replicates one versioned record per node and publishes cluster snapshots.
//!
//! Gossip broadcasts each new record version. A small change is piggybacked on the broadcast as a
//! [`RecordDelta`]; otherwise each node pulls a [`RecordPatch`] from the peer that relayed the
//! broadcast. Periodic anti-entropy compares [`VersionDigest`]s to repair lost updates.
//!
//! [`DirectoryStateMachine`] implements the protocol without I/O. The actor behind
//! [`DirectoryHandle`] drives it.

mod actor;
mod rpc;
mod store;
mod tombstones;
mod state_machine;
mod protocol;
mod local_record;
mod patch;
mod pull_scheduler;
mod version_digest;

#[cfg(test)]
mod tests;

pub use actor::DirectoryArgs;
pub use actor::DirectoryHandle;
pub use actor::OP_DIRECTORY;
pub use actor::directory_child;
pub use store::RecordStore;
pub use store::BroadcastOutcome;
pub use store::PatchRejectReason;
pub use store::MembershipDiff;
pub use crate::record::MAX_DELTA_BYTES;
pub use crate::record::RecordDelta;
pub use crate::record::InstanceChange;
pub use state_machine::COALESCE_INTERVAL;
pub use state_machine::COALESCE_THRESHOLD;
pub use state_machine::DirectoryEffect;
pub use state_machine::DirectoryStateMachine;
pub use state_machine::sync_interval;
pub use protocol::DirectoryRequest;
pub use protocol::MAX_DIGEST_ENTRIES;
pub use protocol::MAX_PULL_RESPONSE_BYTES;
pub use protocol::DirectoryResponse;
pub use protocol::MAX_RECORDS_PER_PULL;
pub use protocol::RecordQuery;
pub use crate::record::InvalidTransition;
pub use crate::record::Lifecycle;
pub use crate::limits::MAX_LABEL_BYTES;
pub use local_record::LocalRecord;
pub use local_record::PublishError;
pub use patch::RecordPatch;
pub use patch::PatchError;
pub use patch::MAX_RECORD_BYTES;
pub use pull_scheduler::MAX_CONCURRENT_PULLS;
pub use crate::record::Instance;
pub use crate::record::InstanceKind;
pub use crate::record::NodeRecord;
pub use crate::record::NodeState;
pub use crate::record::NodeView;
pub use crate::record::Routability;
pub use crate::record::Snapshot;
pub use crate::record::RemovalLog;
pub use crate::record::endpoint_hash;
pub use version_digest::NUM_BUCKETS;
pub use version_digest::DigestEntry;
pub use version_digest::VersionStamp;
pub use version_digest::VersionDigest;
