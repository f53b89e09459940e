//! Runs a [`DeviceWorker`] on its own thread, because driver and UCX calls block.

use std::io;
use std::os::fd::{AsFd, OwnedFd};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender, TryRecvError, channel};
use std::time::Duration;

use rustix::event::{EventfdFlags, eventfd};
use starling_kv_transport::{EngineCache, UcxConfig};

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
    commands: Sender<Command>,
    wake: Arc<OwnedFd>,
}

impl DeviceThread {
    /// Starts the thread for `rank` of `cache`. It calls `on_start`, and drops the result when it
    /// exits or panics.
    pub fn spawn<Guard>(
        cache: Arc<EngineCache>,
        rank: usize,
        ucx: Option<UcxConfig>,
        on_start: impl FnOnce(Result<RankOffer, DirectError>) -> Guard + Send + 'static,
    ) -> io::Result<Self> {
        let (commands, queue) = channel();
        let wake = Arc::new(eventfd(0, EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK)?);

        let thread_wake = wake.clone();
        let run = move || {
            let worker = DeviceWorker::new(cache, rank, ucx.as_ref());
            let offer = worker
                .as_ref()
                .map(DeviceWorker::offer)
                .map_err(Clone::clone);
            let guard = on_start(offer);
            let Ok(mut worker) = worker else {
                return;
            };
            run_commands(&mut worker, queue, &thread_wake);

            let _buffer = worker.into_buffer();
            drop(guard);
            #[allow(clippy::disallowed_methods, reason = "this is not a runtime thread")]
            std::thread::sleep(UNMAP_GRACE_PERIOD);
        };

        let builder = std::thread::Builder::new().name(format!("kv-direct-{rank}"));
        builder.spawn(run)?;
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

fn run_commands(worker: &mut DeviceWorker, commands: Receiver<Command>, wake: &OwnedFd) {
    loop {
        match commands.try_recv() {
            Ok(Command::Run(task)) => {
                task(worker);
                worker.progress();
            }
            Ok(Command::Stop) | Err(TryRecvError::Disconnected) => return,
            Err(TryRecvError::Empty) => {
                if let Some(mut fds) = worker.progress() {
                    fds.push(wake.as_fd());
                    sleep_until_readable(&fds, None);
                    rustix::io::read(wake, &mut [0u8; 8]).ok();
                }
            }
        }
    }
}
