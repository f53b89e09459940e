//! The tokenizer pool: runs parsing, template rendering, tokenization and serialization off the
//! async runtime.
//!
//! A job waits first for a permit from its tenant's semaphore and then, in FIFO order, for a
//! thread. One tenant's backlog therefore never queues ahead of another tenant. Admission control
//! bounds the number of waiting jobs.

use std::collections::HashMap;
use std::sync::{Arc, Weak};

use parking_lot::Mutex;
use starling_platform::thread::spawn_blocking;
use starling_protocol::generate::GenerateError;
use tokio::sync::Semaphore;

use crate::error::RequestError;
use crate::tenant_capacity::Tenant;

/// Jobs up to this size run on the calling task, because a thread handoff would cost more than the
/// job.
const MAX_INLINE_BYTES: usize = 8 * 1024;

/// A bounded pool of blocking threads with a per-tenant share.
#[derive(Debug)]
pub(crate) struct TokenizerPool {
    size: usize,
    threads: Arc<Semaphore>,
    tenants: Mutex<HashMap<Arc<str>, Weak<Semaphore>>>,
}

impl TokenizerPool {
    /// A pool of `threads` threads; 0 means one per core, and at least two.
    pub(crate) fn new(threads: usize) -> Self {
        let cores = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
        let size = if threads == 0 { cores.max(2) } else { threads };
        Self {
            size,
            threads: Arc::new(Semaphore::new(size)),
            tenants: Mutex::default(),
        }
    }

    /// Runs a job that processes about `bytes` of data. `tenant` is `None` for shared work such as
    /// loading a tokenizer.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        tenant: Option<&Tenant>,
        bytes: usize,
        job: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, RequestError> {
        if bytes <= MAX_INLINE_BYTES {
            return Ok(job());
        }
        // The semaphores are never closed.
        let tenant_permit = match tenant.filter(|tenant| tenant.share_percent < 100) {
            Some(tenant) => self.tenant_semaphore(tenant).acquire_owned().await.ok(),
            None => None,
        };
        let thread_permit = self.threads.clone().acquire_owned().await.ok();
        // The job owns the permits because it keeps running when its request is cancelled.
        let task = spawn_blocking(move || {
            let _permits = (thread_permit, tenant_permit);
            job()
        });
        task.await
            .map_err(|_| GenerateError::Internal("a tokenizer pool job panicked".to_owned()).into())
    }

    fn tenant_semaphore(&self, tenant: &Tenant) -> Arc<Semaphore> {
        let mut tenants = self.tenants.lock();
        if let Some(semaphore) = tenants.get(&tenant.name).and_then(Weak::upgrade) {
            return semaphore;
        }
        tenants.retain(|_, semaphore| semaphore.strong_count() > 0);
        let semaphore = Arc::new(Semaphore::new(
            tenant.share_of(self.size).min(self.size - 1).max(1),
        ));
        tenants.insert(tenant.name.clone(), Arc::downgrade(&semaphore));
        semaphore
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;
    use std::time::Duration;

    use super::*;

    #[tokio::test]
    async fn one_tenants_backlog_leaves_a_thread_for_another_tenant() {
        let pool = TokenizerPool::new(2);
        let [noisy, quiet] = ["noisy", "quiet"].map(|name| Tenant {
            name: name.into(),
            share_percent: 50,
        });
        let mut backlog = Vec::new();
        for _ in 0..4 {
            let (release, blocked) = mpsc::channel::<()>();
            let mut job = Box::pin(pool.run(Some(&noisy), usize::MAX, move || blocked.recv()));
            assert!(futures::poll!(&mut job).is_pending());
            backlog.push((release, job));
        }
        let job = pool.run(Some(&quiet), usize::MAX, || 7);
        assert_eq!(
            tokio::time::timeout(Duration::from_secs(30), job).await,
            Ok(Ok(7))
        );
    }
}
