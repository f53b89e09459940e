//! A single-threaded executor with a virtual clock and seeded scheduling.
//!
//! Ready tasks run in an order that depends only on the seed, not on the order in which they were
//! woken. The clock advances to the next timer when no task is ready.

use std::cell::{Cell, RefCell};
use std::cmp::Reverse;
use std::collections::BinaryHeap;
use std::future::poll_fn;
use std::hash::{DefaultHasher, Hasher};
use std::ops::Range;
use std::pin::Pin;
use std::rc::Rc;
use std::sync::Arc;
use std::task::{Context, Poll, Wake, Waker};
use std::time::{Duration, Instant};

use futures::future::LocalBoxFuture;
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

/// Far more polls than any scenario needs. Exceeding it indicates a busy loop.
const MAX_POLLS: u64 = 2_000_000;

pub(super) type TaskId = usize;

thread_local! {
    static EXECUTOR: RefCell<Executor> = RefCell::new(Executor::new(0));
    static NOW: Cell<Duration> = const { Cell::new(Duration::ZERO) };
    static CURRENT_TASK: Cell<TaskId> = const { Cell::new(0) };
    static ORIGIN: Instant = Instant::now();
}

struct Executor {
    rng: StdRng,
    /// Indexed by task ID. `None` once a task has ended, and while it is polled.
    tasks: Vec<Option<Task>>,
    ready: Arc<Mutex<Vec<TaskId>>>,
    /// Expiry in nanoseconds. Timers are never canceled, which only causes spurious wake-ups.
    timers: BinaryHeap<Reverse<(u64, TaskId)>>,
    schedule: DefaultHasher,
}

struct Task {
    future: LocalBoxFuture<'static, ()>,
    waker: Waker,
    process: Rc<Process>,
}

struct TaskWaker {
    task: TaskId,
    ready: Arc<Mutex<Vec<TaskId>>>,
}

impl Wake for TaskWaker {
    fn wake(self: Arc<Self>) {
        self.ready.lock().push(self.task);
    }
}

impl Executor {
    fn new(seed: u64) -> Self {
        Self {
            rng: StdRng::seed_from_u64(seed),
            tasks: Vec::new(),
            ready: Arc::default(),
            timers: BinaryHeap::new(),
            schedule: DefaultHasher::new(),
        }
    }

    /// Returns the tasks to poll next, advancing the clock if none is ready.
    fn next_batch(&mut self) -> Vec<TaskId> {
        let mut batch = std::mem::take(&mut *self.ready.lock());
        if batch.is_empty() {
            let Reverse((at, task)) = self.timers.pop().expect("every task is blocked forever");
            NOW.set(now().max(Duration::from_nanos(at)));
            self.schedule.write_u64(at);
            batch.push(task);
        }
        if batch.len() > 1 {
            batch.sort_unstable();
            batch.dedup();
            let first = self.rng.random_range(0..batch.len());
            batch.rotate_left(first);
        }
        self.schedule.write_usize(batch[0]);
        batch
    }
}

/// Runs `main` to completion from time zero. Returns a digest of all scheduling decisions.
pub(super) fn run(seed: u64, main: impl Future<Output = ()> + 'static) -> u64 {
    EXECUTOR.set(Executor::new(seed));
    NOW.set(Duration::ZERO);
    let main = spawn(&Rc::default(), main);
    let mut num_polls = 0;
    while EXECUTOR.with_borrow(|executor| executor.tasks[main].is_some()) {
        for task in EXECUTOR.with_borrow_mut(Executor::next_batch) {
            poll_task(task);
            num_polls += 1;
        }
        assert!(num_polls < MAX_POLLS, "a task is in a busy loop");
    }
    EXECUTOR.with_borrow(|executor| executor.schedule.finish())
}

/// Drops the tasks that remain after [`run`] has returned or panicked.
pub(super) fn shut_down() {
    let mut task = 0;
    while task < EXECUTOR.with_borrow(|executor| executor.tasks.len()) {
        drop(take_task(task));
        task += 1;
    }
}

fn take_task(id: TaskId) -> Option<Task> {
    EXECUTOR.with_borrow_mut(|executor| executor.tasks[id].take())
}

fn poll_task(id: TaskId) {
    let Some(mut task) = take_task(id) else {
        return;
    };
    let frozen_until = task.process.frozen_until.get();
    if now() < frozen_until {
        wake_at(frozen_until, id);
    } else {
        CURRENT_TASK.set(id);
        let mut context = Context::from_waker(&task.waker);
        let poll = task.future.as_mut().poll(&mut context);
        if let Some(observer) = task.process.observer.get()
            && observer != id
        {
            EXECUTOR.with_borrow(|executor| executor.ready.lock().push(observer));
        }
        if poll.is_ready() {
            return;
        }
    }
    EXECUTOR.with_borrow_mut(|executor| executor.tasks[id] = Some(task));
}

/// Starts a task that runs until it ends or the simulation does.
pub(super) fn spawn(process: &Rc<Process>, future: impl Future<Output = ()> + 'static) -> TaskId {
    EXECUTOR.with_borrow_mut(|executor| {
        let task = executor.tasks.len();
        let ready = executor.ready.clone();
        ready.lock().push(task);
        executor.tasks.push(Some(Task {
            future: Box::pin(future),
            waker: Arc::new(TaskWaker { task, ready }).into(),
            process: process.clone(),
        }));
        task
    })
}

/// The tasks of one operating system process, which freeze together.
#[derive(Debug, Default)]
pub(super) struct Process {
    pub(super) frozen_until: Cell<Duration>,
    observer: Cell<Option<TaskId>>,
}

impl Process {
    /// Waits for a condition that has no waker, by checking it whenever another task of this
    /// process has run. Only one task may do so at a time.
    pub(super) async fn wait_for<T>(&self, mut check: impl FnMut() -> Option<T>) -> T {
        poll_fn(|_| {
            let output = check();
            self.observer.set(output.is_none().then(current_task));
            output.map_or(Poll::Pending, Poll::Ready)
        })
        .await
    }
}

/// Tasks that are aborted together, at the latest when the set is dropped.
#[derive(Debug)]
pub(super) struct TaskSet {
    pub(super) process: Rc<Process>,
    tasks: RefCell<Vec<TaskId>>,
}

impl TaskSet {
    pub(super) fn new(process: &Rc<Process>) -> Self {
        Self {
            process: process.clone(),
            tasks: RefCell::default(),
        }
    }

    pub(super) fn spawn(&self, future: impl Future<Output = ()> + 'static) {
        self.tasks.borrow_mut().push(spawn(&self.process, future));
    }

    pub(super) fn abort_all(&self) {
        for task in self.tasks.take() {
            drop(take_task(task));
        }
    }
}

impl Drop for TaskSet {
    fn drop(&mut self) {
        self.abort_all();
    }
}

/// Returns the virtual time since the simulation started.
pub(super) fn now() -> Duration {
    NOW.get()
}

/// Returns the virtual time for code that takes an [`Instant`].
pub(super) fn instant() -> Instant {
    ORIGIN.with(|origin| *origin + now())
}

pub(super) fn current_task() -> TaskId {
    CURRENT_TASK.get()
}

pub(super) fn wake_at(at: Duration, task: TaskId) {
    let at = u64::try_from(at.as_nanos()).unwrap_or(u64::MAX);
    EXECUTOR.with_borrow_mut(|executor| executor.timers.push(Reverse((at, task))));
}

pub(super) fn random(range: Range<u64>) -> u64 {
    EXECUTOR.with_borrow_mut(|executor| executor.rng.random_range(range))
}

pub(super) fn random_index(len: usize) -> usize {
    random(0..len as u64) as usize
}

pub(super) fn random_ms(range: Range<u64>) -> Duration {
    Duration::from_micros(random(range.start * 1_000..range.end * 1_000))
}

pub(super) fn chance(percent: u64) -> bool {
    random(0..100) < percent
}

/// A timer. It must not move to another task once it has been polled.
#[derive(Debug)]
pub(crate) struct Sleep {
    until: Duration,
    is_armed: bool,
}

impl Future for Sleep {
    type Output = ();

    fn poll(mut self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<()> {
        if now() >= self.until {
            return Poll::Ready(());
        }
        if !std::mem::replace(&mut self.is_armed, true) {
            wake_at(self.until, current_task());
        }
        Poll::Pending
    }
}

pub(super) fn sleep_until(until: Duration) -> Sleep {
    Sleep {
        until,
        is_armed: false,
    }
}

pub(super) fn sleep(duration: Duration) -> Sleep {
    sleep_until(now().saturating_add(duration))
}

/// Returns `None` if `future` is still pending after `duration`.
pub(super) async fn timeout<F: Future>(duration: Duration, future: F) -> Option<F::Output> {
    tokio::select! {
        biased;
        output = future => Some(output),
        () = sleep(duration) => None,
    }
}

/// A periodic timer whose first tick is one period away.
#[derive(Debug)]
pub(super) struct Interval {
    period: Duration,
    next: Sleep,
}

impl Interval {
    pub(super) fn new(period: Duration) -> Self {
        let next = sleep(period);
        Self { period, next }
    }

    /// Cancel safe.
    pub(super) async fn tick(&mut self) {
        (&mut self.next).await;
        self.next = sleep(self.period);
    }
}

/// The end of a period during which a fault is active.
#[derive(Debug, Default)]
pub(super) struct FaultWindow(Mutex<Duration>);

impl FaultWindow {
    pub(super) fn extend(&self, duration: Duration) {
        let mut end = self.0.lock();
        *end = (now() + duration).max(*end);
    }

    pub(super) fn end(&self) -> Duration {
        *self.0.lock()
    }

    pub(super) fn is_active(&self) -> bool {
        now() < self.end()
    }
}
