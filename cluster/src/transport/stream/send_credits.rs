//! Sender-side flow-control credits and cancellation state for one stream direction.

use std::sync::{Arc, OnceLock};

use tokio::sync::{Notify, Semaphore, TryAcquireError};

use super::gauges::CreditGauge;
use super::window::FlowWindow;
use super::{Context, StreamError};

#[derive(Debug)]
pub(crate) struct SendCredits {
    /// One permit per free byte of the receiver's window.
    available: Semaphore,
    window: FlowWindow,
    stop_reason: OnceLock<StreamError>,
    stopped: Notify,
    gauge: CreditGauge,
}

impl SendCredits {
    pub(crate) fn new(context: &Context, window: FlowWindow) -> Arc<Self> {
        let available = Semaphore::new(window.size() as usize);
        let gauge = CreditGauge::new(context);
        Arc::new(Self {
            available,
            window,
            stop_reason: OnceLock::new(),
            stopped: Notify::new(),
            gauge,
        })
    }

    pub(crate) fn cost(&self, len: usize) -> u32 {
        self.window.cost(len)
    }

    pub(crate) fn try_acquire(&self, cost: u32) -> Result<CreditPermit<'_>, TryAcquireError> {
        self.available
            .try_acquire_many(cost)
            .map(tokio::sync::SemaphorePermit::forget)?;
        Ok(CreditPermit { owner: self, cost })
    }

    /// Waits for `cost` credits. Waiters are served in FIFO order.
    pub(crate) async fn acquire(&self, cost: u32) -> Result<CreditPermit<'_>, StreamError> {
        match self.available.acquire_many(cost).await {
            Ok(permit) => permit.forget(),
            Err(_) => return Err(self.stop_error()),
        }
        Ok(CreditPermit { owner: self, cost })
    }

    /// Adds returned credits, capped at the outstanding amount so that a peer cannot inflate the
    /// window.
    pub(crate) fn grant(&self, amount: u32) {
        let outstanding =
            (self.window.size() as usize).saturating_sub(self.available.available_permits());
        let amount = (amount as usize).min(outstanding);
        self.gauge.record_credit(amount);
        self.available.add_permits(amount);
    }

    /// Stops the sender. Only the first reason is kept.
    pub(crate) fn stop(&self, reason: StreamError) {
        self.stop_reason.set(reason).ok();
        self.available.close();
        self.stopped.notify_waiters();
    }

    pub(crate) fn stop_reason(&self) -> Option<&StreamError> {
        self.stop_reason.get()
    }

    pub(crate) fn stop_error(&self) -> StreamError {
        self.stop_reason
            .get()
            .cloned()
            .unwrap_or(StreamError::Cancelled)
    }

    pub(crate) async fn wait_stopped(&self) -> StreamError {
        loop {
            // Register before checking to avoid a lost wakeup.
            let stopped = self.stopped.notified();
            if let Some(reason) = self.stop_reason.get() {
                return reason.clone();
            }
            stopped.await;
        }
    }

    pub(crate) fn on_sender_dropped(&self) {
        self.gauge.release_all();
    }
}

/// Acquired credits, released on drop unless spent.
#[derive(Debug)]
pub(crate) struct CreditPermit<'a> {
    owner: &'a SendCredits,
    cost: u32,
}

impl CreditPermit<'_> {
    /// Consumes the credits. The receiver returns them after reading the frame.
    pub(crate) fn spend(self) {
        self.owner.gauge.record_sent(self.cost as usize);
        std::mem::forget(self);
    }
}

impl Drop for CreditPermit<'_> {
    fn drop(&mut self) {
        self.owner.available.add_permits(self.cost as usize);
    }
}
