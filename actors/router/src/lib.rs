//! What a router shard thinks, without I/O and without a clock.
//!
//! Read in the order of a decision: [`catalog`] says which workers there are, [`slots`] who decides, [`desks`] keeps one
//! [`desk`] a model, which knows its workers in the columns of a [`fleet`] and asks a [`policy`] what the request would cost on
//! each; [`breaker`] keeps those away that fail, [`queue`] says who goes next when all are taken. [`rates`] are how fast they are, [`below`]
//! how fast their own slower tiers, [`receipt`] remembers why.

pub mod stats;
pub mod sharding;
pub mod explain;
pub mod workers;
pub mod core;
mod hash;
pub mod request;
pub mod catalog;
pub mod policy;
pub mod queue;
pub mod recent_models;
pub mod disagg;
pub mod tenant_slots;
