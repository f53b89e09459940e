//! Supervised user actors: local and remote spawning, messaging, monitoring and linked lifetimes.

pub(crate) mod lifecycle;
pub(crate) mod local;
pub(crate) mod monitor;
pub(crate) mod outbox;
pub(crate) mod owner;
pub(crate) mod owner_watch;
pub(crate) mod protocol;
pub(crate) mod registry;
pub(crate) mod remote;
pub(crate) mod spawn;
