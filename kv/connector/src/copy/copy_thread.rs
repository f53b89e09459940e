//! A thread that runs disk reads or completes copies in order, so that they do not delay token streams.

use std::sync::Arc;
use std::sync::mpsc::{Receiver, channel};

use starling_platform::thread::Thread;
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};

/// Wakes the connector's owner, which then polls for results.
pub type Waker = Arc<dyn Fn() + Send + Sync>;

type Task<T> = Box<dyn FnOnce() -> T + Send>;

/// Each task belongs to a job, so the connection's job limit bounds both channels.
pub struct CopyThread<T> {
    tasks: UnboundedSender<Task<T>>,
    results: Receiver<T>,
}

impl<T: Send + 'static> CopyThread<T> {
    /// Starts a thread that calls `waker` after each task and exits when this handle is dropped.
    pub fn start(name: &str, waker: Waker) -> std::io::Result<Self> {
        let (tasks, mut queue) = unbounded_channel::<Task<T>>();
        let (sender, results) = channel();
        let run = async move || {
            while let Some(task) = queue.recv().await {
                if sender.send(task()).is_err() {
                    return;
                }
                waker();
            }
        };

        Thread::spawn_with_runtime(name.to_owned(), run)?;
        Ok(Self { tasks, results })
    }

    /// Queues `task` behind the earlier ones.
    pub fn submit(&self, task: impl FnOnce() -> T + Send + 'static) {
        // Fails only after a panic, which `has_panicked` reports.
        self.tasks.send(Box::new(task)).ok();
    }

    /// Returns a callback that submits `task` with the callback's argument.
    pub(crate) fn defer<A: Send + 'static, F: FnOnce(A) -> T + Send + Sync + 'static>(
        &self,
        task: F,
    ) -> impl FnOnce(A) + Send + Sync + use<A, F, T> {
        let tasks = self.tasks.clone();
        move |argument| drop(tasks.send(Box::new(move || task(argument))))
    }

    /// Returns the results of the tasks that have finished since the last call.
    pub fn take_results(&self) -> impl Iterator<Item = T> {
        self.results.try_iter()
    }

    /// Returns whether a task has panicked, after which none runs.
    pub fn has_panicked(&self) -> bool {
        self.tasks.is_closed()
    }
}
