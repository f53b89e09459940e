//! The control plane: typed messages to the actor that owns the state, on any node.
//!
//! An owner declares its messages as a [`RemoteMessage`] enum, and receives them through its
//! [`Inbox`], an actor that `ractor_cluster` announces to connected peers:
//!
//! ```text
//! enum ShardQuery { Explain(RequestId, Reply<Vec<DecisionRecord>>), .. }
//!
//! mesh.expose(shard_inbox).await?;  // starts the actor `control/router`
//! let records = mesh.call(&node, |reply| ShardQuery::Explain(id, reply), timeout).await?;
//! ```
//!
//! A message for a peer travels over a *session*, a `ractor_cluster` connection that opens on first
//! use and closes when idle. A message from this node, or from the CLI over a link, goes straight
//! to the same inbox. No `ractor_cluster` type is visible outside this module.

mod envelope;
mod handle;
mod inbox;
mod message;
mod peer_sessions;
mod ractor_adapter;
mod send;
mod session_table;

#[cfg(test)]
pub(crate) mod test_actor;
#[cfg(test)]
mod tests;
#[cfg(test)]
mod tls_tests;

pub use handle::ControlPlane;
pub use message::{
    EncodedReply, Inbox, LARGE_MESSAGE_BYTES, MAX_MESSAGE_BYTES, RemoteMessage, Reply,
};
pub(crate) use message::{decode_reply, encode_message};
pub use peer_sessions::{SessionDialer, sessions_child};
pub use ractor_adapter::{Duplex, SessionStream};
