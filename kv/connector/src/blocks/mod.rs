//! Which blocks of each sequence are in the host cache, and which of them are saved or loaded next.
//!
//! The host cache itself decides what to evict: see [`starling_kv::offload::HostCache`].

pub(crate) mod block_manager;
pub(crate) mod block_table;
mod idle;
pub(crate) mod write_back;
