//! Cluster runtime: membership, service discovery, transport and actor supervision.
//!
//! - [`membership`] tracks live nodes through gossip.
//! - [`discovery`] replicates the services that each node offers.
//! - [`anti_entropy`] repairs what gossip lost in either of them.
//! - [`transport`] multiplexes request streams over TLS connections between nodes, called links.
//! - [`control`] carries typed messages to the actors of other nodes, over `ractor_cluster` sessions.
//! - [`security`] authenticates nodes, and [`key_rotation`] rotates the cluster key.
//!
//! [`mesh::Mesh`] is the entry point, and `starling-sdk` adds a typed API on top. This crate
//! contains no inference-specific code.
#![forbid(unsafe_code)]

pub mod anti_entropy;
pub mod blobs;
pub mod config;
pub mod control;
pub mod discovery;
mod error;
#[cfg(test)]
mod golden_tests;
pub mod key_rotation;
pub mod limits;
pub mod membership;
pub mod mesh;
mod record;
pub mod security;
pub mod supervision;
#[cfg(test)]
mod test_clock;
pub mod transport;
