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
mod asks;
mod core;
mod delta;
mod down;
mod engine;
mod exchange;
mod lifecycle;
mod own;
mod patch;
mod pulls;
mod record;
mod tally;

#[cfg(test)]
mod tests;

pub use actor::DirectoryArgs;
pub use actor::DirectoryHandle;
pub use actor::OP_DIRECTORY;
pub use actor::directory_child;
pub use core::DirectoryCore;
pub use core::Heard;
pub use core::Refused;
pub use core::Turnover;
pub use delta::DELTA_MAX;
pub use delta::RecordDelta;
pub use delta::SmallChange;
pub use engine::COALESCE;
pub use engine::COALESCE_FROM;
pub use engine::DirectoryEffect;
pub use engine::DirectoryEngine;
pub use engine::sync_every;
pub use exchange::Ask;
pub use exchange::ENTRIES_MAX;
pub use exchange::PATCHES_BYTES_MAX;
pub use exchange::Told;
pub use exchange::WANTS_MAX;
pub use exchange::Want;
pub use lifecycle::IllegalStep;
pub use lifecycle::Lifecycle;
pub use own::LABEL_MAX;
pub use own::OwnRecord;
pub use own::PublishError;
pub use patch::Patch;
pub use patch::PatchError;
pub use patch::RECORD_MAX;
pub use pulls::PULLS_MAX;
pub use record::Instance;
pub use record::InstanceKind;
pub use record::NodeRecord;
pub use record::NodeState;
pub use record::NodeView;
pub use record::Routable;
pub use record::Snapshot;
pub use record::Withdrawn;
pub use record::endpoint_hash;
pub use tally::BUCKETS;
pub use tally::Entry;
pub use tally::Stamp;
pub use tally::Tally;
