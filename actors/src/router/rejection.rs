//! Converts routing rejections to stream errors.

use starling_cluster::transport::stream::Fault;
use starling_cluster::transport::stream::FaultKind;
use starling_metrics::Metric;
use starling_protocol::routing::TENANT;
use starling_protocol::routing::WISHES;
use starling_router::core::RouteRejection;
use starling_router::queue::Reason;
use starling_router::queue::Refusal;

/// Marks the rejection of a best-effort request. The gateway dispatches it again, so it is not counted as overload.
pub(super) const NO_SPARE_CAPACITY: &str = "no_spare_capacity";

pub(super) fn to_fault(rejection: RouteRejection) -> Fault {
    match rejection {
        RouteRejection::ModelNotServed(model) => Fault::new(FaultKind::NotFound, format!("no worker serves `{model}` now")),
        RouteRejection::NoSpareCapacity => Fault {
            param: Some(NO_SPARE_CAPACITY.to_owned()),
            ..Fault::new(FaultKind::Overloaded, "no worker has spare capacity")
        },
        RouteRejection::UnsatisfiedConstraints { model, constraints } => {
            let message =
                format!("no worker of `{model}` that {constraints} is available; tainted workers need x-starling-tolerate");
            Fault { param: Some(WISHES.to_owned()), ..Fault::new(FaultKind::Invalid, message) }
        }
        RouteRejection::NoWorkerAvailable => {
            Fault::new(FaultKind::Overloaded, "every worker refused this request").retry_after_ms(1_000)
        }
        RouteRejection::Queue(refusal) => queue_fault(refusal),
    }
}

/// A refusal of the queue, as it crosses the wire; counted.
fn queue_fault(refusal: Refusal) -> Fault {
    let Refusal { reason, retry_after } = refusal;
    metrics::counter!(Metric::RouterQueueRefused.name(), "reason" => reason.label()).increment(1);
    let retry_ms = u64::try_from(retry_after.as_millis()).unwrap_or(u64::MAX);
    let overloaded = |message: &str| Fault::new(FaultKind::Overloaded, message).retry_after_ms(retry_ms);
    match reason {
        Reason::TenantShare => {
            let message = "this tenant has as many requests waiting as it may; others have not";
            Fault { param: Some(TENANT.to_owned()), ..overloaded(message) }
        }
        Reason::Full => overloaded("the queue is full"),
        Reason::Hopeless => overloaded("at the present pace its turn would come too late"),
        Reason::Displaced => overloaded("a request with more right to it needed its place in the queue"),
        Reason::Waited => overloaded("it waited in the queue as long as any request may"),
        Reason::Deadline => Fault::new(FaultKind::DeadlineExceeded, "its time was over before its turn came"),
    }
}
