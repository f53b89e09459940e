//! The node's side of the KV connector for vLLM and SGLang (`python/src/starling/connector`).
//!
//! The engine registers its KV cache over a Unix socket. As it fills blocks, the node *saves* them:
//! it gathers their segments from the ranks into the [host cache](starling_kv::offload::HostCache).
//! When a request has a prefix in that cache or on disk, the node *loads* it into blocks that the
//! engine allocated.
//!
//! The host cache is thus the worker's block pool, and is filled in the background. If the connector
//! writes back what the engine is about to evict, as vLLM's does in `write_back.py`, the cache's
//! full-attention blocks are exclusive of the device: see [`blocks::write_back`].
//!
//! The worker owns the bookkeeping, a [`BlockManager`], and the device transfer actors copy the bytes.
//! The socket, the checksums and the disk reads have threads of their own. A worker offers its cache
//! only after a self-check has restored a prompt through the segments.
//!
//! In a *direct transfer*, the blocks of a prefill worker's saves and of a decode worker's load are
//! handed to the transfer instead, which moves them from engine to engine.
//!
//! The host cache is what the engine exposes as its KV memory. Peer pulls, migration and,
//! without a direct path, disaggregation read it in the same way as an
//! in-process engine's pool. It outlives the engine.
//!
//! [`starling_kv::groups`] defines sparse blocks and checkpoints, and a
//! [`Segment`](starling_kv_transport::Segment) locates a block's bytes.

#![forbid(unsafe_code)]

mod blocks;
mod copy;
mod error;
pub mod host_memory;
mod session;
#[cfg(test)]
mod tests;

pub use blocks::block_manager::{BlockManager, TransferRole};
pub use copy::block_copier::{BlockCopier, BlockMapping, EnginePart};
pub use copy::copy_thread::{CopyThread, Waker};
pub use error::ConnectorError;
pub use session::connection::{AckGuard, Connection, EngineProcess, Job, JobKind};
pub use session::listener::{ConnectorEvent, ConnectorSocket, Listener};
pub use session::messages::{BlockEntry, Indexer, JobRequest, LoadablePrefix};
pub use session::registration::Registrar;
pub use session::state_report::{AdapterLoad, LoadedFiles, ModelReport, StateReport, WeightSource};
