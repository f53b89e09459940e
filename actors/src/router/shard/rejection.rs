//! Converts routing rejections to stream errors.

use starling_cluster::transport::stream::RpcError;
use starling_metrics::Metric;
use starling_protocol::routing::{CONSTRAINTS_PARAM, QUARANTINE_PARAM, TENANT_PARAM};

use crate::router::core::RouteRejection;
use crate::router::scheduling::queue::{QueueRejection, ShedReason};

/// Error `param` for a best-effort request (one that may not queue) that found no spare capacity.
/// The gateway resubmits such requests, so metrics do not count this as overload.
pub(super) const NO_SPARE_CAPACITY: &str = "no_spare_capacity";

/// An engine takes at least this long to restart.
const CONFINED_RETRY_AFTER_MS: u64 = 10_000;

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
            count_rejection("quarantined");
            let message = format!(
                "this request, or one with the same schema or grammar, was running each time that several engines crashed, and is refused for another {} s; change the request, or ask the operator to clear {fingerprint} from the quarantine",
                time_left.as_secs()
            );
            RpcError {
                param: Some(QUARANTINE_PARAM.to_owned()),
                ..RpcError::invalid(message)
            }
        }
        RouteRejection::Confined(entry) => {
            count_rejection("confined");
            let message = format!(
                "this tenant's requests were running when {} of the model's engines crashed, so it is confined to {} of the workers for up to {} s, and none of those is serving; retry when one has restarted, or ask the operator to clear {} from the quarantine",
                entry.crashed.len(),
                entry.confined_to.len(),
                entry.expires_in_secs,
                entry.fingerprint
            );
            RpcError {
                param: Some(TENANT_PARAM.to_owned()),
                ..RpcError::overloaded(message).retry_after_ms(CONFINED_RETRY_AFTER_MS)
            }
        }
        RouteRejection::Moved => RpcError::unavailable("another router has taken over the model"),
        RouteRejection::Queue(rejection) => queue_rejection_error(rejection),
    }
}

/// Counts a queue rejection and converts it to a stream error.
fn queue_rejection_error(rejection: QueueRejection) -> RpcError {
    let reason = rejection.reason;
    count_rejection(reason.label());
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

fn count_rejection(reason: &'static str) {
    metrics::counter!(Metric::RouterQueueRejected.name(), "reason" => reason).increment(1);
}
