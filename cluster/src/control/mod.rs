//! Control plane: unary RPCs with deadlines between nodes, carried over `ractor_cluster` sessions.
//!
//! [`crate::mesh`] wires the parts together as follows:
//!
//! ```text
//! let ops = OpRegistry::default();  // shared with the control endpoint on links
//! let sessions = SessionsHandle::new(node, incarnation, ops, directory.watch());
//! supervisor.add(sessions_child(&sessions, cookie, dial)).await?;
//! supervisor.add(control_child(&sessions)).await?;
//! sessions.accept(Box::new(tls_stream), from);  // ALPN `starling-session/1`
//! sessions.call(&node, "subject/verb", body, timeout).await?;
//! ```
//!
//! No `ractor_cluster` type is visible outside this module.

mod envelope;
mod handle;
mod handler_registry;
mod peer_sessions;
mod ractor_adapter;
mod rpc;
mod server;
mod session_table;

#[cfg(test)]
mod tests;
#[cfg(test)]
mod tls_tests;

pub use envelope::MAX_BODY_BYTES;
pub use handle::{ControlCaller, SessionsHandle};
pub use handler_registry::{OpHandler, OpRegistry};
pub use peer_sessions::{SessionDialer, sessions_child};
pub use ractor_adapter::{Duplex, SessionStream};
pub use server::control_child;
