//! Starts and stops the engine thread. A thread cannot be killed, so a hung one is abandoned.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::SyncSender;
use std::time::Duration;

use starling_engine::stall::CHECK_INTERVAL;
use starling_platform::thread::{self, Thread};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::{EngineArgs, run};
use crate::engine_handle::command::EngineCommand;
use crate::engine_handle::watchdog::Watchdog;
use crate::worker::context::MAX_ENGINES;

/// How long a stopping thread may take to finish its step and flush the disk tier.
const STOP_TIMEOUT: Duration = Duration::from_secs(15);

/// The running thread. Dropping the handle stops the thread after the current step.
#[derive(Debug)]
pub(crate) struct EngineThread {
    stop: Arc<AtomicBool>,
    wake: SyncSender<EngineCommand>,
    watchdog: Arc<Watchdog>,
    thread: Thread,
}

impl EngineThread {
    /// Starts the thread, named `engine-N`. The engine is built once one of `permits` is available.
    pub(crate) fn start(
        args: EngineArgs,
        wake: SyncSender<EngineCommand>,
        permits: Arc<Semaphore>,
    ) -> std::io::Result<Self> {
        let stop = Arc::new(AtomicBool::new(false));
        let watchdog = args.watchdog.clone();

        let should_stop = stop.clone();
        let thread = Thread::spawn(format!("engine-{}", args.worker.index), async move || {
            if let Some(_permit) = acquire_permit(&args, &permits, &should_stop).await {
                run(args, &should_stop).await;
            }
        })?;

        Ok(Self {
            stop,
            wake,
            watchdog,
            thread,
        })
    }
}

/// Waits until the worker has fewer than `MAX_ENGINES` engine threads, counting hung ones. Returns
/// `None` if the worker stops first.
async fn acquire_permit(
    args: &EngineArgs,
    permits: &Arc<Semaphore>,
    stop: &AtomicBool,
) -> Option<OwnedSemaphorePermit> {
    if permits.available_permits() == 0 {
        tracing::error!(worker = %args.worker, "{MAX_ENGINES} engine threads are hung; restart the process");
    }
    while !stop.load(Ordering::Acquire) {
        if let Ok(permit) = permits.clone().try_acquire_owned() {
            return Some(permit);
        }
        // Discard commands while waiting. Their senders see a closed reply channel and report the
        // worker as unavailable.
        drop(thread::recv(&args.commands, Some(CHECK_INTERVAL)).await);
    }
    None
}

impl Drop for EngineThread {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Release);
        // Send errors are harmless. If the channel is full, the queued commands will wake the
        // engine thread. If it is closed, the thread has exited.
        self.wake.try_send(EngineCommand::Wake).ok();
        if self.watchdog.is_stalled() || !self.thread.join(STOP_TIMEOUT) {
            tracing::warn!(
                "abandoning an unresponsive engine thread; its memory is released when the thread exits"
            );
        }
    }
}
