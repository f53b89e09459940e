//! A thread that runs disk reads or completes copies in order, so that they do not delay token streams.

use std::sync::mpsc::{Receiver, channel};

use starling_engine::Waker;
use starling_platform::thread::Thread;
use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};

type Task<T> = Box<dyn FnOnce() -> T + Send>;

/// Each task belongs to a job, so the connection's job limit bounds both channels.
pub(super) struct CopyThread<T> {
    tasks: UnboundedSender<Task<T>>,
    results: Receiver<T>,
}

impl<T: Send + 'static> CopyThread<T> {
    /// Starts a thread that calls `waker` after each task and exits when this handle is dropped.
    pub(super) fn start(name: &str, waker: Waker) -> std::io::Result<Self> {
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

    pub(super) fn submit(&self, task: impl FnOnce() -> T + Send + 'static) {
        // Fails only after a panic, which `has_panicked` reports.
        self.tasks.send(Box::new(task)).ok();
    }

    /// Returns a callback that submits `task` with the callback's argument.
    pub(super) fn defer<A: Send + 'static, F: FnOnce(A) -> T + Send + Sync + 'static>(
        &self,
        task: F,
    ) -> impl FnOnce(A) + Send + Sync + use<A, F, T> {
        let tasks = self.tasks.clone();
        move |argument| drop(tasks.send(Box::new(move || task(argument))))
    }

    pub(super) fn take_results(&self) -> impl Iterator<Item = T> {
        self.results.try_iter()
    }

    pub(super) fn has_panicked(&self) -> bool {
        self.tasks.is_closed()
    }
}
