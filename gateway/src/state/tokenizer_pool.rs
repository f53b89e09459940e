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
//!
//! Waking a thread costs about as much as a short chat. So a thread that has finished a short job
//! also runs those that wait for the same tenant and model, for up to [`TIME_SLICE`].

use std::collections::{HashMap, VecDeque};
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use futures::future::select;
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
/// How long after its start a thread takes further jobs, while other tenants and models wait.
const TIME_SLICE: Duration = Duration::from_millis(2);

/// The jobs that share a semaphore.
#[derive(Debug, PartialEq, Eq, Hash)]
struct JobClass {
    tenant: Option<Arc<str>>,
    bundle_digest: Option<String>,
}

/// A job that no thread has started yet. Dropping it cancels it.
type PendingJob = Mutex<Option<Box<dyn FnOnce() + Send>>>;

/// The jobs of one class that wait for their permits, oldest first.
#[derive(Debug, Default)]
struct Backlog(Mutex<VecDeque<Weak<PendingJob>>>);

impl Backlog {
    fn push(&self, job: &Arc<PendingJob>) {
        let mut jobs = self.0.lock();
        // A job that has got its own thread, or was cancelled, leaves its entry behind.
        if jobs.len() == jobs.capacity() {
            jobs.retain(|job| job.strong_count() > 0);
            // Keeps the cost of these scans constant per job.
            let num_waiting = jobs.len();
            jobs.reserve(num_waiting);
        }
        jobs.push_back(Arc::downgrade(job));
    }

    /// Runs `first`, and then waiting jobs until `time_slice` has passed.
    fn run_from(&self, first: Arc<PendingJob>, time_slice: Duration) {
        let started_at = Instant::now();
        let waiting = std::iter::from_fn(|| {
            let has_time = started_at.elapsed() < time_slice;
            has_time.then(|| self.0.lock().pop_front())?
        });
        std::iter::once(first)
            .chain(waiting.filter_map(|job| job.upgrade()))
            .filter_map(|job| job.lock().take())
            .for_each(|job| job());
    }
}

/// What the jobs of a class share, while any of them runs or waits.
#[derive(Debug)]
struct ClassState {
    permits: Weak<Semaphore>,
    backlog: Arc<Backlog>,
}

/// A bounded pool of blocking threads with a per-tenant share.
#[derive(Debug)]
pub(crate) struct TokenizerPool {
    size: usize,
    threads: Arc<Semaphore>,
    classes: Mutex<HashMap<JobClass, ClassState>>,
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
        let (model_permits, backlog) = self.find_class(tenant, Some(&card.bundle_digest));

        let budget = permit.map(AdmissionPermit::work_budget).unwrap_or_default();
        let _cancel = budget.cancel_on_drop();
        let job_budget = budget.clone();
        let (start_sender, started) = oneshot::channel();
        let (sender, output) = oneshot::channel();
        let job: Arc<PendingJob> = Arc::new(Mutex::new(Some(Box::new(move || {
            start_sender.send(()).ok();
            sender.send(job(&job_budget)).ok();
        }))));
        backlog.push(&job);

        let start_thread = async {
            // The semaphores are never closed.
            let model_permit = model_permits.acquire_owned().await.ok();
            let thread_permits = self.acquire_thread(tenant).await;
            let task = spawn_blocking(move || {
                let _permit = model_permit;
                backlog.run_from(job, TIME_SLICE);
            });
            #[expect(
                clippy::disallowed_methods,
                reason = "the permits must outlive a cancelled request, and the task has a timeout"
            )]
            tokio::spawn(async move {
                let _permits = thread_permits;
                timeout(LONG_JOB, task).await.ok();
            });
        };

        // If another job's thread starts this one first, it needs no permits of its own.
        select(started, Box::pin(start_thread)).await;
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
            Some(tenant) => {
                let (permits, _) = self.find_class(Some(tenant), None);
                permits.acquire_owned().await.ok()
            }
            None => None,
        };
        let thread_permit = self.threads.clone().acquire_owned().await.ok();
        [thread_permit, tenant_permit]
    }

    fn find_class(
        &self,
        tenant: Option<&Tenant>,
        bundle_digest: Option<&str>,
    ) -> (Arc<Semaphore>, Arc<Backlog>) {
        let class = JobClass {
            tenant: tenant.map(|tenant| tenant.name.clone()),
            bundle_digest: bundle_digest.map(str::to_owned),
        };
        let mut classes = self.classes.lock();
        if let Some(state) = classes.get(&class)
            && let Some(permits) = state.permits.upgrade()
        {
            return (permits, state.backlog.clone());
        }

        let permits = Arc::new(Semaphore::new(match tenant {
            Some(tenant) if tenant.share_percent == 100 => self.size,
            Some(tenant) => tenant.share_of(self.size).min(self.size - 1).max(1),
            None => 1,
        }));
        let backlog = Arc::<Backlog>::default();
        let state = ClassState {
            permits: Arc::downgrade(&permits),
            backlog: backlog.clone(),
        };
        classes.retain(|_, state| state.permits.strong_count() > 0);
        classes.insert(class, state);
        (permits, backlog)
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

    /// Adds a job that reports `number` to `backlog`.
    fn add_job(backlog: &Backlog, done: &mpsc::Sender<u32>, number: u32) -> Arc<PendingJob> {
        let done = done.clone();
        let job: Arc<PendingJob> = Arc::new(Mutex::new(Some(Box::new(move || {
            done.send(number).unwrap();
        }))));
        backlog.push(&job);
        job
    }

    #[test]
    fn thread_runs_the_waiting_jobs_in_order_and_skips_cancelled_ones() {
        let backlog = Backlog::default();
        let (done, numbers) = mpsc::channel();
        let [_first, cancelled, own, _last] = [1, 2, 3, 4].map(|n| add_job(&backlog, &done, n));
        drop(cancelled);

        backlog.run_from(own, Duration::MAX);

        assert_eq!(Vec::from_iter(numbers.try_iter()), [3, 1, 4]);
    }

    #[test]
    fn thread_without_time_runs_only_its_own_job_and_entries_do_not_pile_up() {
        let backlog = Backlog::default();
        let (done, numbers) = mpsc::channel();
        let _waiting = add_job(&backlog, &done, 100);

        for number in 0..100 {
            backlog.run_from(add_job(&backlog, &done, number), Duration::ZERO);
        }

        assert!(numbers.try_iter().eq(0..100));
        assert!(backlog.0.lock().len() < 10);
    }

    #[tokio::test(start_paused = true)]
    async fn job_on_another_jobs_thread_has_a_time_limit() {
        let pool = TokenizerPool::new(1);
        let permit = admitted();
        let card = card("m", 16);
        let (permits, backlog) = pool.find_class(permit.tenant(), Some(&card.bundle_digest));
        let _held = permits.acquire_owned().await;

        let (started, has_started) = mpsc::channel();
        let (_release, blocked) = mpsc::channel::<()>();
        let job = move |_: &WorkBudget| started.send(()).map(|()| blocked.recv());
        let mut stuck = Box::pin(pool.run_for_model(Some(&permit), &card, job));
        assert!(futures::poll!(&mut stuck).is_pending());
        std::thread::spawn(move || backlog.run_from(Arc::default(), Duration::MAX));
        has_started.recv().unwrap();

        let result = timeout(2 * JOB_TIMEOUT, stuck).await;
        assert_eq!(result, Ok(Err(PromptError::TimeLimit(JOB_TIMEOUT).into())));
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
