//! The cast: one actor a file, and the pure decisions they take.
//!
//! The actors are [`worker`], [`indexer`], [`router_shard`] and [`planner`]; [`tree`] builds them. What they exchange is in
//! [`generate`] (a request) and [`report`] (a worker about itself), under the endpoints of [`names`]. What they
//! decide is in [`route`], in [`plan`] and in the engine crate, without I/O and without a clock. [`client`] is how everybody else
//! asks for tokens.
#![forbid(unsafe_code)]

pub mod catalog;
pub mod kv_cache_stats;
pub mod client;
pub mod indexer;
pub mod planner;
pub mod rate_limit;
pub mod router;
mod handle_slot;
#[cfg(test)]
mod test_harness;
pub mod transfer;
pub mod tree;
pub mod worker;
