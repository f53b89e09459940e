//! Transfers between pools: the KV cache of an engine in this process, or the host cache of an
//! external one.
//!
//! A receiver [`pull`]s. A sender gets the blocks from a cached [`prefix`] or from a [`migration`].

mod blocks;
pub(super) mod handle;
mod inflight_pulls;
mod migration;
pub(super) mod onboard;
mod prefix;
pub(super) mod pull;

pub(crate) use migration::{migrating_blocks, prefilled_blocks};
pub(crate) use prefix::cached_blocks;
