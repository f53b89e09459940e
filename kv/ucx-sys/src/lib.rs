//! Bindings and safe handles for UCX's UCP library, loaded at run time.
//!
//! UCX is not needed to build; [`Library::load`] fails if it is missing. The published `ucx-sys`
//! crate binds the obsolete UCP 1.4.
//!
//! The handles enforce:
//!
//! - Destruction order. UCX aborts if a context is destroyed before its workers, memory or keys, so
//!   each handle keeps its parent alive.
//! - Thread affinity. [`Context`] and [`MemoryRegistration`] can be shared. A [`Worker`] and its
//!   children are not `Send`.
//! - Failure handling. Endpoints use the `PEER` error mode and are force-closed. Otherwise,
//!   requests to a dead or stalled peer never complete.
//! - One copy of UCX per process, because two copies hang each other.
//!
//! UCX parses peer messages in C and has no authentication: a worker address and a remote key give
//! read-write access to the registered memory, even though only remote reads are requested.

mod bindings;
mod context;
mod endpoint;
mod exit_barrier;
mod library;
mod worker;

pub use context::{Context, MemoryRegistration, MemoryType};
pub use endpoint::{Endpoint, RemoteKey, Request};
pub use library::{Library, LoadError, MIN_VERSION, UcxError, Version};
pub use worker::Worker;
