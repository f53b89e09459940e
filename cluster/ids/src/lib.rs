//! Identifier newtypes shared by all Starling crates.
//!
//! This crate has no workspace dependencies and performs no I/O.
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
