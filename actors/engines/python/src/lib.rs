//! Serves endpoints, models and actors for Python processes, which connect to the node's Unix socket.
//!
//! A connection either makes calls, one at a time, or registers one handler, which stays registered until the
//! connection closes. For each request to a handler, the node passes the process one end of a new
//! socket pair. Every call thus has its own socket: the kernel's buffer provides backpressure, and
//! closing the socket cancels the call.
#![forbid(unsafe_code)]

mod actor_process;
mod actors;
mod calls;
mod endpoints;
mod engine;
mod handler;
mod listener;
mod model;
mod options;
mod session;
mod wire;

pub use listener::start;
pub use options::{PythonOptions, TemplateValidator};
