//! Starts and stops the engine thread. A thread cannot be killed, so a hung one is abandoned.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::time::Duration;

use starling_engine::stall::CHECK_INTERVAL;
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
    /// Disconnects when the thread exits.
    exited: Receiver<()>,
}

impl EngineThread {
    /// Starts the thread, named `engine-N`. The engine is built once one of `permits` is available.
    pub(crate) fn start(
        args: EngineArgs,
        wake: SyncSender<EngineCommand>,
        permits: Arc<Semaphore>,
    ) -> std::io::Result<Self> {
        let stop = Arc::new(AtomicBool::new(false));
        let (running, exited) = sync_channel(0);
        let handle = Self {
            stop: stop.clone(),
            wake,
            watchdog: args.watchdog.clone(),
            exited,
        };
        std::thread::Builder::new()
            .name(format!("engine-{}", args.worker.index))
            .spawn(move || {
                let _running = running;
                let Some(_permit) = acquire_permit(&args, &permits, &stop) else {
                    return;
                };
                run(args, &stop);
            })?;
        Ok(handle)
    }
}

/// Waits until the worker has fewer than `MAX_ENGINES` engine threads, counting hung ones. Returns
/// `None` if the worker stops first.
fn acquire_permit(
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
        drop(args.commands.recv_timeout(CHECK_INTERVAL));
    }
    None
}

impl Drop for EngineThread {
    fn drop(&mut self) {
        self.stop.store(true, Ordering::Release);
        // Send errors are harmless. If the channel is full, the queued commands will wake the
        // engine thread. If it is closed, the thread has exited.
        self.wake.try_send(EngineCommand::Wake).ok();
        if self.watchdog.is_stalled()
            || self.exited.recv_timeout(STOP_TIMEOUT) == Err(RecvTimeoutError::Timeout)
        {
            tracing::warn!(
                "abandoning an unresponsive engine thread; its memory is released when the thread exits"
            );
        }
    }
}
