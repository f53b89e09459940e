//! Runs a [`DeviceWorker`] on its own thread, because driver and UCX calls block.

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::time::Duration;

use rustix::event::{EventfdFlags, eventfd};
use starling_kv_transport::{EngineCache, UcxConfig};
use starling_platform::thread::Thread;
use tokio::sync::mpsc::error::TryRecvError;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};

use crate::error::DirectError;
use crate::ucx::sleep_until_readable;
use crate::worker::{DeviceWorker, RankOffer};

/// CUDA forbids freeing memory that peers still map. They unmap it once the guard has been dropped.
const UNMAP_GRACE_PERIOD: Duration = Duration::from_secs(1);

enum Command {
    Run(Box<dyn FnOnce(&mut DeviceWorker) + Send>),
    Stop,
}

/// A handle to the thread. It runs until [`DeviceThread::stop`] is called.
#[derive(Debug, Clone)]
pub struct DeviceThread {
    /// Bounded by the callers, who limit their transfers and the slices in flight in each.
    commands: UnboundedSender<Command>,
    wake: Arc<OwnedFd>,
}

impl DeviceThread {
    /// Starts the thread for `rank` of `cache`. It calls `on_start`, and drops the result when it
    /// exits or panics.
    pub fn spawn<Guard: 'static>(
        cache: Arc<EngineCache>,
        rank: usize,
        ucx: Option<UcxConfig>,
        on_start: impl FnOnce(Result<RankOffer, DirectError>) -> Guard + Send + 'static,
    ) -> io::Result<Self> {
        let (commands, queue) = unbounded_channel();
        let wake = Arc::new(eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?);

        let name = match cache.pool {
            Some(_) => "kv-pool".to_owned(),
            None => format!("kv-direct-{rank}"),
        };

        let thread_wake = wake.clone();
        let run = async move || {
            let worker = DeviceWorker::new(cache, rank, ucx.as_ref());
            let offer = worker
                .as_ref()
                .map(DeviceWorker::offer)
                .map_err(Clone::clone);
            let guard = on_start(offer);
            let Ok(mut worker) = worker else {
                return;
            };
            run_commands(&mut worker, queue, &thread_wake).await;

            let _buffer = worker.into_buffer();
            drop(guard);
            tokio::time::sleep(UNMAP_GRACE_PERIOD).await;
        };

        Thread::spawn_with_runtime(name, run)?;
        Ok(Self { commands, wake })
    }

    /// Queues `task`. It is dropped without running if the thread has stopped.
    pub fn submit(&self, task: impl FnOnce(&mut DeviceWorker) + Send + 'static) {
        self.send(Command::Run(Box::new(task)));
    }

    /// Makes the thread release its device memory and mappings, after the queued tasks.
    pub fn stop(&self) {
        self.send(Command::Stop);
    }

    fn send(&self, command: Command) {
        if self.commands.send(command).is_ok() {
            rustix::io::write(&self.wake, &1u64.to_ne_bytes()).ok();
        }
    }
}

async fn run_commands(
    worker: &mut DeviceWorker,
    mut commands: UnboundedReceiver<Command>,
    wake: &OwnedFd,
) {
    while let Some(Command::Run(task)) = next_command(worker, &mut commands, wake).await {
        task(worker);
    }
}

/// Progresses UCX, if the worker has it, until a command arrives.
async fn next_command(
    worker: &DeviceWorker,
    commands: &mut UnboundedReceiver<Command>,
    wake: &OwnedFd,
) -> Option<Command> {
    loop {
        match (worker.progress(), commands.try_recv()) {
            (_, Ok(command)) => return Some(command),
            (_, Err(TryRecvError::Disconnected)) => return None,
            (None, _) => {}
            (Some(fds), _) if fds.is_empty() => return commands.recv().await,
            (Some(mut fds), _) => {
                fds.push(wake.as_fd());
                sleep_until_readable(&fds, None);
                rustix::io::read(wake, &mut [0u8; 8]).ok();
            }
        }
    }
}
