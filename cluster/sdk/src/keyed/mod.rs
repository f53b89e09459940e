//! Keyed actors, which are addressed by kind and key and activated on first use. They follow the
//! virtual actors of Orleans (Bernstein et al., MSR-TR-2014-41), without its directory.
//!
//! Every node that hosts a kind says so in service discovery, and rendezvous hashing over those
//! nodes gives each key's owner. A host refuses keys that it does not own in its own view, and the
//! caller retries until their views agree. The sides of a partition can each activate a key.

mod activation;
mod activation_table;
mod arguments;
pub(crate) mod client;
mod handover;
pub(crate) mod host;
mod kind;
pub(crate) mod listing;
pub(crate) mod persistence;
mod placement;
pub(crate) mod protocol;
mod read_only;
mod status;
