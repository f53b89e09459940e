//! Discrete-event cluster simulator for comparing routing policies on recorded or synthetic traces.
//!
//! Time, the network and model execution are simulated. The router, KV index, scheduler and block
//! pool are production code. Runs are deterministic for a given seed.
#![forbid(unsafe_code)]

pub mod cluster;
pub mod config;
pub mod plot;
pub mod report;
pub mod sweep;
#[cfg(test)]
mod tests;
pub mod trace;
pub mod worker;
pub mod workload;
