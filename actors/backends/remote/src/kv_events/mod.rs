//! Tracks the server's prefix cache through its ZeroMQ KV event stream.

pub(crate) mod inventory;
pub(crate) mod subscriber;
mod zmtp;
