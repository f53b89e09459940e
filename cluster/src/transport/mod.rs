//! Request transport: flow-controlled streams multiplexed over one TLS connection (a link) per
//! peer.

pub(crate) mod connector;
mod context;
pub mod link;
pub mod stream;
pub mod wire;
