//! Online rotation of the cluster key.
//!
//! A rotation has three steps, each of which can start on any node: add the new key, promote it
//! once every member has it, and remove the old key once no member uses it as primary. The node
//! applies the step locally and pushes the new ring to all members. Rings are totally ordered, so a
//! member that missed a step catches up from any peer with which it shares a key.
//!
//! Rotation does not recover from a compromised key, because any accepted key can fetch the new
//! ring. In that case, generate a new key, copy it to every node and restart them.

mod protocol;
mod sync;
mod rotator;
mod preconditions;
mod status;

#[cfg(test)]
mod tests;

pub(crate) use sync::KeySyncArgs;
pub(crate) use sync::catch_up;
pub(crate) use sync::key_sync_child;
pub use rotator::KeyRotator;
pub use rotator::RotationReport;
pub use preconditions::RotationError;
pub use status::NodeKeyStatus;
pub use status::KeyRingSummary;
