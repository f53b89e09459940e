//! Maps admission failures to stream errors.

use starling_cluster::transport::stream::Fault;
use starling_cluster::transport::stream::FaultKind;
use starling_engine::SubmitError;
use starling_protocol::generate::GUIDE;

use super::context::WorkerShared;

/// When a refused client may try again.
const RETRY_AFTER_MS: u64 = 1_000;

pub(super) fn refusal(error: &SubmitError) -> Fault {
    match error {
        SubmitError::Full { .. } => overloaded(&error.to_string()),
        SubmitError::Empty | SubmitError::TooLong { .. } | SubmitError::PoolTooSmall { .. } => {
            invalid(error.to_string(), "prompt")
        }
        SubmitError::UnknownToken { .. } => invalid(error.to_string(), "prompt"),
        SubmitError::Guide(_) => invalid(error.to_string(), GUIDE),
        SubmitError::Unsupported { param, .. } => invalid(error.to_string(), param),
        SubmitError::Away(_) => Fault::new(FaultKind::Unavailable, error.to_string()),
    }
}

pub(super) fn invalid(message: String, param: &str) -> Fault {
    Fault { param: Some(param.to_owned()), ..Fault::new(FaultKind::Invalid, message) }
}

pub(super) fn overloaded(message: &str) -> Fault {
    Fault::new(FaultKind::Overloaded, message).retry_after_ms(RETRY_AFTER_MS)
}

pub(super) fn draining(shared: &WorkerShared) -> Fault {
    Fault::new(FaultKind::Draining, format!("worker {} takes nothing new", shared.id))
}

pub(super) fn restarting() -> Fault {
    Fault::new(FaultKind::Unavailable, "the worker is starting")
}

pub(super) fn busy(reason: String) -> Fault {
    Fault::new(FaultKind::Unavailable, reason)
}
