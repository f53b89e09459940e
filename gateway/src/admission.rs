//! How many requests are here, and whether one more may come.
//!
//! A [`Ticket`] is one request from accept to the end of its body: it goes from the handler into the body, and
//! its drop, wherever that happens, gives the permit back and counts the outcome. A ticket dropped
//! without a verdict is a client that left.

use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering;
use std::time::Instant;

use tokio::sync::watch;

use crate::Limits;
use crate::error::HttpFault;
use crate::metrics::GatewayMetrics;
use crate::metrics::Outcome;
use crate::metrics::Route;
use crate::quota::Quota;
use crate::quota::Reservation;
use crate::quota::Resource;
use crate::quota::Tenant;

/// Per-request memory exempt from the budget, so that small requests are served even when large ones exhaust it.
const BYTES_PER_PERMIT: usize = 16 << 10;

/// The counts of one gateway.
#[derive(Debug)]
pub(crate) struct Admission {
    permits: Arc<Quota>,
    memory: Arc<Quota>,
    in_flight: watch::Sender<usize>,
    draining: AtomicBool,
    pub(crate) metrics: GatewayMetrics,
}

/// One request in this gateway.
#[derive(Debug)]
pub(crate) struct Ticket {
    admission: Arc<Admission>,
    route: Route,
    permit: Option<Reservation>,
    memory: Option<Reservation>,
    memory_bytes: usize,
    /// Size of the retained request body, accounted in addition to `memory_bytes`.
    body_bytes: usize,
    verdict: Option<Outcome>,
    since: Instant,
}

impl Admission {
    pub(crate) fn new(limits: &Limits) -> Arc<Self> {
        Arc::new(Self {
            permits: Quota::new(Resource { capacity: limits.requests_max, unit: "requests", flag: "max-concurrent-requests" }),
            memory: Quota::new(Resource { capacity: limits.request_memory, unit: "bytes", flag: "request-memory" }),
            in_flight: watch::Sender::new(0),
            draining: AtomicBool::new(false),
            metrics: GatewayMetrics::new(),
        })
    }

    /// Counts a request in. It needs [`Ticket::admit`] before it may use anything.
    pub(crate) fn arrive(self: &Arc<Self>, route: Route) -> Ticket {
        self.in_flight.send_modify(|count| *count += 1);
        self.metrics.in_flight.increment(1.0);
        Ticket {
            admission: self.clone(),
            route,
            permit: None,
            memory: None,
            memory_bytes: 0,
            body_bytes: 0,
            verdict: None,
            since: Instant::now(),
        }
    }

    /// From now on nobody is admitted; who is here may finish.
    pub(crate) fn drain(&self) {
        self.draining.store(true, Ordering::Release);
    }

    /// True after [`Self::drain`].
    pub(crate) fn is_draining(&self) -> bool {
        self.draining.load(Ordering::Acquire)
    }

    /// Requests here now.
    pub(crate) fn in_flight(&self) -> usize {
        *self.in_flight.borrow()
    }

    /// Waits until no request is here.
    pub(crate) async fn idle(&self) {
        // The sender lives in `self`, so this cannot fail while it is borrowed.
        let _closed = self.in_flight.subscribe().wait_for(|count| *count == 0).await.is_err();
    }

    /// Permits not taken.
    #[cfg(test)]
    pub(crate) fn permits_free(&self) -> usize {
        self.permits.available()
    }

    /// Unreserved bytes of the memory budget.
    #[cfg(test)]
    pub(crate) fn memory_free(&self) -> usize {
        self.memory.available()
    }
}

impl Ticket {
    /// Takes a permit from the tenant's share. Never waits.
    pub(crate) fn admit(&mut self, tenant: &Tenant) -> Result<(), HttpFault> {
        if self.admission.is_draining() {
            return Err(HttpFault::Draining);
        }
        self.memory = Some(self.admission.memory.reserve(tenant, 0)?);
        self.permit = Some(self.admission.permits.reserve(tenant, 1)?);
        self.admission.metrics.permits.increment(1.0);
        Ok(())
    }

    /// The tenant of an admitted request.
    pub(crate) fn tenant(&self) -> Option<&Tenant> {
        self.permit.as_ref().map(Reservation::tenant)
    }

    /// The bytes currently accounted to the request.
    pub(crate) fn memory_bytes(&self) -> usize {
        self.memory_bytes
    }

    /// Accounts `bytes` to the request, replacing the previous amount.
    pub(crate) fn set_memory(&mut self, bytes: usize) -> Result<(), HttpFault> {
        if let Some(memory) = &mut self.memory {
            // Rounding down leaves the first unit free and keeps most calls off the quota's lock.
            let total = bytes + self.body_bytes;
            memory.resize(total - total % BYTES_PER_PERMIT)?;
        }
        self.memory_bytes = bytes;
        Ok(())
    }

    /// Keeps a body of `bytes` accounted, on top of later [`Self::set_memory`] calls.
    pub(crate) fn retain_body(&mut self, bytes: usize) {
        self.body_bytes = bytes;
    }

    /// Size of the retained request body.
    pub(crate) fn body_bytes(&self) -> usize {
        self.body_bytes
    }

    /// Returns the retained body's share of the memory budget.
    pub(crate) fn release_body(&mut self) {
        self.body_bytes = 0;
        // Shrinking a reservation cannot fail.
        self.set_memory(self.memory_bytes).ok();
    }

    /// Accounts `bytes` more to the request.
    pub(crate) fn add_memory(&mut self, bytes: usize) -> Result<(), HttpFault> {
        self.set_memory(self.memory_bytes + bytes)
    }

    /// Detaches the memory reservation, for a buffer that outlives the request.
    pub(crate) fn take_memory(&mut self) -> Option<Reservation> {
        self.memory.take()
    }

    /// Says how the request ended.
    pub(crate) fn settle(&mut self, outcome: Outcome) {
        self.verdict = Some(outcome);
    }

    /// When it arrived.
    pub(crate) fn since(&self) -> Instant {
        self.since
    }

    /// The handles to measure it with.
    pub(crate) fn metrics(&self) -> &GatewayMetrics {
        &self.admission.metrics
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        let metrics = &self.admission.metrics;
        if self.permit.take().is_some() {
            metrics.permits.decrement(1.0);
        }
        let outcome = self.verdict.unwrap_or(Outcome::Cancelled);
        if outcome == Outcome::Cancelled {
            metrics.cancelled.increment(1);
        }
        metrics.count(self.route, outcome);
        metrics.in_flight.decrement(1.0);
        self.admission.in_flight.send_modify(|count| *count -= 1);
    }
}
