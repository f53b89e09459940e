//! Keyed actors, which are addressed by kind and key and activated on first use. They follow the
//! virtual actors of Orleans (Bernstein et al., MSR-TR-2014-41), without its directory.
//!
//! Every node that hosts a kind says so in service discovery, and rendezvous hashing over those
//! nodes gives each key's owner. A host refuses keys that it does not own in its own view, and the
//! caller retries until their views agree. The sides of a partition can each activate a key.
//!
//! Each active key is an actor of the [runtime](crate::actor). Its host is `sdk/keyed:KIND`:
//!
//! - **Owns** the task and the mailbox of each [active key](activation_table) of one kind. Only the
//!   store's conditional writes keep two activations of a key from overwriting each other.
//! - **Messages:** requests for a key, [handovers](handover) and [listings](listing).
//! - **Bounds:** `max_activations` keys, and 16,384 requests in flight.
//! - **A restart loses** all activations and their queued messages. Their next requests or reminders
//!   start them again, with their saved states.

mod activation_table;
mod arguments;
pub(crate) mod client;
mod handover;
pub(crate) mod host;
mod key_task;
pub(crate) mod listing;
mod options;
pub(crate) mod persistence;
mod placement;
pub(crate) mod protocol;
