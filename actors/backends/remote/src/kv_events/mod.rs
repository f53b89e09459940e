//! Tracks the server's prefix cache through its ZeroMQ KV event stream.

mod zmtp;
pub(crate) mod inventory;
pub(crate) mod subscriber;
