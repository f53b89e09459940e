//! What every node offers: one versioned record per node, and the snapshot that everybody reads.
//!
//! How [`crate::mesh`] puts it together:
//!
//! ```text
//! let directory = DirectoryHandle::new(first_record);                 // before membership, which is given it
//! supervisor.add(directory_child(&directory, DirectoryArgs { view: view.subscribe(), membership, caller, ops })).await?;
//! directory.publish(|record| record.instances.push(..))?;             // raises the version, tells the cluster
//! directory.snapshot(); directory.watch(); directory.set_reachable(node, incarnation, false);
//! ```
//!
//! How a change travels: its version is a rumour of gossip, and where it is small ([`RecordDelta`]) the rumour carries it.
//! Else each node pulls a [`Patch`] from whoever told it. What is lost on the way, the periodic comparison of [`Tally`]
//! sums finds. Pure parts: [`DirectoryEngine`] (all of it on a virtual clock), [`DirectoryCore`] (what is held),
//! [`Lifecycle`] (which steps a life has). The actor is a thin shell.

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
pub use store::DirectoryCore;
pub use store::Heard;
pub use store::Refused;
pub use store::Turnover;
pub use crate::record::DELTA_MAX;
pub use crate::record::RecordDelta;
pub use crate::record::SmallChange;
pub use state_machine::COALESCE;
pub use state_machine::COALESCE_FROM;
pub use state_machine::DirectoryEffect;
pub use state_machine::DirectoryEngine;
pub use state_machine::sync_every;
pub use protocol::Ask;
pub use protocol::ENTRIES_MAX;
pub use protocol::PATCHES_BYTES_MAX;
pub use protocol::Told;
pub use protocol::WANTS_MAX;
pub use protocol::Want;
pub use crate::record::IllegalStep;
pub use crate::record::Lifecycle;
pub use crate::limits::LABEL_MAX;
pub use local_record::OwnRecord;
pub use local_record::PublishError;
pub use patch::Patch;
pub use patch::PatchError;
pub use patch::RECORD_MAX;
pub use pull_scheduler::PULLS_MAX;
pub use crate::record::Instance;
pub use crate::record::InstanceKind;
pub use crate::record::NodeRecord;
pub use crate::record::NodeState;
pub use crate::record::NodeView;
pub use crate::record::Routable;
pub use crate::record::Snapshot;
pub use crate::record::Withdrawn;
pub use crate::record::endpoint_hash;
pub use version_digest::BUCKETS;
pub use version_digest::Entry;
pub use version_digest::Stamp;
pub use version_digest::Tally;
