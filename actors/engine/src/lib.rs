//! The [`Engine`] interface and the components shared by its implementations.
//!
//! An engine turns prompts into tokens, one [`Engine::step`] at a time. The worker actor steps the
//! engine, delivers its output and publishes its KV events. [`core::CoreEngine`] adds scheduling,
//! sampling, structured output and KV offloading to a [`backend::Backend`], such as the
//! [`simulated`] one or `starling-backend-cpu`. `starling-backend-remote` implements [`Engine`]
//! directly, because an external server has its own scheduler.

#![deny(unsafe_code)]

pub mod model_files;
mod error;
mod delegate;
pub mod backend;
mod interface;
pub mod core;
pub mod identity;
mod model;
pub mod sampling;
pub mod scheduler;
pub mod simulated;
pub mod stall;
pub mod structured_output;

pub use interface::CommittedBlocks;
pub use interface::IncomingBlocks;
pub use interface::ExportedBlock;
pub use interface::MigratedSequence;
pub use model::CacheIsolation;
pub use interface::Engine;
pub use error::EngineError;
pub use interface::StepMeasurement;
pub use interface::SequenceDelta;
pub use error::SequenceError;
pub use interface::SequenceId;
pub use interface::SequenceRequest;
pub use interface::StepOutput;
pub use error::SubmitError;
pub use interface::Waker;
pub use identity::IdentityOptions;
pub use identity::KvIdentity;
pub use error::LoadError;
pub use model::LoadedModel;
pub use model::ModelOptions;
pub use model::ProgressUpdate;
