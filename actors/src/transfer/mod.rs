//! KV block transfer between workers.
//!
//! A [`consumer`] reserves blocks and opens a lease on a [`producer`], which pins its blocks and
//! grants read access. Each side runs one task per lease, and the two exchange [`wire`] messages.
//! The node's [`agent`] owns all lease state and drives the I/O-free state machines in [`lease`].
//! Engines are reached only through [`crate::engine_handle`].

mod agent;
mod consumer;
mod lease;
mod producer;
#[cfg(test)]
mod tests;
mod wire;

pub(crate) use agent::TransferAgent;
pub(crate) use agent::connector::TransferAgentHandle;
pub(crate) use agent::connector::KvConnector;
pub(crate) use consumer::PullEvent;
pub(crate) use consumer::PullRequest;
pub(crate) use consumer::pull_blocks;
pub(crate) use lease::LeaseOutcome;
pub(crate) use lease::TransferPeer;
pub(crate) use producer::ProducerTask;
pub(crate) use producer::serve_lease;
pub(crate) use wire::KvTransferRequest;
