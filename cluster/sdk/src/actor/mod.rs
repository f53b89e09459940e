//! Supervised user actors: local and remote spawning, messaging, monitoring and linked lifetimes.

pub(crate) mod checkpoint;
pub(crate) mod definition;
pub(crate) mod envelope;
pub(crate) mod lifecycle;
pub(crate) mod link_owners;
pub(crate) mod local;
pub(crate) mod monitor;
pub(crate) mod outbox;
pub(crate) mod owner_watch;
pub(crate) mod persistence;
pub(crate) mod registry;
pub(crate) mod reminders;
pub(crate) mod remote;
pub(crate) mod spawn;
pub(crate) mod spawn_protocol;
