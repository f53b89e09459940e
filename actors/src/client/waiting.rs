//! Counts the requests that wait on this node, and so are in no router's or worker's queue.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use starling_metrics::Metric;

/// The number of requests that wait for a model or for another attempt. Clones share it.
#[derive(Debug, Clone, Default)]
pub struct WaitingRequests(Arc<AtomicU64>);

impl WaitingRequests {
    /// Returns the current number.
    pub fn count(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }

    /// Counts one request until the guard is dropped.
    pub fn enter(&self) -> impl Send + use<> {
        self.0.fetch_add(1, Ordering::Relaxed);
        metrics::gauge!(Metric::GatewayRequestsWaiting.name()).increment(1);
        WaitGuard(self.0.clone())
    }
}

struct WaitGuard(Arc<AtomicU64>);

impl Drop for WaitGuard {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
        metrics::gauge!(Metric::GatewayRequestsWaiting.name()).decrement(1);
    }
}
