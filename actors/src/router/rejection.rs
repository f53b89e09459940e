//! Converts routing rejections to stream errors.

use starling_cluster::transport::stream::RpcError;
use starling_metrics::Metric;
use starling_protocol::routing::{CONSTRAINTS_PARAM, QUARANTINE_PARAM, TENANT_PARAM};
use starling_router::core::RouteRejection;
use starling_router::queue::{QueueRejection, ShedReason};

/// Error `param` for a best-effort request (one that may not queue) that found no spare capacity.
/// The gateway resubmits such requests, so metrics do not count this as overload.
pub(super) const NO_SPARE_CAPACITY: &str = "no_spare_capacity";

pub(super) fn to_rpc_error(rejection: RouteRejection) -> RpcError {
    match rejection {
        RouteRejection::ModelNotServed(model) => {
            RpcError::not_found(format!("no worker is currently serving `{model}`"))
        }
        RouteRejection::NoSpareCapacity => RpcError {
            param: Some(NO_SPARE_CAPACITY.to_owned()),
            ..RpcError::overloaded("no worker has spare capacity")
        },
        RouteRejection::UnsatisfiedConstraints { model, constraints } => {
            let message = format!(
                "no worker of `{model}` that {constraints} is available; check the x-starling-* headers against the labels and taints in `starling instances`"
            );
            RpcError {
                param: Some(CONSTRAINTS_PARAM.to_owned()),
                ..RpcError::invalid(message)
            }
        }
        RouteRejection::NoWorkerAvailable => {
            RpcError::overloaded("every worker rejected this request").retry_after_ms(1_000)
        }
        RouteRejection::Quarantined {
            fingerprint,
            time_left,
        } => {
            let message = format!(
                "this request was running each time that several engines crashed, and is refused for another {} s; change the request, or ask the operator to clear {fingerprint} from the quarantine",
                time_left.as_secs()
            );
            RpcError {
                param: Some(QUARANTINE_PARAM.to_owned()),
                ..RpcError::invalid(message)
            }
        }
        RouteRejection::Queue(rejection) => queue_rejection_error(rejection),
    }
}

/// Counts a queue rejection and converts it to a stream error.
fn queue_rejection_error(rejection: QueueRejection) -> RpcError {
    let reason = rejection.reason;
    metrics::counter!(Metric::RouterQueueRejected.name(), "reason" => reason.label()).increment(1);
    let retry_ms = u64::try_from(rejection.retry_after.as_millis()).unwrap_or(u64::MAX);
    let overloaded = |message: &str| RpcError::overloaded(message).retry_after_ms(retry_ms);
    match reason {
        ShedReason::TenantShare => RpcError {
            param: Some(TENANT_PARAM.to_owned()),
            ..overloaded("this tenant has reached its limit of queued requests")
        },
        ShedReason::Full => {
            overloaded("all workers are busy and the queue is full (--max-queued-requests)")
        }
        ShedReason::PredictedTimeout => {
            overloaded("the estimated queue time exceeds the time the request can wait")
        }
        ShedReason::Displaced => overloaded(
            "the request was evicted from the queue for a higher-priority request or another tenant's fair share",
        ),
        ShedReason::Timeout => {
            overloaded("the request exceeded the maximum queue time (--queue-timeout-secs)")
        }
        ShedReason::ClientTimeout => {
            overloaded("the first token can no longer arrive within the client's timeout")
        }
        ShedReason::Deadline => {
            RpcError::deadline_exceeded("the request's deadline expired in the queue")
        }
    }
}
