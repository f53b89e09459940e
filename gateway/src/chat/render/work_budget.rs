//! Lets rendering and tokenization reserve their working memory and notice a cancellation.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};

use super::PromptError;
use crate::limits::tenant_capacity::{QuotaError, Reservation};

/// Smaller amounts count as part of the thread, so that small requests are served even when large
/// ones exhaust the memory budget.
const MIN_RESERVED_BYTES: usize = 512 << 10;

/// The resources of one job. The default has no limits.
#[derive(Debug, Clone, Default)]
pub struct WorkBudget(Arc<Shared>);

#[derive(Debug, Default)]
struct Shared {
    /// An empty reservation that names the quota and the tenant.
    memory: Option<Reservation>,
    refusal: OnceLock<QuotaError>,
    is_cancelled: AtomicBool,
}

impl WorkBudget {
    /// Creates a budget that reserves from the same quota, and for the same tenant, as `memory`.
    pub(crate) fn new(memory: Option<&Reservation>) -> Self {
        Self(Arc::new(Shared {
            memory: memory.map(Reservation::sibling),
            ..Shared::default()
        }))
    }

    /// Reserves `bytes` until the result is dropped.
    #[inline]
    pub(crate) fn reserve(&self, bytes: usize) -> Result<Option<Reservation>, PromptError> {
        self.check()?;
        let memory = self.0.memory.as_ref();
        let Some(memory) = memory.filter(|_| bytes >= MIN_RESERVED_BYTES) else {
            return Ok(None);
        };

        let mut reservation = memory.sibling();
        if let Err(error) = reservation.resize(bytes) {
            self.0.refusal.get_or_init(|| error);
            return Err(PromptError::Interrupted);
        }
        Ok(Some(reservation))
    }

    /// Returns why a reservation failed, if one did.
    pub(crate) fn refusal(&self) -> Option<QuotaError> {
        self.0.refusal.get().copied()
    }

    /// Fails once the job is cancelled.
    pub(crate) fn check(&self) -> Result<(), PromptError> {
        if self.0.is_cancelled.load(Ordering::Relaxed) {
            return Err(PromptError::Interrupted);
        }
        Ok(())
    }

    /// Returns a guard that cancels the job.
    pub(crate) fn cancel_on_drop(&self) -> CancelGuard {
        CancelGuard(self.clone())
    }
}

/// Cancels a job when dropped.
#[derive(Debug)]
pub(crate) struct CancelGuard(WorkBudget);

impl Drop for CancelGuard {
    fn drop(&mut self) {
        self.0.0.is_cancelled.store(true, Ordering::Relaxed);
    }
}
