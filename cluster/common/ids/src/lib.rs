//! Identifier newtypes shared by all Starling crates.
//!
//! This crate has no workspace dependencies and performs no I/O.
#![forbid(unsafe_code)]

pub mod baggage;
mod block;
mod endpoint;
mod label_selector;
mod model;
mod name;
mod node;
mod request;
pub mod suggest;

pub use block::{BlockHash, TokenId};
pub use endpoint::EndpointName;
pub use label_selector::{LabelSelector, SelectorError};
pub use model::ModelId;
pub use name::NameError;
pub use node::{Incarnation, NodeId, WorkerId};
pub use request::{AttemptId, RequestId};

/// Identifies a sequence within one engine. The caller assigns IDs and must not reuse them.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct SequenceId(pub u64);
