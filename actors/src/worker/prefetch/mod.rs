//! Moves cached prefixes to a worker before a request needs them.
//!
//! - [`handover`]: a draining worker gives its sessions' prefixes to its peers.
//! - [`warmup`]: a new worker takes the prefixes that its peers' requests share.
//! - A router has a queued session's blocks loaded before its turn.
//!
//! All three end in [`load`], on the worker that receives the blocks. A failure costs only a
//! recomputation.

pub(crate) mod commands;
pub(crate) mod endpoints;
pub(crate) mod handlers;
pub(crate) mod handover;
mod load;
mod peers;
mod placement;
pub(super) mod warmup;
