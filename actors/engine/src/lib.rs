//! The engine contract and the engines behind it.
//!
//! An engine turns prompts into tokens, one [`Engine::step`] at a time. It owns its scheduler, its block
//! pool and its KV memory; it owns no thread, no socket and no clock. The worker actor steps it, delivers
//! what a step returns and publishes its KV events. Two engines share one scheduler:
//! [`embedded`] computes a real model on the CPU, [`simulated`] predicts how long a step would take. [`sidecar`] fronts an
//! engine in another process, which has its own; it alone has a thread and sockets.

pub mod around;
pub mod backend;
pub mod contract;
pub mod core;
pub mod embedded;
pub mod identity;
pub mod loader;
pub mod sampling;
pub mod scheduler;
pub mod sidecar;
pub mod simulated;
pub mod stall;
pub mod structured_output;

pub use contract::Engine;
pub use contract::EngineError;
pub use contract::Measured;
pub use contract::SequenceDelta;
pub use contract::SequenceFault;
pub use contract::SequenceId;
pub use contract::SequenceRequest;
pub use contract::StepOutput;
pub use contract::SubmitError;
pub use contract::Waker;
pub use identity::IdentityOptions;
pub use identity::KvIdentity;
pub use loader::Activations;
pub use loader::EngineKind;
pub use loader::KernelChoice;
pub use loader::LoadError;
pub use loader::LoadedModel;
pub use loader::ModelOptions;
pub use loader::Progress;
pub use loader::load;
