//! Transfers between pools: the KV cache of an engine in this process, or the host cache of an
//! external one.
//!
//! A receiver [`pull`]s. A sender gets the blocks from a cached [`prefix`] or from a [`migration`].

mod blocks;
pub(crate) mod handle;
mod inflight_pulls;
mod migration;
pub(crate) mod onboard;
pub(crate) mod prefill;
mod prefix;
pub(crate) mod pull;
pub(crate) mod recent_prompts;

pub(crate) use handle::KvPoolHandle;
pub(crate) use migration::{migrating_blocks, prefilled_blocks};
pub(crate) use onboard::onboard_blocks;
pub(crate) use prefix::cached_blocks;
pub(crate) use pull::{PullRequest, pull_blocks};
