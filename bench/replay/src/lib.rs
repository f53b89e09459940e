//! Trace replay: compares routing policies on recorded or synthetic traces, on a virtual clock.
//!
//! Time, the network, KV transfers and model execution are simulated. The router, KV index,
//! scheduler, block pool and offload tiers are production code. Runs are deterministic for a given seed.
#![forbid(unsafe_code)]

pub mod agent_sessions;
pub mod cluster;
pub mod config;
mod link;
mod offload;
pub mod plot;
pub mod report;
mod sticky;
pub mod sweep;
#[cfg(test)]
mod tests;
pub mod trace;
mod worker;
pub mod workload;
