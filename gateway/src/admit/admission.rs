//! Admission control and in-flight request accounting.
//!
//! An [`AdmissionPermit`] lives from a request's arrival to the end of its response body. Dropping
//! it releases its reservations and records the outcome; a missing outcome counts as a client
//! disconnect.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Instant;

use parking_lot::Mutex;
use starling_ids::ModelId;
use starling_protocol::rate_limit::RateLimitStatus;
use starling_protocol::routing::ClientTimeouts;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::Limits;
use crate::admit::timeout_estimator::{Client, TimeoutEstimator};
use crate::chat::render::WorkBudget;
use crate::error::HttpError;
use crate::limits::tenant_capacity::{Quota, QuotaError, Reservation, Resource, Tenant};
use crate::metrics::{GatewayMetrics, ModelMetrics, Route, StatusClass};

/// Memory use is rounded down to a multiple of this size before it is charged. Smaller requests
/// therefore cost nothing and are served even when large ones exhaust the budget.
const MEMORY_CHARGE_UNIT_BYTES: usize = 16 << 10;

/// The gateway's concurrency and memory quotas.
#[derive(Debug)]
pub(crate) struct AdmissionController {
    permits: Arc<Quota>,
    memory: Arc<Quota>,
    cold_starts: Arc<Quota>,
    in_flight: watch::Sender<usize>,
    is_draining: AtomicBool,
    closed: CancellationToken,
    estimator: Mutex<TimeoutEstimator>,
    pub(crate) metrics: GatewayMetrics,
}

/// RAII guard for one in-flight request.
#[derive(Debug)]
pub(crate) struct AdmissionPermit {
    admission: Arc<AdmissionController>,
    route: Route,
    concurrency_reservation: Option<Reservation>,
    memory: Option<Reservation>,
    memory_bytes: usize,
    /// Size of the retained request body as JSON.
    body_bytes: usize,
    /// Memory of the retained request body, accounted in addition to `memory_bytes`.
    body_memory_bytes: usize,
    /// Memory accounted in addition to the other amounts until the permit is dropped.
    retained_bytes: usize,
    /// Set once the request names a served model.
    model_metrics: Option<Arc<ModelMetrics>>,
    /// Set once the request is sent to a router.
    client: Option<Client>,
    outcome: Option<StatusClass>,
    arrived_at: Instant,
    /// Set if the request was refused at admission for its tenant's token rate limit.
    pub(crate) exceeded_rate_limit: Option<RateLimitStatus>,
    /// A line of a batch waits by design, so its latency is no measure of the service.
    pub(crate) is_batch_line: bool,
}

impl AdmissionController {
    pub(crate) fn new(limits: &Limits) -> Arc<Self> {
        Arc::new(Self {
            permits: Quota::new(Resource {
                capacity: limits.max_requests,
                unit: "requests",
                flag: "max-concurrent-requests",
            }),
            memory: Quota::new(Resource {
                capacity: limits.request_memory,
                unit: "bytes",
                flag: "request-memory",
            }),
            cold_starts: Quota::new(Resource {
                capacity: limits.max_cold_start_requests,
                unit: "requests waiting for a cold start",
                flag: "max-cold-start-requests",
            }),
            in_flight: watch::Sender::new(0),
            is_draining: AtomicBool::new(false),
            closed: CancellationToken::new(),
            estimator: Mutex::default(),
            metrics: GatewayMetrics::new(),
        })
    }

    /// Counts a request as in flight. Nothing is reserved until [`AdmissionPermit::admit`].
    pub(crate) fn begin_request(self: &Arc<Self>, route: Route) -> AdmissionPermit {
        self.in_flight.send_modify(|count| *count += 1);
        self.metrics.in_flight.increment(1.0);
        AdmissionPermit {
            admission: self.clone(),
            route,
            concurrency_reservation: None,
            memory: None,
            memory_bytes: 0,
            body_bytes: 0,
            body_memory_bytes: 0,
            retained_bytes: 0,
            model_metrics: None,
            client: None,
            outcome: None,
            arrived_at: Instant::now(),
            exceeded_rate_limit: None,
            is_batch_line: false,
        }
    }

    /// Makes the health checks fail. Requests are still admitted.
    pub(crate) fn drain(&self) {
        self.is_draining.store(true, Ordering::Relaxed);
    }

    pub(crate) fn is_draining(&self) -> bool {
        self.is_draining.load(Ordering::Relaxed)
    }

    /// Stops admitting requests, and ends those in flight with [`HttpError::ShuttingDown`].
    pub(crate) fn close(&self) {
        self.closed.cancel();
    }

    /// Resolves at [`Self::close`].
    pub(crate) fn closed(&self) -> impl Future<Output = ()> + Send + use<> {
        // Each poll locks its token, so requests do not share one.
        self.closed.child_token().cancelled_owned()
    }

    pub(crate) fn in_flight(&self) -> usize {
        *self.in_flight.borrow()
    }

    /// Waits until no request is in flight.
    pub(crate) async fn wait_idle(&self) {
        // The sender lives in `self`, so this cannot fail while it is borrowed.
        let mut in_flight = self.in_flight.subscribe();
        in_flight.wait_for(|count| *count == 0).await.ok();
    }
}

impl AdmissionPermit {
    /// Reserves one request from the tenant's share of the concurrency limit. Never waits.
    pub(crate) fn admit(&mut self, tenant: &Tenant) -> Result<(), HttpError> {
        if self.admission.closed.is_cancelled() {
            return Err(HttpError::ShuttingDown);
        }
        self.memory = Some(self.admission.memory.empty_reservation(tenant));
        self.concurrency_reservation = Some(self.admission.permits.reserve(tenant, 1)?);
        self.admission.metrics.permits.increment(1.0);
        Ok(())
    }

    /// Reserves one request from the tenant's share of those that may wait for a cold start.
    /// Returns `None` if the request was not admitted.
    pub(crate) fn reserve_cold_start(&self) -> Result<Option<Reservation>, HttpError> {
        let reserve = |tenant| self.admission.cold_starts.reserve(tenant, 1);
        let reservation = self.tenant().map(reserve).transpose();
        reservation.map_err(|error| match error {
            // With a capacity of zero, the client should still retry.
            QuotaError::TooLarge(resource) => QuotaError::Exhausted(resource).into(),
            error => error.into(),
        })
    }

    /// Resolves when the request must end, because the gateway's drain has timed out.
    pub(crate) fn revoked(&self) -> impl Future<Output = ()> + Send + use<> {
        self.admission.closed()
    }

    /// The tenant of an admitted request.
    pub(crate) fn tenant(&self) -> Option<&Tenant> {
        self.concurrency_reservation
            .as_ref()
            .map(Reservation::tenant)
    }

    /// The bytes currently accounted to the request.
    pub(crate) fn memory_bytes(&self) -> usize {
        self.memory_bytes
    }

    /// Accounts `bytes` to the request, replacing the previous amount.
    pub(crate) fn set_memory(&mut self, bytes: usize) -> Result<(), HttpError> {
        if let Some(memory) = &mut self.memory {
            // After rounding, most updates leave the reservation unchanged and skip the quota's
            // lock.
            let total = bytes + self.body_memory_bytes + self.retained_bytes;
            memory.resize(total - total % MEMORY_CHARGE_UNIT_BYTES)?;
        }
        self.memory_bytes = bytes;
        Ok(())
    }

    /// Keeps charging `bytes` for a request body that stays in memory, in addition to the amounts
    /// that later [`Self::set_memory`] calls set.
    pub(crate) fn retain_body(&mut self, bytes: usize) {
        self.replace_body(bytes, bytes);
    }

    /// Like [`Self::retain_body`], for a body that is kept parsed, in `memory_bytes`.
    pub(crate) fn replace_body(&mut self, json_bytes: usize, memory_bytes: usize) {
        self.body_bytes = json_bytes;
        self.body_memory_bytes = memory_bytes;
    }

    /// Like [`Self::retain_body`], for memory that is held until the response ends.
    pub(crate) fn retain_until_drop(&mut self, bytes: usize) {
        self.retained_bytes = bytes;
    }

    /// Size of the retained request body as JSON.
    pub(crate) fn body_bytes(&self) -> usize {
        self.body_bytes
    }

    /// Stops charging the retained request body to the memory budget.
    pub(crate) fn release_body(&mut self) {
        self.retain_body(0);
        // Shrinking a reservation cannot fail.
        self.set_memory(self.memory_bytes).ok();
    }

    /// Accounts `bytes` more to the request.
    pub(crate) fn add_memory(&mut self, bytes: usize) -> Result<(), HttpError> {
        self.set_memory(self.memory_bytes + bytes)
    }

    /// Returns the budget for one job, whose working memory counts against the tenant's share.
    pub(crate) fn work_budget(&self) -> WorkBudget {
        WorkBudget::new(self.memory.as_ref())
    }

    /// Detaches the memory reservation, for a buffer that outlives the request.
    pub(crate) fn take_memory(&mut self) -> Option<Reservation> {
        self.memory.take()
    }

    pub(crate) fn set_outcome(&mut self, outcome: StatusClass) {
        self.outcome = Some(outcome);
    }

    pub(crate) fn arrived_at(&self) -> Instant {
        self.arrived_at
    }

    /// Attributes an admitted request to a served model.
    pub(crate) fn set_model(&mut self, model: &ModelId) {
        let metrics = &self.admission.metrics;
        self.model_metrics = self
            .tenant()
            .map(|tenant| metrics.for_model(model, &tenant.name));
    }

    pub(crate) fn model_metrics(&self) -> Option<&ModelMetrics> {
        self.model_metrics.as_deref()
    }

    /// Adds to a client's `declared` timeouts what is known from similar clients.
    pub(crate) fn client_timeouts(&mut self, declared: ClientTimeouts) -> ClientTimeouts {
        self.client = self
            .tenant()
            .filter(|_| !self.is_batch_line)
            .map(|tenant| Client {
                tenant: tenant.name.clone(),
                declared_timeout: declared.total.or(declared.first_token),
            });
        let estimate = |client| {
            self.admission
                .estimator
                .lock()
                .estimate(client, self.arrived_at)
        };
        ClientTimeouts {
            learned: self.client.as_ref().and_then(estimate),
            elapsed: self.arrived_at.elapsed(),
            ..declared
        }
    }

    fn record_inference(&self, outcome: StatusClass) {
        if let Some(metrics) = &self.model_metrics {
            metrics.record_request(outcome);
        }
        let Some(client) = &self.client else {
            return;
        };

        let now = Instant::now();
        let age = now - self.arrived_at;
        let mut estimator = self.admission.estimator.lock();
        match outcome {
            StatusClass::Cancelled => estimator.record_disconnect(client, age, now),
            StatusClass::Ok => estimator.record_response(client, age),
            StatusClass::ClientError | StatusClass::ServerError => {}
        }
    }
}

impl Drop for AdmissionPermit {
    fn drop(&mut self) {
        let outcome = self.outcome.unwrap_or(StatusClass::Cancelled);
        self.record_inference(outcome);

        let metrics = &self.admission.metrics;
        if self.concurrency_reservation.take().is_some() {
            metrics.permits.decrement(1.0);
        }
        if outcome == StatusClass::Cancelled {
            metrics.cancelled.increment(1);
        }
        metrics.record_request(self.route, outcome);
        metrics.in_flight.decrement(1.0);
        self.admission.in_flight.send_modify(|count| *count -= 1);
    }
}

#[cfg(test)]
mod inspection {
    use super::*;

    impl AdmissionController {
        pub(crate) fn available_permits(&self) -> usize {
            self.permits.available()
        }

        /// Unreserved bytes of the memory budget.
        pub(crate) fn available_memory(&self) -> usize {
            self.memory.available()
        }
    }
}
