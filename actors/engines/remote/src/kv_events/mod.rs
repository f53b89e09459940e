//! Tracks the server's prefix cache through its KV events.

pub(crate) mod cached_blocks;
pub(crate) mod subscriber;
pub(crate) mod trtllm;
mod zmtp;
