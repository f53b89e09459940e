//! Maps admission failures to stream errors.

use starling_cluster::transport::stream::RpcError;
use starling_engine::SubmitError;
use starling_engine::interface::control::ControlError;
use starling_protocol::generate::STRUCTURED_OUTPUT_PARAM;
use starling_protocol::routing::{ENGINE_PARAM, INTERRUPTED_PARAM};

use super::adapters::AdapterError;
use super::context::WorkerContext;
use crate::worker::engine_handle::mailbox::MailboxError;

/// Retry delay suggested to clients on overload.
const RETRY_AFTER_MS: u64 = 1_000;

pub(super) const WEIGHTS_CHANGED: &str = "the weights of the model or its adapter have changed";

impl From<MailboxError> for RpcError {
    fn from(error: MailboxError) -> Self {
        match error {
            MailboxError::Full => overloaded("engine command queue is full"),
            MailboxError::Stopped => restarting(),
        }
    }
}

pub(super) fn admission_error(error: &SubmitError) -> RpcError {
    match error {
        SubmitError::QueueFull { .. } => overloaded(&error.to_string()),
        SubmitError::EmptyPrompt
        | SubmitError::TooLong { .. }
        | SubmitError::PoolTooSmall { .. }
        | SubmitError::UnknownToken { .. } => invalid(error.to_string(), "prompt"),
        SubmitError::StructuredOutput(_) => invalid(error.to_string(), STRUCTURED_OUTPUT_PARAM),
        SubmitError::Unsupported { param, .. } => invalid(error.to_string(), param),
        SubmitError::Interrupted(reason) => interrupted(reason),
        SubmitError::Unavailable(_)
        | SubmitError::UnsupportedTransfer(_)
        | SubmitError::MigrationMismatch { .. } => RpcError::unavailable(error.to_string()),
    }
}

/// None of these errors counts as a failure of the worker, and each is retried on another.
pub(super) fn adapter_error(error: AdapterError) -> RpcError {
    match error {
        AdapterError::Engine(ControlError::Rejected(reason)) => invalid(
            format!("the LoRA adapter cannot be loaded: {reason}"),
            ENGINE_PARAM,
        ),
        AdapterError::Engine(ControlError::Unavailable(_)) => {
            interrupted("the engine did not load the LoRA adapter")
        }
        // The cause names paths and nodes, which clients must not see.
        AdapterError::Files(_) => {
            overloaded("the LoRA adapter's files are unavailable; register it again")
        }
        AdapterError::Timeout => overloaded("timed out waiting for the LoRA adapter to load"),
    }
}

pub(super) fn invalid(message: String, param: &str) -> RpcError {
    RpcError {
        param: Some(param.to_owned()),
        ..RpcError::invalid(message)
    }
}

pub(super) fn interrupted(message: &str) -> RpcError {
    RpcError {
        param: Some(INTERRUPTED_PARAM.to_owned()),
        ..RpcError::draining(message)
    }
}

pub(super) fn overloaded(message: &str) -> RpcError {
    RpcError::overloaded(message).retry_after_ms(RETRY_AFTER_MS)
}

/// Fails if the worker is draining or suspended, or its engine is in a deliberate phase.
pub(super) fn check_admitting(worker: &WorkerContext) -> Result<(), RpcError> {
    let state = worker.state();
    match state.phase() {
        _ if state.is_leaving() => Err(RpcError::draining(format!(
            "worker {} is draining",
            worker.id
        ))),
        phase if phase.is_deliberate() => Err(interrupted(&format!("the engine is {phase}"))),
        _ => Ok(()),
    }
}

pub(super) fn restarting() -> RpcError {
    RpcError::unavailable("the worker is starting")
}
