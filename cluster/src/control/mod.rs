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

mod sessions;
mod rpc;
mod server;
mod envelope;
mod handle;
mod ops;
mod session_table;
mod transport;

#[cfg(test)]
mod tests;
#[cfg(test)]
mod tls_tests;

pub use sessions::SessionDialer;
pub use sessions::sessions_child;
pub use server::control_child;
pub use envelope::MAX_BODY_BYTES;
pub use envelope::hex;
pub use handle::ControlCaller;
pub use handle::SessionsHandle;
pub use ops::OpHandler;
pub use ops::OpRegistry;
pub use transport::Duplex;
pub use transport::SessionStream;
