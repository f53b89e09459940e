//! The tokenizer pool: runs parsing, template rendering, tokenization and serialization off the
//! async runtime.
//!
//! A job waits first for a permit from its tenant's semaphore and then, in FIFO order, for a
//! thread. One tenant's backlog therefore never queues ahead of another tenant. Admission control
//! bounds the number of waiting jobs, and a cancelled request leaves the queue.
//!
//! What a template or tokenizer costs is up to the model's files, and a regex cannot be interrupted.
//! Such a job therefore also holds a permit for its tenant and model. If it runs long, it keeps
//! only that one, so that it delays no other model.

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use starling_platform::thread::spawn_blocking;
use starling_protocol::generate::GenerateError;
use starling_protocol::model::ModelCard;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};
use tokio::time::timeout;

use crate::admit::admission::AdmissionPermit;
use crate::chat::render::{PromptError, WorkBudget};
use crate::error::{HttpError, RequestError};
use crate::limits::tenant_capacity::Tenant;

/// Jobs up to this size run on the calling task, because a thread handoff would cost more than the
/// job.
const MAX_INLINE_BYTES: usize = 8 * 1024;
/// After this time, a model's job stops counting against other models.
const LONG_JOB: Duration = Duration::from_secs(2);
const JOB_TIMEOUT: Duration = Duration::from_secs(60);

/// The jobs that share a semaphore.
#[derive(Debug, PartialEq, Eq, Hash)]
struct JobClass {
    tenant: Option<Arc<str>>,
    bundle_digest: Option<String>,
}

/// A bounded pool of blocking threads with a per-tenant share.
#[derive(Debug)]
pub(crate) struct TokenizerPool {
    size: usize,
    threads: Arc<Semaphore>,
    classes: Mutex<HashMap<JobClass, Weak<Semaphore>>>,
}

impl TokenizerPool {
    /// A pool of `threads` threads; 0 means one per core, and at least two.
    pub(crate) fn new(threads: usize) -> Self {
        let cores = std::thread::available_parallelism().map_or(1, std::num::NonZero::get);
        let size = if threads == 0 { cores.max(2) } else { threads };
        Self {
            size,
            threads: Arc::new(Semaphore::new(size)),
            classes: Mutex::default(),
        }
    }

    /// Runs a job whose cost is linear in about `bytes` of data.
    pub(crate) async fn run<T: Send + 'static>(
        &self,
        tenant: Option<&Tenant>,
        bytes: usize,
        job: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, RequestError> {
        if bytes <= MAX_INLINE_BYTES {
            return Ok(job());
        }
        let permits = self.acquire_thread(tenant).await;
        // The job owns the permits because it keeps running when its request is cancelled.
        let task = spawn_blocking(move || {
            let _permits = permits;
            job()
        });
        task.await
            .map_err(|_| GenerateError::Internal("a tokenizer pool job panicked".to_owned()).into())
    }

    /// Runs a job that uses a model's template or tokenizer, within the request's share of memory.
    /// `permit` is `None` for loading them, which serves all tenants.
    pub(crate) async fn run_for_model<T: Send + 'static>(
        &self,
        permit: Option<&AdmissionPermit>,
        card: &ModelCard,
        job: impl FnOnce(&WorkBudget) -> T + Send + 'static,
    ) -> Result<T, RequestError> {
        let tenant = permit.and_then(AdmissionPermit::tenant);
        let model_permit = self.acquire(tenant, Some(&card.bundle_digest)).await;
        let thread_permits = self.acquire_thread(tenant).await;

        let budget = permit.map(AdmissionPermit::work_budget).unwrap_or_default();
        let _cancel = budget.cancel_on_drop();
        let job_budget = budget.clone();
        let (sender, output) = oneshot::channel();
        let task = spawn_blocking(move || {
            let _permit = model_permit;
            sender.send(job(&job_budget)).ok();
        });
        #[expect(
            clippy::disallowed_methods,
            reason = "the permits must outlive a cancelled request, and the task has a timeout"
        )]
        tokio::spawn(async move {
            let _permits = thread_permits;
            timeout(LONG_JOB, task).await.ok();
        });

        let output = timeout(JOB_TIMEOUT, output).await;
        let output = output.map_err(|_| PromptError::TimeLimit(JOB_TIMEOUT))?;
        if let Some(error) = budget.refusal() {
            return Err(HttpError::Quota(error).into());
        }
        Ok(output.map_err(|_| PromptError::Model {
            part: "tokenizer or chat template",
            reason: "it caused a panic".to_owned(),
        })?)
    }

    async fn acquire_thread(&self, tenant: Option<&Tenant>) -> [Option<OwnedSemaphorePermit>; 2] {
        let tenant_permit = match tenant.filter(|tenant| tenant.share_percent < 100) {
            Some(tenant) => self.acquire(Some(tenant), None).await,
            None => None,
        };
        let thread_permit = self.threads.clone().acquire_owned().await.ok();
        [thread_permit, tenant_permit]
    }

    async fn acquire(
        &self,
        tenant: Option<&Tenant>,
        bundle_digest: Option<&str>,
    ) -> Option<OwnedSemaphorePermit> {
        let class = JobClass {
            tenant: tenant.map(|tenant| tenant.name.clone()),
            bundle_digest: bundle_digest.map(str::to_owned),
        };
        let permits = match tenant {
            Some(tenant) if tenant.share_percent == 100 => self.size,
            Some(tenant) => tenant.share_of(self.size).min(self.size - 1).max(1),
            None => 1,
        };
        // The semaphores are never closed.
        self.semaphore(class, permits).acquire_owned().await.ok()
    }

    fn semaphore(&self, class: JobClass, permits: usize) -> Arc<Semaphore> {
        let mut classes = self.classes.lock();
        if let Some(semaphore) = classes.get(&class).and_then(Weak::upgrade) {
            return semaphore;
        }
        classes.retain(|_, semaphore| semaphore.strong_count() > 0);
        let semaphore = Arc::new(Semaphore::new(permits));
        classes.insert(class, Arc::downgrade(&semaphore));
        semaphore
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;
    use crate::Limits;
    use crate::admit::admission::AdmissionController;
    use crate::fixtures::HANG_TIMEOUT;
    use crate::fixtures::cluster::card;
    use crate::metrics::Route;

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

    fn admitted() -> AdmissionPermit {
        let mut permit = AdmissionController::new(&Limits::default()).begin_request(Route::Chat);
        let tenant = Tenant {
            name: "only".into(),
            share_percent: 100,
        };
        permit.admit(&tenant).unwrap();
        permit
    }

    #[tokio::test(start_paused = true)]
    async fn stuck_model_fails_and_leaves_the_threads_to_other_models() {
        let pool = TokenizerPool::new(1);
        let permit = admitted();
        let healthy = card("m", 16);
        let stuck = ModelCard {
            bundle_digest: "stuck".into(),
            ..healthy.clone()
        };
        let (_release, blocked) = mpsc::channel::<()>();
        let mut first =
            Box::pin(pool.run_for_model(Some(&permit), &stuck, move |_| blocked.recv()));
        assert!(futures::poll!(&mut first).is_pending());
        let mut second = Box::pin(pool.run_for_model(Some(&permit), &stuck, |_| ()));
        assert!(futures::poll!(&mut second).is_pending());

        tokio::task::yield_now().await;
        tokio::time::advance(JOB_TIMEOUT).await;

        assert_eq!(first.await, Err(PromptError::TimeLimit(JOB_TIMEOUT).into()));
        assert_eq!(
            pool.run_for_model(Some(&permit), &healthy, |_| 7).await,
            Ok(7)
        );
        assert!(futures::poll!(&mut second).is_pending());
    }

    #[tokio::test]
    async fn cancellation_stops_a_running_job_and_drops_a_queued_one() {
        let pool = TokenizerPool::new(1);
        let permit = admitted();
        let card = card("m", 16);
        let spin = |budget: &WorkBudget| {
            while budget.check().is_ok() {
                std::thread::yield_now();
            }
        };
        let (started, has_started) = mpsc::channel();
        let mut running = Box::pin(pool.run_for_model(Some(&permit), &card, spin));
        let mut queued =
            Box::pin(pool.run_for_model(Some(&permit), &card, move |_| started.send(())));
        assert!(futures::poll!(&mut running).is_pending());
        assert!(futures::poll!(&mut queued).is_pending());

        drop((queued, running));

        let next = pool.run_for_model(Some(&permit), &card, |_| 7);
        assert_eq!(timeout(HANG_TIMEOUT, next).await, Ok(Ok(7)));
        assert_eq!(
            has_started.try_recv(),
            Err(mpsc::TryRecvError::Disconnected)
        );
    }
}
