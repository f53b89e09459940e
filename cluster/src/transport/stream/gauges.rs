//! RAII guards that return stream gauges to zero however a stream ends.

use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};

use metrics::Gauge;
use starling_metrics::Metric;

use super::Context;

/// Counts a stream as open until both halves are dropped.
#[derive(derive_more::Debug)]
#[debug("OpenGuard")]
pub(crate) struct OpenGuard(Gauge);

impl OpenGuard {
    pub(crate) fn new(context: &Context) -> Arc<Self> {
        let name = if context.subscription {
            Metric::SubscriptionsOpen
        } else {
            Metric::StreamsOpen
        };
        let gauge = metrics::gauge!(name.name());
        gauge.increment(1.0);
        Arc::new(Self(gauge))
    }
}

impl Drop for OpenGuard {
    fn drop(&mut self) {
        self.0.decrement(1.0);
    }
}

/// Tracks the flow-control credit, in bytes, that a sender has spent and not yet regained.
/// Subscriptions (long-lived internal streams) are excluded.
#[derive(derive_more::Debug)]
#[debug("CreditGauge({})", self.outstanding.load(Ordering::Relaxed))]
pub(crate) struct CreditGauge {
    gauge: Option<Gauge>,
    outstanding: AtomicI64,
}

impl CreditGauge {
    pub(crate) fn new(context: &Context) -> Self {
        let gauge = (!context.subscription)
            .then(|| metrics::gauge!(Metric::StreamCreditBytesOutstanding.name()));
        Self {
            gauge,
            outstanding: AtomicI64::new(0),
        }
    }

    #[allow(clippy::cast_precision_loss)] // bounded by the window size
    pub(crate) fn record_sent(&self, amount: usize) {
        if let Some(gauge) = &self.gauge {
            self.outstanding
                .fetch_add(i64::try_from(amount).unwrap_or(i64::MAX), Ordering::Relaxed);
            gauge.increment(amount as f64);
        }
    }

    /// Subtracts returned credits. Saturates at zero because credits can arrive after
    /// [`Self::release_all`].
    pub(crate) fn record_credit(&self, amount: usize) {
        if self.gauge.is_none() {
            return;
        }
        let amount = i64::try_from(amount).unwrap_or(i64::MAX);
        let subtract = |outstanding: i64| Some((outstanding - amount).max(0));
        let previous = self
            .outstanding
            .try_update(Ordering::Relaxed, Ordering::Relaxed, subtract);
        self.release(previous.unwrap_or(0).min(amount));
    }

    pub(crate) fn release_all(&self) {
        self.release(self.outstanding.swap(0, Ordering::Relaxed));
    }

    #[allow(clippy::cast_precision_loss)] // bounded by the window size
    fn release(&self, amount: i64) {
        if let Some(gauge) = &self.gauge
            && amount > 0
        {
            gauge.decrement(amount as f64);
        }
    }
}

impl Drop for CreditGauge {
    fn drop(&mut self) {
        self.release_all();
    }
}
