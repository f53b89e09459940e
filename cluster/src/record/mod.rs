//! Node records, which service discovery replicates: the versioned description of a node and its
//! instances (the endpoints it serves).

mod blob_digest;
pub(crate) mod delta;
mod instance_lifecycle;
mod node;

pub use blob_digest::BlobDigest;
pub use delta::{InstanceChange, MAX_DELTA_BYTES, RecordDelta};
pub use instance_lifecycle::{InvalidTransition, Lifecycle};
pub use node::{
    Instance, InstanceKind, NodeRecord, NodeState, NodeView, RemovalLog, Routability, Snapshot,
    endpoint_hash,
};

/// A number on the wire that is no variant of the named enum.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("invalid {0}")]
pub struct UnknownVariant(&'static str);
