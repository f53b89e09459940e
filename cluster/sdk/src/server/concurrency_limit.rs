//! Concurrency limiting and draining. Each endpoint has a limiter, and a node-wide one supports
//! graceful shutdown.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use starling_cluster::transport::stream::RpcError;
use tokio::sync::Notify;

/// Retry hint for `Overloaded` rejections.
const RETRY_AFTER_MS: u64 = 100;

/// Counts in-flight requests and rejects those over the limit.
#[derive(Debug, Default)]
pub(crate) struct ConcurrencyLimiter {
    in_flight: AtomicUsize,
    closed: AtomicBool,
    idle: Notify,
    max_in_flight: usize,
}

/// Counts as one in-flight request until dropped.
#[derive(Debug)]
pub(crate) struct RequestPermit(Arc<ConcurrencyLimiter>);

impl ConcurrencyLimiter {
    pub(crate) fn new(max_in_flight: usize) -> Arc<Self> {
        Arc::new(Self {
            max_in_flight: max_in_flight.max(1),
            ..Self::default()
        })
    }

    /// Admits a request, or fails with `Draining` or `Overloaded`.
    pub(crate) fn try_acquire(self: &Arc<Self>) -> Result<RequestPermit, RpcError> {
        self.try_acquire_with(false)
    }

    /// Like [`Self::try_acquire`], but `allow_draining` admits the request even after
    /// [`Self::close`].
    pub(crate) fn try_acquire_with(
        self: &Arc<Self>,
        allow_draining: bool,
    ) -> Result<RequestPermit, RpcError> {
        // Increment before checking `closed`, so that a concurrent drain either sees this request
        // or rejects it.
        let previous = self.in_flight.fetch_add(1, Ordering::SeqCst);
        let permit = RequestPermit(self.clone());
        if !allow_draining && self.is_closed() {
            return Err(RpcError::draining("instance is draining"));
        }
        if previous >= self.max_in_flight {
            let error = RpcError::overloaded(format!(
                "concurrency limit of {} requests reached",
                self.max_in_flight
            ));
            return Err(error.retry_after_ms(RETRY_AFTER_MS));
        }
        Ok(permit)
    }

    /// Stops admitting requests.
    pub(crate) fn close(&self) {
        self.closed.store(true, Ordering::SeqCst);
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.closed.load(Ordering::SeqCst)
    }

    pub(crate) fn in_flight(&self) -> usize {
        self.in_flight.load(Ordering::SeqCst)
    }

    /// Waits until no request is in flight.
    pub(crate) async fn wait_idle(&self) {
        loop {
            let mut idle = std::pin::pin!(self.idle.notified());
            // Register before reading the count, to avoid a lost wakeup.
            idle.as_mut().enable();
            if self.in_flight() == 0 {
                return;
            }
            idle.await;
        }
    }
}

impl Drop for RequestPermit {
    fn drop(&mut self) {
        if self.0.in_flight.fetch_sub(1, Ordering::SeqCst) == 1 {
            self.0.idle.notify_waiters();
        }
    }
}

#[cfg(test)]
mod tests {
    use starling_cluster::transport::stream::RpcErrorKind;

    use super::*;

    #[tokio::test]
    async fn rejects_when_full_and_drains_when_closed() {
        let limiter = ConcurrencyLimiter::new(2);
        let first = limiter.try_acquire().unwrap();
        let second = limiter.try_acquire().unwrap();
        assert_eq!(
            limiter.try_acquire().unwrap_err().kind,
            RpcErrorKind::Overloaded
        );
        drop(first);
        let third = limiter.try_acquire().unwrap();
        limiter.close();
        assert_eq!(
            limiter.try_acquire().unwrap_err().kind,
            RpcErrorKind::Draining
        );
        let mut idle = Box::pin(limiter.wait_idle());
        assert!(futures::poll!(&mut idle).is_pending());
        drop((second, third));
        idle.await;
        assert_eq!(limiter.in_flight(), 0);
    }
}
