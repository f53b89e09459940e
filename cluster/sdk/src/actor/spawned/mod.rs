//! Spawned actors, which have a name and are pinned to the node that runs them.
//!
//! | Job | Files |
//! |---|---|
//! | Start, restart and stop an actor | [`spawn`], [`supervised`], [`registry`] |
//! | Do so for another node | [`spawner`], [`protocol`] |
//! | Call it | [`local`], [`remote`], [`outbox`] |
//! | Report its restarts and its end | [`lifecycle`], [`monitor`] |
//! | Stop it with its owner | [`link_owners`], [`owner_watch`] |

pub(crate) mod lifecycle;
pub(crate) mod link_owners;
pub(crate) mod local;
pub(crate) mod monitor;
pub(crate) mod outbox;
mod owner_watch;
pub(crate) mod protocol;
pub(crate) mod registry;
pub(crate) mod remote;
pub(crate) mod spawn;
pub(crate) mod spawner;
mod supervised;
