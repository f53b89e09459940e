//! The node's side of the KV connector for vLLM and SGLang (`python/src/starling/connector`).
//!
//! The engine registers its KV cache over a Unix socket. As it fills blocks, the node *saves* them:
//! it gathers their segments from the ranks into the [host cache](starling_kv::offload::HostCache).
//! When a request has a prefix in that cache or on disk, the node *loads* it into blocks that the
//! engine allocated.
//!
//! If the connector writes back, the host cache is exclusive of the device: see [`blocks::write_back`].
//!
//! In a *direct transfer*, the blocks of a prefill worker's saves and of a decode worker's load are
//! handed to the transfer instead, which moves them from engine to engine.
//!
//! The host cache is what the engine exposes as its KV memory. Peer pulls, migration and,
//! without a direct path, disaggregation read it in the same way as an
//! in-process engine's pool. It outlives the engine.
//!
//! "KV blocks" in `ARCHITECTURE.md` defines segments, sparse blocks and checkpoints.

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
