//! A thread that runs disk reads or checksums in order, so that they do not delay token streams.

use std::sync::mpsc::{Receiver, Sender, channel};
use std::thread::JoinHandle;

use starling_engine::Waker;

type Task<T> = Box<dyn FnOnce() -> T + Send>;

/// Each task belongs to a job, so the connection's job limit bounds both channels.
pub(super) struct CopyThread<T> {
    tasks: Sender<Task<T>>,
    results: Receiver<T>,
    thread: JoinHandle<()>,
}

impl<T: Send + 'static> CopyThread<T> {
    /// Starts a thread that calls `waker` after each task and exits when this handle is dropped.
    pub(super) fn start(name: &str, waker: Waker) -> std::io::Result<Self> {
        let (tasks, queue) = channel::<Task<T>>();
        let (sender, results) = channel();
        let run = move || {
            for task in queue {
                if sender.send(task()).is_err() {
                    return;
                }
                waker();
            }
        };
        let builder = std::thread::Builder::new().name(name.to_owned());
        Ok(Self {
            tasks,
            results,
            thread: builder.spawn(run)?,
        })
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
        self.thread.is_finished()
    }
}
