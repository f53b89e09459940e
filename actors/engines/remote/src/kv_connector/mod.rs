//! The node's side of the KV connector for vLLM and SGLang (`python/src/starling/connector`).
//!
//! The engine registers its KV cache over a Unix socket. As it fills blocks, the node *saves* them:
//! it gathers their segments from the ranks into the [host cache](starling_kv::offload::HostCache).
//! When a request has a prefix in that cache or on disk, the node *loads* it into blocks that the
//! engine allocated.
//!
//! If the connector writes back, the host cache is exclusive of the device: see [`write_back`].
//!
//! In a *direct transfer*, the blocks of a prefill worker's saves and of a decode worker's load are
//! handed to the transfer instead, which moves them from engine to engine.
//!
//! The host cache is what [`starling_engine::KvCache::memory`] exposes. Peer pulls, migration and,
//! without a direct path, disaggregation read it in the same way as an
//! in-process engine's pool. It outlives the engine.
//!
//! "KV blocks" in `ARCHITECTURE.md` defines segments, sparse blocks and checkpoints.

mod block_copier;
mod block_manager;
mod block_table;
mod connection;
mod copy_queues;
mod copy_thread;
mod engine;
mod listener;
mod messages;
mod reader;
mod registration;
mod rejection;
mod self_check;
#[cfg(test)]
mod tests;
mod write_back;

pub(crate) use engine::ConnectorEngine;
pub(crate) use listener::ConnectorSocket;
