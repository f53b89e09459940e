//! The actors that serve inference requests, and the client that submits requests to them.
//!
//! - [`worker`] runs an engine, and [`transfer`] moves KV blocks between workers.
//! - [`indexer`] tracks which workers cache which prefixes, and [`router`] uses that index to
//!   select a worker.
//! - [`planner`] makes autoscaling decisions, and [`rate_limit`] enforces per-tenant token limits.
//! - [`client`] routes a request, streams its output and handles failover and migration.
//! - [`desired_state`] holds adapters and weight updates, and [`reconciler`] applies them.
//! - [`catalog`] lists the models and workers in the cluster.
//! - [`supervision_tree`] starts the actors of one node.
//!
//! Each actor has one folder, which holds both its I/O-free decisions and the shell that acts on
//! them. Its contract stands at the top of its module.
#![forbid(unsafe_code)]

pub mod catalog;
pub mod client;
pub mod desired_state;
mod handle_slot;
pub mod indexer;
pub mod node_status;
pub mod planner;
pub mod rate_limit;
pub mod reconciler;
pub mod router;
pub mod supervision_tree;
#[cfg(test)]
mod tests;
mod transfer;
pub mod worker;

pub use transfer::check as path_check;
