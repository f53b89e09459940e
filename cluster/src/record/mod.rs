//! Node records: the versioned description of a node and its instances that discovery replicates.

mod blob_digest;
pub(crate) mod delta;
mod lifecycle;
mod node;

pub use blob_digest::BlobDigest;
pub use delta::DELTA_MAX;
pub use delta::RecordDelta;
pub use delta::SmallChange;
pub use lifecycle::IllegalStep;
pub use lifecycle::Lifecycle;
pub use node::Instance;
pub use node::InstanceKind;
pub use node::NodeRecord;
pub use node::NodeState;
pub use node::NodeView;
pub use node::Routable;
pub use node::Snapshot;
pub use node::Withdrawn;
pub use node::endpoint_hash;
