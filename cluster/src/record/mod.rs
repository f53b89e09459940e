//! Node records: the versioned description of a node and its instances that discovery replicates.

mod blob_digest;
pub(crate) mod delta;
mod lifecycle;
mod node;

pub use blob_digest::BlobDigest;
pub use delta::MAX_DELTA_BYTES;
pub use delta::RecordDelta;
pub use delta::InstanceChange;
pub use lifecycle::InvalidTransition;
pub use lifecycle::Lifecycle;
pub use node::Instance;
pub use node::InstanceKind;
pub use node::NodeRecord;
pub use node::NodeState;
pub use node::NodeView;
pub use node::Routability;
pub use node::Snapshot;
pub use node::RemovalLog;
pub use node::endpoint_hash;
