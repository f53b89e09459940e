//! Decides whether a request may wait for its session's KV memory, and for how long.

use std::time::Duration;

use super::model_router::ModelRouter;
use super::route_request::PendingRoute;
use crate::queue::timeouts::max_queue_time;
use crate::queue::{FairQueue, QueueConfig};
use crate::sessions::SessionScheduler;

/// The wait may use this much of the time that a client allows. The rest is a margin for errors.
const USABLE_FRACTION: f64 = 0.75;

/// Returns how long a request may wait for KV memory if its prefix is evicted.
pub(super) fn max_session_wait(
    route: &PendingRoute,
    router: &ModelRouter,
    queue: Option<&FairQueue<PendingRoute>>,
    config: &QueueConfig,
    now: Duration,
) -> Duration {
    let request = &route.input.request;
    // Working sets describe neither a subset of the workers nor prefill and decode workers.
    let may_wait = request.allow_queueing
        && !request.best_effort
        && !request.constraints.is_restricted()
        && !router.workers().has_dedicated_roles();
    if !may_wait {
        return Duration::ZERO;
    }

    let prefill = router
        .workers()
        .typical_prefill_time(request.prompt_tokens.into());
    let tokens_per_choice = request.max_output_tokens / request.choices.max(1);
    let service = router.service_time(prefill, tokens_per_choice);

    // A client that declares no timeout may have a proxy in front, so the queue's limit applies.
    let declared = max_queue_time(&request.timeouts, service);
    let mut allowed = declared.unwrap_or(Duration::from_millis(config.max_wait_ms));
    allowed = allowed.min((route.input.deadline).saturating_sub(now + service.total));
    let learned = request.timeouts.learned.map(|range| range.min);
    for timeout in learned.into_iter().chain(request.timeouts.idle) {
        allowed = allowed.min(timeout.saturating_sub(request.timeouts.elapsed + service.total));
    }

    let queue_wait = queue.map(|queue| queue.estimate_wait(&route.base_attributes()));
    let allowed = allowed.saturating_sub(queue_wait.unwrap_or_default());
    let max_wait = Duration::from_millis(config.max_session_wait_ms);
    max_wait.min(allowed.mul_f64(USABLE_FRACTION))
}

/// Returns whether another session of `tenant` may wait. The bounds are those of the queue.
pub(super) fn has_waiting_room(
    sessions: &SessionScheduler<PendingRoute>,
    tenant: &str,
    config: &QueueConfig,
) -> bool {
    sessions.num_waiting() < config.capacity
        && (tenant.is_empty() || sessions.num_waiting_of(tenant) < config.tenant_capacity)
}
