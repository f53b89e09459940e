//! KV block transfer between workers.
//!
//! A [`consumer`] reserves blocks and opens a lease on a [`producer`], which pins its blocks and grants read access.
//! Each side runs one task per lease, and the two exchange [`wire`] messages. The node's [`agent`] owns all lease
//! state and drives the I/O-free state machines in [`lease`]. Engines are reached only through
//! [`crate::engine_handle`].

mod agent;
mod consumer;
mod lease;
mod producer;
#[cfg(test)]
mod tests;
mod wire;

pub(crate) use agent::TransferAgent;
pub(crate) use agent::connector::AgentShared;
pub(crate) use agent::connector::KvFace;
pub(crate) use consumer::Heard;
pub(crate) use consumer::Pull;
pub(crate) use consumer::pull;
pub(crate) use lease::End;
pub(crate) use lease::Party;
pub(crate) use producer::Held;
pub(crate) use producer::hold;
pub(crate) use wire::KvAsk;
