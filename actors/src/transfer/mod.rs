//! KV block transfer between workers.
//!
//! A [`consumer`] reserves destination blocks and opens a lease on a [`producer`], which keeps its
//! blocks pinned and readable until the lease is closed or expires. Each side runs one task per
//! lease, and the two exchange [`wire`] messages. The node's [`agent`] owns all lease state and
//! drives the I/O-free state machines in [`lease`]. Engines are reached only through
//! [`crate::engine_handle`].
//!
//! The pool of an external engine is a copy of its cache in host memory. A remote prefill bypasses
//! that where a [`direct`] path works.

mod agent;
mod consumer;
pub(crate) mod direct;
mod inflight_pulls;
mod lease;
pub(crate) mod prefill;
mod producer;
#[cfg(test)]
mod tests;
mod wire;

pub(crate) use agent::TransferAgent;
pub(crate) use agent::pool_handle::{KvPoolHandle, TransferAgentHandle};
pub(crate) use consumer::{PullEvent, PullRequest, pull_blocks};
pub(crate) use lease::{LeaseOutcome, TransferPeer};
pub(crate) use producer::{ProducerTask, onboard_blocks, serve_lease};
pub(crate) use wire::KvTransferRequest;
