//! KV-aware request routing, without I/O or clocks.
//!
//! Start at [`core::RouterCore`], the state machine of one router shard. It tracks the [`workers`]
//! listed in the [`catalog`], selects one with a [`policy`], plans remote prefill in [`disagg`],
//! and holds requests in a [`queue`] while all workers are saturated. It keeps [`poison`] requests
//! from spreading and [`sessions`] from evicting each other. [`explain`] records each decision and
//! [`sharding`] assigns requests to shards.

#![forbid(unsafe_code)]

pub mod catalog;
pub mod core;
pub mod disagg;
pub mod explain;
mod integer_hash;
mod ledger;
pub mod mechanisms;
pub mod poison;
pub mod policy;
mod preemption;
mod prefix_lengths;
pub mod queue;
pub mod recent_models;
pub mod request;
#[cfg(test)]
mod scenarios;
mod sessions;
pub mod sharding;
pub mod stats;
pub mod workers;
