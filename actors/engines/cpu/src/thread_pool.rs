//! Fork-join thread pool shared by all engines of a model.
//!
//! Engines acquire the whole pool for one step, in FIFO order, so cores are never oversubscribed.
//! The calling thread also runs tasks. Idle threads spin briefly, then park. A panicking task fails
//! its job but leaves the pool usable.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicPtr, AtomicU64, AtomicUsize, Ordering, fence};
use std::thread;
use std::thread::JoinHandle;

use parking_lot::{Condvar, Mutex};
use starling_engine::interface::stall::{CHECK_INTERVAL, report_progress};
use thiserror::Error;

/// Spins of an idle thread before it parks: about 50 µs, longer than any pause between the jobs of
/// one engine step.
const SPINS_BEFORE_PARK: u32 = 3_000;
/// Spins between yields while the calling thread waits for a job to finish. Yielding lets a
/// descheduled worker thread run.
const SPINS_BEFORE_YIELD: u32 = 500;

/// A task panicked, so the job's results are invalid.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
#[error("a compute task panicked")]
pub(crate) struct TaskPanicked;

/// Closure called once per task with `(thread index, task index)`.
type Job<'a> = dyn Fn(usize, usize) + Sync + 'a;

/// State shared with the worker threads, which may wake after a job has finished.
#[derive(Default)]
struct PoolState {
    /// Task count in the upper 32 bits and next task index in the lower. Sharing one atomic
    /// prevents a late thread from pairing one job's index with another job's count.
    state: AtomicU64,
    /// Address of the `&Job` on the stack of the thread in [`PoolGuard::run`].
    job: AtomicPtr<()>,
    finished: AtomicUsize,
    /// Jobs started since the pool was created.
    jobs_started: AtomicU64,
    panicked: AtomicBool,
    stopping: AtomicBool,
    parked: AtomicUsize,
    queue: Mutex<FifoLock>,
    released: Condvar,
}

/// Ticket lock that grants the pool in arrival order.
#[derive(Default)]
struct FifoLock {
    next: u64,
    serving: u64,
}

/// Dropping the pool stops and joins its threads.
#[derive(derive_more::Debug)]
#[debug("ThreadPool({} threads)", self.num_threads())]
pub(crate) struct ThreadPool {
    shared: Arc<PoolState>,
    threads: Vec<JoinHandle<()>>,
}

impl ThreadPool {
    /// `num_threads` includes the caller, and 0 means one per core. The pool is smaller if spawning
    /// fails.
    pub(crate) fn new(num_threads: usize) -> Self {
        let num_threads = match num_threads {
            0 => thread::available_parallelism().map_or(1, usize::from),
            requested => requested,
        };
        let shared = Arc::new(PoolState::default());
        let threads = (1..num_threads).map_while(|index| {
            let shared = Arc::clone(&shared);
            let spawned = thread::Builder::new().name(format!("compute-{index}")).spawn(move || shared.worker_loop(index));
            spawned.inspect_err(|error| tracing::warn!(%error, "failed to spawn compute thread; continuing with fewer threads")).ok()
        });
        let threads = threads.collect();
        Self { shared, threads }
    }

    /// Number of threads that run tasks, including the calling thread.
    pub(crate) fn num_threads(&self) -> usize {
        self.threads.len() + 1
    }

    /// Blocks until the caller has exclusive use of the pool.
    pub(crate) fn acquire(&self) -> PoolGuard<'_> {
        let mut queue = self.shared.queue.lock();
        let position = queue.next;
        queue.next += 1;
        while queue.serving != position {
            let jobs_before = self.shared.jobs_started.load(Ordering::Relaxed);
            self.shared.released.wait_for(&mut queue, CHECK_INTERVAL);
            // The engine that holds the pool is still starting jobs. Report progress so that the
            // stall watchdog does not treat this waiting engine as hung.
            if self.shared.jobs_started.load(Ordering::Relaxed) != jobs_before {
                report_progress();
            }
        }
        PoolGuard { pool: self }
    }
}

impl Drop for ThreadPool {
    fn drop(&mut self) {
        self.shared.stopping.store(true, Ordering::SeqCst);
        for thread in self.threads.drain(..) {
            thread.thread().unpark();
            if thread.join().is_err() {
                tracing::error!("compute thread panicked");
            }
        }
    }
}

/// A model's current pool. A hung engine never drops its [`PoolGuard`], so recovery needs a new
/// pool.
#[derive(Debug)]
pub(crate) struct ReplaceablePool(Mutex<Arc<ThreadPool>>);

impl ReplaceablePool {
    pub(crate) fn new(pool: ThreadPool) -> Self {
        Self(Mutex::new(Arc::new(pool)))
    }

    pub(crate) fn current(&self) -> Arc<ThreadPool> {
        self.0.lock().clone()
    }

    /// Starts new threads. The old ones exit when the last step that uses them returns.
    pub(crate) fn replace(&self) {
        let mut pool = self.0.lock();
        *pool = Arc::new(ThreadPool::new(pool.num_threads()));
    }
}

/// Exclusive access to the pool for one engine step.
pub(crate) struct PoolGuard<'a> {
    pool: &'a ThreadPool,
}

impl Drop for PoolGuard<'_> {
    fn drop(&mut self) {
        self.pool.shared.queue.lock().serving += 1;
        self.pool.shared.released.notify_all();
    }
}

impl PoolGuard<'_> {
    pub(crate) fn num_threads(&self) -> usize {
        self.pool.num_threads()
    }

    /// Runs `job` once for every task index below `tasks`, each on some thread; returns when all
    /// are done.
    ///
    /// Takes `&mut self` because the pool stores a single job pointer: a nested or concurrent call
    /// would overwrite it and leave it dangling.
    pub(crate) fn run(&mut self, tasks: usize, job: &Job<'_>) -> Result<(), TaskPanicked> {
        let shared = &*self.pool.shared;
        shared.jobs_started.fetch_add(1, Ordering::Relaxed);
        report_progress();

        if tasks <= 1 || self.pool.threads.is_empty() {
            let run_inline = || (0..tasks).for_each(|task| job(0, task));
            return catch_unwind(AssertUnwindSafe(run_inline)).map_err(|_| TaskPanicked);
        }
        assert!(
            tasks < u32::MAX as usize / 2,
            "a job's task count must fit in 31 bits"
        );

        shared.finished.store(0, Ordering::Relaxed);
        shared.panicked.store(false, Ordering::Relaxed);
        let job_ptr: *const &Job<'_> = &job;
        shared
            .job
            .store(job_ptr.cast_mut().cast(), Ordering::Relaxed);

        shared.state.store((tasks as u64) << 32, Ordering::Release);
        fence(Ordering::SeqCst);
        if shared.parked.load(Ordering::SeqCst) > 0 {
            for handle in &self.pool.threads {
                handle.thread().unpark();
            }
        }

        shared.run_tasks(0);
        let mut spins = 0u32;
        while shared.finished.load(Ordering::Acquire) < tasks {
            spins += 1;
            if spins.is_multiple_of(SPINS_BEFORE_YIELD) {
                thread::yield_now()
            } else {
                std::hint::spin_loop()
            }
        }

        if shared.panicked.load(Ordering::Relaxed) {
            Err(TaskPanicked)
        } else {
            Ok(())
        }
    }
}

impl PoolState {
    fn has_work(&self) -> bool {
        let state = self.state.load(Ordering::SeqCst);
        (state & 0xFFFF_FFFF) < state >> 32
    }

    /// Computes tasks of the current job until none is left to start.
    fn run_tasks(&self, index: usize) {
        while self.has_work() {
            let state = self.state.fetch_add(1, Ordering::AcqRel);
            let tasks = state >> 32;
            let task = state & 0xFFFF_FFFF;
            if task >= tasks {
                return;
            }
            let job_ptr: *const &Job<'_> = self.job.load(Ordering::Relaxed).cast_const().cast();
            // SAFETY: this task is claimed but unfinished, so `PoolGuard::run` has not returned and
            // the reference on its stack is alive. The pointer was stored before `state`, which was
            // read with acquire ordering.
            let job: &Job<'_> = unsafe { *job_ptr };
            if catch_unwind(AssertUnwindSafe(|| job(index, task as usize))).is_err() {
                self.panicked.store(true, Ordering::Relaxed);
            }
            self.finished.fetch_add(1, Ordering::Release);
        }
    }

    fn worker_loop(&self, index: usize) {
        while !self.stopping.load(Ordering::SeqCst) {
            self.run_tasks(index);
            let found_work = (0..SPINS_BEFORE_PARK).any(|_| {
                std::hint::spin_loop();
                self.has_work()
            });
            if found_work {
                continue;
            }
            self.parked.fetch_add(1, Ordering::SeqCst);
            fence(Ordering::SeqCst);
            // Recheck after publishing `parked`: a concurrent job is either seen here or unparks
            // this thread.
            if !self.has_work() && !self.stopping.load(Ordering::SeqCst) {
                thread::park();
            }
            self.parked.fetch_sub(1, Ordering::SeqCst);
        }
    }
}

#[cfg(test)]
mod tests {
    use starling_engine::interface::stall::Heartbeat;

    use super::*;

    #[test]
    fn long_step_reports_progress_for_running_and_waiting_engines() {
        let pool = ThreadPool::new(1);
        let running = Heartbeat::default();
        let waiting = Heartbeat::default();
        running.attach_to_current_thread();
        thread::scope(|scope| {
            let mut guard = pool.acquire();
            scope.spawn(|| {
                waiting.attach_to_current_thread();
                drop(pool.acquire());
            });
            while waiting.count() == 0 {
                guard.run(1, &|_, _| thread::yield_now()).unwrap();
            }
        });
        assert!(running.count() > 0);
    }

    #[test]
    fn replaced_pool_runs_while_a_hung_engine_holds_the_old_one() {
        let pool = ReplaceablePool::new(ThreadPool::new(2));
        let old = pool.current();
        let _hung = old.acquire();
        pool.replace();
        assert_eq!(pool.current().acquire().run(4, &|_, _| {}), Ok(()));
    }

    #[test]
    fn each_task_runs_once_for_any_thread_count() {
        for num_threads in [1, 2, 5] {
            let pool = ThreadPool::new(num_threads);
            let mut guard = pool.acquire();
            for round in 0..if cfg!(miri) { 20 } else { 300usize } {
                let tasks = round % 17;
                let counts: Vec<AtomicUsize> = (0..tasks).map(|_| AtomicUsize::new(0)).collect();
                guard
                    .run(tasks, &|_, task| {
                        counts[task].fetch_add(1, Ordering::Relaxed);
                    })
                    .unwrap();
                assert!(
                    counts
                        .iter()
                        .all(|count| count.load(Ordering::Relaxed) == 1),
                    "{num_threads} threads, round {round}"
                );
            }
        }
    }

    #[test]
    fn task_panic_fails_only_its_job() {
        let pool = ThreadPool::new(2);
        let mut guard = pool.acquire();
        let job = |_: usize, task: usize| assert!(task != 3, "injected panic in task 3");
        assert_eq!(guard.run(8, &job), Err(TaskPanicked));
        assert_eq!(guard.run(3, &job), Ok(()));
    }

    #[test]
    fn pool_access_is_exclusive() {
        let pool = ThreadPool::new(2);
        let total = AtomicUsize::new(0);
        thread::scope(|scope| {
            for _ in 0..4 {
                scope.spawn(|| {
                    for _ in 0..50 {
                        let mut guard = pool.acquire();
                        let before = total.load(Ordering::Relaxed);
                        guard
                            .run(4, &|_, _| {
                                total.fetch_add(1, Ordering::Relaxed);
                            })
                            .unwrap();
                        assert_eq!(
                            total.load(Ordering::Relaxed),
                            before + 4,
                            "two guards were held at once"
                        );
                    }
                });
            }
        });
    }
}
