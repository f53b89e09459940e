//! Classifies stream errors as retryable or terminal and maps them to [`GenerateError`].

use starling_cluster::transport::stream::{RpcError, RpcErrorKind, StreamError};
use starling_ids::WorkerId;
use starling_protocol::attempt_log::without_details;
use starling_protocol::generate::GenerateError;
use starling_protocol::media::MEDIA_PARAM;
use starling_protocol::routing::{
    DIVERGED_PARAM, ENGINE_PARAM, FailureKind, INTERRUPTED_PARAM, NOT_STARTED_PARAM,
    PREFILL_WORKER_PARAM, QUARANTINE_PARAM, TENANT_PARAM,
};

const DEFAULT_RETRY_AFTER_MS: u64 = 1_000;

/// Stands for an engine's description of an invalid request.
pub(crate) const INVALID_REQUEST: &str = "the request was refused as invalid";

/// The failed attempts of one round.
#[derive(Debug, Default)]
pub(crate) struct AttemptHistory {
    /// Workers to exclude from further attempts.
    pub(crate) exclude: Vec<WorkerId>,
    /// Workers that failed, as opposed to rejecting the request.
    pub(crate) failed: Vec<WorkerId>,
    retry_after_ms: Option<u64>,
    /// Why the router could not queue the request.
    overload_reason: Option<String>,
    reason: Option<String>,
    /// A router rejection that takes precedence over earlier errors.
    terminal_error: Option<GenerateError>,
}

impl AttemptHistory {
    /// Records a failed attempt. Returns an error if retrying on another worker cannot help.
    pub(crate) fn record_worker_error(
        &mut self,
        worker: &WorkerId,
        error: StreamError,
    ) -> Result<(), GenerateError> {
        match error {
            StreamError::Rejected(rpc_error) => self.record_worker_rejection(worker, rpc_error)?,
            StreamError::TooLarge { len, limit } => {
                let message = format!("the request has {len} bytes; the limit is {limit}");
                return Err(GenerateError::Invalid {
                    message,
                    param: None,
                });
            }
            _ => self.failed.push(worker.clone()),
        }
        self.exclude.push(worker.clone());
        // Clients see the reason, so it must not name a worker or an address.
        self.reason = Some("every worker that was tried failed; retry".to_owned());
        Ok(())
    }

    pub(crate) fn record_router_rejection(&mut self, rpc_error: RpcError) {
        let retry_after_ms = rpc_error.retry_after_ms.unwrap_or(DEFAULT_RETRY_AFTER_MS);
        self.terminal_error = match rpc_error.kind {
            RpcErrorKind::DeadlineExceeded => Some(GenerateError::Deadline),
            RpcErrorKind::Overloaded if rpc_error.param.as_deref() == Some(TENANT_PARAM) => {
                Some(GenerateError::TenantLimit {
                    reason: rpc_error.message.clone(),
                    retry_after_ms,
                })
            }
            RpcErrorKind::Invalid if rpc_error.param.as_deref() == Some(QUARANTINE_PARAM) => {
                Some(GenerateError::Quarantined(rpc_error.message.clone()))
            }
            _ => None,
        };
        if rpc_error.kind == RpcErrorKind::Overloaded && self.exclude.is_empty() {
            self.retry_after_ms = Some(retry_after_ms);
            self.overload_reason = Some(rpc_error.message.clone());
        }
        self.reason.get_or_insert(rpc_error.message);
    }

    /// Returns the error to report after the last attempt. Overload takes precedence over
    /// unavailability.
    pub(crate) fn into_error(self) -> GenerateError {
        if let Some(error) = self.terminal_error {
            return error;
        }
        match (self.retry_after_ms, self.reason) {
            (Some(retry_after_ms), _) => GenerateError::Overloaded {
                reason: self
                    .overload_reason
                    .unwrap_or_else(|| "all workers are busy".to_owned()),
                retry_after_ms,
            },
            (None, Some(reason)) => GenerateError::Unavailable(reason),
            (None, None) => GenerateError::Unavailable("no worker is left to try".to_owned()),
        }
    }

    fn record_worker_rejection(
        &mut self,
        worker: &WorkerId,
        rpc_error: RpcError,
    ) -> Result<(), GenerateError> {
        match rpc_error.kind {
            RpcErrorKind::Invalid => {
                return Err(GenerateError::Invalid {
                    message: rpc_error.message,
                    param: rpc_error.param,
                });
            }
            RpcErrorKind::DeadlineExceeded => return Err(GenerateError::Deadline),
            RpcErrorKind::Overloaded => {
                let ms = rpc_error.retry_after_ms.unwrap_or(DEFAULT_RETRY_AFTER_MS);
                self.retry_after_ms =
                    Some(self.retry_after_ms.map_or(ms, |previous| previous.min(ms)));
            }
            RpcErrorKind::Draining | RpcErrorKind::StaleIncarnation => {}
            // `NotFound` means that service discovery lists a worker that no longer exists, so
            // other requests should avoid it too.
            RpcErrorKind::NotFound | RpcErrorKind::Unavailable | RpcErrorKind::Internal => {
                self.failed.push(worker.clone())
            }
        }

        Ok(())
    }
}

/// Describes a failure for records and logs, without anything that may quote the prompt.
pub(crate) fn describe(error: &StreamError) -> String {
    match error {
        StreamError::Rejected(error) | StreamError::Failed(error) => match error.kind {
            RpcErrorKind::Invalid => INVALID_REQUEST.to_owned(),
            _ => without_details(&error.message).to_owned(),
        },
        error => error.to_string(),
    }
}

fn has_param(error: &StreamError, param: &str) -> bool {
    matches!(error, StreamError::Failed(error) if error.param.as_deref() == Some(param))
}

/// Returns whether the engine could not parse the output, or could not reproduce it on resuming.
fn is_diverged(error: &StreamError) -> bool {
    has_param(error, DIVERGED_PARAM)
}

/// Returns whether the engine takes no media with token IDs, or expands it to another prompt.
pub(crate) fn is_media_refused(error: &StreamError) -> bool {
    has_param(error, MEDIA_PARAM)
}

/// Returns whether a pause, or a change of weights or adapter, ended or refused the attempt.
pub(crate) fn is_interruption(error: &StreamError) -> bool {
    let (StreamError::Rejected(error) | StreamError::Failed(error)) = error else {
        return false;
    };
    error.param.as_deref() == Some(INTERRUPTED_PARAM)
}

/// Returns whether the worker refused the attempt with an error of `kind`.
pub(crate) fn is_rejected(error: &StreamError, kind: RpcErrorKind) -> bool {
    matches!(error, StreamError::Rejected(error) if error.kind == kind)
}

fn is_engine_busy(error: &StreamError) -> bool {
    matches!(error, StreamError::Failed(error) if error.kind == RpcErrorKind::Overloaded && error.param.is_none())
}

/// Returns whether a decode worker relayed `error` from its prefill worker.
pub(crate) fn is_prefill_failure(error: &StreamError) -> bool {
    has_param(error, PREFILL_WORKER_PARAM)
}

/// Classifies the error of an accepted stream. Returns `None` if it says nothing about a worker.
pub(crate) fn failure_kind(error: &StreamError) -> Option<FailureKind> {
    if has_param(error, ENGINE_PARAM) {
        return Some(FailureKind::Invalid);
    }
    if is_engine_busy(error) {
        return Some(FailureKind::Busy);
    }
    let is_lost = match error {
        StreamError::Failed(RpcError { kind, .. }) => {
            *kind == RpcErrorKind::Unavailable && !has_param(error, NOT_STARTED_PARAM)
        }
        _ => matches!(error, StreamError::Broken(_) | StreamError::Inactive(_)),
    };
    if is_prefill_failure(error) {
        return is_lost.then_some(FailureKind::PrefillLost);
    }
    is_worker_failure(error).then_some(if is_lost {
        FailureKind::EngineLost
    } else {
        FailureKind::Error
    })
}

/// Returns whether `error` may be the worker's fault. Stale discovery, overload, draining, client
/// errors and failures of another worker are not.
pub(crate) fn is_worker_failure(error: &StreamError) -> bool {
    match error {
        StreamError::Connect { .. }
        | StreamError::Broken(_)
        | StreamError::Inactive(_)
        | StreamError::Deadline => true,
        StreamError::Rejected(RpcError { kind, .. })
        | StreamError::Failed(RpcError { kind, .. }) => {
            matches!(kind, RpcErrorKind::Internal | RpcErrorKind::Unavailable)
                && !is_prefill_failure(error)
                && !is_diverged(error)
        }
        StreamError::UnknownNode(_) | StreamError::Down { .. } | StreamError::Stale { .. } => false,
        StreamError::Cancelled | StreamError::TooLarge { .. } => false,
    }
}

/// Returns whether `error` means that the worker is lost or unavailable.
pub(crate) fn can_fail_over(error: &StreamError) -> bool {
    match error {
        StreamError::Broken(_) | StreamError::Inactive(_) | StreamError::Connect { .. } => true,
        StreamError::Failed(rpc_error) => {
            // A remote engine may report overload only after its worker accepted the request.
            let is_worker_unavailable = matches!(
                rpc_error.kind,
                RpcErrorKind::Unavailable | RpcErrorKind::Draining | RpcErrorKind::StaleIncarnation
            );
            is_worker_unavailable || rpc_error.kind == RpcErrorKind::Overloaded
        }
        _ => false,
    }
}

/// Converts the failure of an accepted stream to a client-facing error.
pub(crate) fn to_generate_error(worker: &WorkerId, error: StreamError) -> GenerateError {
    match error {
        StreamError::Deadline => GenerateError::Deadline,
        StreamError::Failed(rpc_error) if rpc_error.kind == RpcErrorKind::DeadlineExceeded => {
            GenerateError::Deadline
        }
        StreamError::Failed(rpc_error) if rpc_error.kind == RpcErrorKind::Invalid => {
            GenerateError::Invalid {
                message: rpc_error.message,
                param: rpc_error.param.filter(|param| param != ENGINE_PARAM),
            }
        }
        StreamError::Failed(ref rpc_error) if is_diverged(&error) => {
            GenerateError::Unavailable(rpc_error.message.clone())
        }
        StreamError::Failed(rpc_error) if rpc_error.kind == RpcErrorKind::Internal => {
            GenerateError::Internal(rpc_error.message)
        }
        // The engine's reason may concern the request, such as media that cannot be decoded.
        StreamError::Failed(ref rpc_error) if is_engine_busy(&error) => {
            GenerateError::Unavailable(rpc_error.message.clone())
        }
        StreamError::Failed(ref rpc_error) if is_interruption(&error) => {
            GenerateError::Unavailable(format!("{}; retry", rpc_error.message))
        }
        other => GenerateError::WorkerLost {
            worker: worker.clone(),
            reason: other.to_string(),
        },
    }
}

#[cfg(test)]
mod tests {
    use starling_ids::NodeId;

    use super::*;

    fn worker() -> WorkerId {
        WorkerId {
            node: NodeId::new("n").expect("name"),
            index: 0,
        }
    }

    #[test]
    fn diverged_output_is_not_the_fault_of_the_worker() {
        let error = StreamError::Failed(RpcError {
            param: Some(DIVERGED_PARAM.to_owned()),
            ..RpcError::new(RpcErrorKind::Internal, "differs")
        });
        assert!(failure_kind(&error).is_none());
        assert!(matches!(
            to_generate_error(&worker(), error),
            GenerateError::Unavailable(_)
        ));
    }

    fn rejected(kind: RpcErrorKind) -> StreamError {
        StreamError::Rejected(RpcError::new(kind, "no"))
    }

    #[test]
    fn client_errors_are_not_retried() {
        let mut history = AttemptHistory::default();
        let rpc_error = RpcError {
            param: Some("prompt".to_owned()),
            ..RpcError::invalid("bad")
        };
        let error = history
            .record_worker_error(&worker(), StreamError::Rejected(rpc_error))
            .expect_err("client errors are not retryable");
        assert_eq!(
            error,
            GenerateError::Invalid {
                message: "bad".to_owned(),
                param: Some("prompt".to_owned())
            }
        );
        assert!(history.exclude.is_empty() && history.failed.is_empty());
        assert_eq!(
            history.record_worker_error(&worker(), rejected(RpcErrorKind::DeadlineExceeded)),
            Err(GenerateError::Deadline)
        );
    }

    #[test]
    fn rejections_are_distinguished_from_failures() {
        for (kind, failed) in [
            (RpcErrorKind::Overloaded, false),
            (RpcErrorKind::Draining, false),
            (RpcErrorKind::StaleIncarnation, false),
            (RpcErrorKind::NotFound, true),
            (RpcErrorKind::Unavailable, true),
            (RpcErrorKind::Internal, true),
        ] {
            let mut history = AttemptHistory::default();
            history
                .record_worker_error(&worker(), rejected(kind))
                .expect("retryable");
            assert_eq!(
                (history.exclude.len(), history.failed.len()),
                (1, usize::from(failed)),
                "{kind:?}"
            );
        }
    }

    #[test]
    fn client_errors_and_overload_are_not_worker_failures() {
        for kind in [
            RpcErrorKind::Invalid,
            RpcErrorKind::Overloaded,
            RpcErrorKind::Draining,
            RpcErrorKind::StaleIncarnation,
        ] {
            assert!(!is_worker_failure(&rejected(kind)), "{kind:?}");
        }

        assert!(
            !is_worker_failure(&StreamError::Cancelled)
                && !is_worker_failure(&rejected(RpcErrorKind::DeadlineExceeded))
        );

        let node = NodeId::new("n").expect("name");
        assert!(
            is_worker_failure(&StreamError::Connect {
                node,
                reason: String::new()
            }) && is_worker_failure(&rejected(RpcErrorKind::Internal))
        );
        assert!(
            is_worker_failure(&StreamError::Broken(String::new()))
                && is_worker_failure(&StreamError::Inactive(1))
        );
    }

    #[test]
    fn tenant_limit_and_deadline_rejections_are_preserved() {
        let mut history = AttemptHistory::default();
        let rpc_error = RpcError {
            param: Some(TENANT_PARAM.to_owned()),
            ..RpcError::overloaded("tenant limit")
        };
        history.record_router_rejection(rpc_error.retry_after_ms(3_000));
        let reason = "tenant limit".to_owned();
        assert_eq!(
            history.into_error(),
            GenerateError::TenantLimit {
                reason,
                retry_after_ms: 3_000
            }
        );
        let mut history = AttemptHistory::default();
        history.record_router_rejection(RpcError::deadline_exceeded("late"));
        assert_eq!(history.into_error(), GenerateError::Deadline);
    }

    #[test]
    fn refusal_by_the_queue_tells_the_client_why() {
        let mut history = AttemptHistory::default();

        history.record_router_rejection(RpcError::overloaded("the queue is full"));

        assert_eq!(history.into_error().to_string(), "the queue is full");
    }

    #[test]
    fn final_error_reports_retry_delay_and_names_no_worker() {
        let mut history = AttemptHistory::default();
        history
            .record_worker_error(
                &worker(),
                StreamError::Rejected(RpcError::overloaded("").retry_after_ms(700)),
            )
            .unwrap();
        history
            .record_worker_error(&worker(), StreamError::Broken("gone".to_owned()))
            .expect("retryable");
        assert_eq!(
            history.into_error(),
            GenerateError::Overloaded {
                reason: "all workers are busy".to_owned(),
                retry_after_ms: 700
            }
        );

        let mut history = AttemptHistory::default();
        history
            .record_worker_error(&worker(), StreamError::Broken("gone".to_owned()))
            .expect("retryable");
        history.record_router_rejection(RpcError::overloaded("every worker rejected the request"));
        assert_eq!(
            history.into_error(),
            GenerateError::Unavailable("every worker that was tried failed; retry".to_owned())
        );
    }

    #[test]
    fn prefill_failure_does_not_count_against_the_decode_worker() {
        let error = RpcError {
            param: Some(PREFILL_WORKER_PARAM.to_owned()),
            ..RpcError::unavailable("down")
        };
        let error = StreamError::Failed(error);
        assert!(!is_worker_failure(&error));
        assert_eq!(failure_kind(&error), Some(FailureKind::PrefillLost));
    }
}
