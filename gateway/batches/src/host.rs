//! What the batches on one gateway share: the way to run a line, and the bounds on running ones.

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use sha2::{Digest, Sha256};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};

use crate::executor::LineExecutor;

/// Each running batch holds a part of its input in memory. A tenant's further batches wait.
const MAX_RUNNING_BATCHES: usize = 4;
/// The inputs that are checked at once, for all tenants. Each takes a thread.
const MAX_VALIDATIONS: usize = 2;
/// One line counts as at most this fraction of the lines in flight, so that others run while it waits.
const LINE_FRACTION: u32 = 8;

/// Bounds on what files and batches take of one gateway.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Limits {
    /// The space for one tenant's files in one store.
    pub tenant_bytes: u64,
    /// The lines of all batches that may be in flight.
    pub max_running_lines: u32,
    /// A line in flight counts once more for each multiple of this size.
    pub bytes_per_running_line: usize,
    /// The longest line.
    pub max_line_bytes: usize,
}

#[derive(derive_more::Debug)]
#[debug("Host({limits:?})")]
pub(crate) struct Host {
    pub(crate) limits: Limits,
    executor: watch::Sender<Option<Arc<dyn LineExecutor>>>,
    validations: Arc<Semaphore>,
    running_lines: Arc<Semaphore>,
    /// By tenant.
    running_batches: Mutex<HashMap<String, Weak<Semaphore>>>,
}

/// Keeps an executor in use until it is dropped.
#[derive(Debug)]
#[must_use]
pub struct ExecutorGuard(Arc<Host>);

impl Drop for ExecutorGuard {
    fn drop(&mut self) {
        self.0.executor.send_replace(None);
    }
}

impl Host {
    pub(crate) fn new(limits: Limits) -> Arc<Self> {
        Arc::new(Self {
            limits,
            executor: watch::Sender::new(None),
            validations: Arc::new(Semaphore::new(MAX_VALIDATIONS)),
            running_lines: Arc::new(Semaphore::new(limits.max_running_lines as usize)),
            running_batches: Mutex::default(),
        })
    }

    pub(crate) fn set_executor(self: &Arc<Self>, executor: Arc<dyn LineExecutor>) -> ExecutorGuard {
        self.executor.send_replace(Some(executor));
        ExecutorGuard(self.clone())
    }

    /// Waits while the gateway's server starts or restarts. The batch's expiry bounds this wait and
    /// those below.
    pub(crate) async fn executor(&self) -> Arc<dyn LineExecutor> {
        let mut executor = self.executor.subscribe();
        let current = executor.wait_for(Option::is_some).await;
        let current = current.ok().and_then(|current| current.clone());
        current.expect("the sender outlives this call")
    }

    pub(crate) async fn admit_batch(&self, tenant: &str) -> OwnedSemaphorePermit {
        let semaphore = {
            let mut tenants = self.running_batches.lock();
            tenants.retain(|_, semaphore| semaphore.strong_count() > 0);
            let entry = tenants.entry(tenant.to_owned()).or_default();
            let semaphore = entry.upgrade();
            let semaphore =
                semaphore.unwrap_or_else(|| Arc::new(Semaphore::new(MAX_RUNNING_BATCHES)));
            *entry = Arc::downgrade(&semaphore);
            semaphore
        };
        acquire(&semaphore, 1).await
    }

    pub(crate) async fn admit_validation(&self) -> OwnedSemaphorePermit {
        acquire(&self.validations, 1).await
    }

    /// Returns how many lines one of this size counts as.
    pub(crate) fn line_weight(&self, num_bytes: usize) -> u32 {
        let weight = 1 + num_bytes / self.limits.bytes_per_running_line;
        weight.min(self.limits.max_running_lines.div_ceil(LINE_FRACTION) as usize) as u32
    }

    pub(crate) async fn admit_line(&self, weight: u32) -> OwnedSemaphorePermit {
        acquire(&self.running_lines, weight).await
    }
}

pub(crate) async fn acquire(semaphore: &Arc<Semaphore>, count: u32) -> OwnedSemaphorePermit {
    let permit = semaphore.clone().acquire_many_owned(count).await;
    permit.expect("no semaphore is ever closed")
}

/// Returns the key of a tenant's inventory. Keys show in listings of actors, which names must not.
pub(crate) fn tenant_key(tenant: &str) -> String {
    hex::encode(&Sha256::digest(tenant)[..16])
}
