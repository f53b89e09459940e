//! KV-aware request routing: the router shard actor, and the I/O-free core that decides for it.
//!
//! [`shard`] is the actor. All else does no I/O and reads no clock. Start at [`core::RouterCore`],
//! the state machine of one shard. It tracks a model's [`workers`], selects one for a [`request`]
//! with a [`policy`], and plans remote prefill in [`disagg`]. While all workers are saturated,
//! [`scheduling`] decides who waits. [`poison`] keeps requests that crash engines from spreading.
//! [`explain`] records each decision, [`stats`] summarizes the traffic, and [`sharding`] assigns
//! requests to shards.

pub mod core;
pub mod disagg;
pub mod explain;
mod integer_hash;
pub mod poison;
pub mod policy;
pub mod request;
#[cfg(test)]
mod scenarios;
pub mod scheduling;
pub mod shard;
pub mod sharding;
pub mod stats;
pub mod workers;
