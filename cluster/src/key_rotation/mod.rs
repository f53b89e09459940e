//! Online rotation of the cluster key.
//!
//! Each node holds a key ring: a versioned list of accepted keys, of which the primary secures
//! outgoing traffic.
//!
//! A rotation has three steps, each of which can start on any node: add the new key, promote it to
//! primary once every member has it, and remove the old key once no member uses it as primary. The
//! node applies the step locally and pushes the new ring to all members. Any two nodes agree on
//! whose ring is newer, so a member that missed a step catches up from any peer with which it
//! shares a key.
//!
//! Rotation does not recover from a compromised key, because any accepted key can fetch the new
//! ring. In that case, generate a new key, copy it to every node and restart them.

mod preconditions;
mod protocol;
mod rotator;
mod status;
mod sync;

#[cfg(test)]
mod tests;

pub use preconditions::RotationError;
pub(crate) use protocol::KeyInbox;
pub use rotator::{KeyRotator, RotationReport};
pub use status::{KeyRingSummary, NodeKeyStatus};
pub use sync::IncompatibleSeed;
pub(crate) use sync::{KeySyncArgs, catch_up, key_sync_child};
