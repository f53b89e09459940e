//! The [`Engine`] and [`KvCache`] interfaces and the components shared by their implementations.
//!
//! An engine turns prompts into tokens, one [`Engine::step`] at a time. The worker actor steps the
//! engine, delivers its output and publishes its KV events. [`core::CoreEngine`] adds scheduling,
//! sampling, structured output and KV offloading to a [`backend::Backend`], such as the
//! [`simulated`] one or `starling-backend-cpu`. `starling-backend-remote` implements [`Engine`]
//! directly, because an external server has its own scheduler.

#![deny(unsafe_code)]

pub mod backend;
pub mod core;
mod error;
pub mod identity;
pub mod interface;
mod model;
pub mod model_files;
pub mod sampling;
pub mod scheduler;
pub mod simulated;
pub mod structured_output;

pub use error::{EngineError, LoadError, SequenceError, SubmitError, UnavailableError};
pub use identity::{IdentityOptions, KvIdentity};
pub use interface::kv_cache::{IncomingBlocks, KvCache, MigratedSequence};
pub use interface::{
    BlockSink, CacheInventory, ConnectorLevel, ConnectorStatus, DisaggPhase, Engine,
    EngineIdentity, RemoteCacheInfo, SequenceDelta, SequenceId, SequenceRequest, StepOutput, Waker,
};
pub use model::{CacheIsolation, LoadedModel, ModelOptions, ProgressUpdate, TransferSupport};
pub use starling_protocol::load::StepMeasurement;
