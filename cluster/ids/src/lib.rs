//! Newtypes that every crate shares: who, which, where, and nothing else.
//!
//! A leaf: it depends on no other crate of the workspace, does no I/O and reads no clock, so that any
//! part of the system can name any other part without importing it.
#![forbid(unsafe_code)]

pub mod baggage;
mod block;
mod endpoint;
mod model;
mod node;
mod request;
pub mod suggest;
mod name;

pub use block::BlockHash;
pub use block::TokenId;
pub use endpoint::EndpointName;
pub use model::ModelId;
pub use node::Incarnation;
pub use node::NodeId;
pub use node::WorkerId;
pub use request::AttemptId;
pub use request::RequestId;
pub use name::NameError;
