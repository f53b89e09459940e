//! Dedicated threads and blocking work.
//!
//! The body of a thread is a future, so that a simulation can run it as a task.

use std::io;
use std::sync::mpsc::{Receiver, RecvTimeoutError, sync_channel};
use std::time::Duration;

use futures::FutureExt;
use tokio::runtime::{Builder, Handle};
use tokio::task::JoinHandle;

use crate::simulator;

/// A running thread. Dropping the handle detaches it.
#[derive(Debug)]
pub struct Thread {
    /// Disconnects when the thread exits. `None` for a simulated thread.
    exited: Option<Receiver<()>>,
}

impl Thread {
    /// Starts a thread without a runtime. `body` may block, and may await only channels.
    pub fn spawn(name: String, body: impl AsyncFnOnce() + Send + 'static) -> io::Result<Self> {
        if let Some(simulator) = simulator::current() {
            simulator.spawn_thread(name, Box::new(|| body().boxed_local()));
            return Ok(Self { exited: None });
        }

        Self::spawn_os(name, || futures::executor::block_on(body()))
    }

    /// Starts a thread that runs `body` on a tokio runtime of its own.
    pub fn spawn_with_runtime(
        name: String,
        body: impl AsyncFnOnce() + Send + 'static,
    ) -> io::Result<Self> {
        if simulator::current().is_some() {
            return Self::spawn(name, body);
        }

        let runtime = Builder::new_current_thread().enable_all().build()?;
        Self::spawn_os(name, move || {
            runtime.block_on(body());
            // A blocking task, such as a hung DNS lookup, must not delay the exit.
            runtime.shutdown_background();
        })
    }

    fn spawn_os(name: String, body: impl FnOnce() + Send + 'static) -> io::Result<Self> {
        let (running, exited) = sync_channel(0);
        std::thread::Builder::new().name(name).spawn(move || {
            let _running = running;
            body();
        })?;
        Ok(Self {
            exited: Some(exited),
        })
    }

    /// Blocks until the thread has exited, and returns `false` if that takes longer than `timeout`.
    /// A simulated thread is not waited for, because it runs only once the caller yields.
    pub fn join(&self, timeout: Duration) -> bool {
        let exited = self.exited.as_ref();
        exited.is_none_or(|exited| exited.recv_timeout(timeout) != Err(RecvTimeoutError::Timeout))
    }
}

/// Like `tokio::task::spawn_blocking`. A simulation runs `work` as a task, in no time.
pub fn spawn_blocking<T: Send + 'static>(
    work: impl FnOnce() -> T + Send + 'static,
) -> JoinHandle<T> {
    // Tokio's task code is monomorphized per closure type, so boxing keeps the binary small.
    spawn_boxed(Box::new(work))
}

fn spawn_boxed<T: Send + 'static>(work: Box<dyn FnOnce() -> T + Send>) -> JoinHandle<T> {
    match simulator::current() {
        Some(_) => Handle::current().spawn(async { work() }),
        None => Handle::current().spawn_blocking(work),
    }
}
