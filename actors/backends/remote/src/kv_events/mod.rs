//! Tracks the server's prefix cache through its ZeroMQ KV event stream.

pub(crate) mod cached_blocks;
pub(crate) mod subscriber;
mod zmtp;
