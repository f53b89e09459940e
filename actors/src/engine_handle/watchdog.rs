//! Detects an engine thread that has stopped making progress.

use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::SyncSender;
use std::time::Duration;

use starling_engine::stall::{CHECK_INTERVAL, Heartbeat, StallTimer};

use super::command::EngineCommand;

/// After this long without progress, a peer is better off computing the blocks that it waits for.
const TRANSFER_STALL_TIMEOUT: Duration = Duration::from_secs(10);

/// Progress of one engine thread.
#[derive(Debug, Default)]
pub(crate) struct Watchdog {
    pub(crate) heartbeat: Heartbeat,
    ms_since_progress: AtomicU64,
    stalled: AtomicBool,
}

impl Watchdog {
    /// Returns the time since the engine last made progress.
    pub(crate) fn time_since_progress(&self) -> Duration {
        Duration::from_millis(self.ms_since_progress.load(Ordering::Relaxed))
    }

    pub(crate) fn should_abandon_transfers(&self) -> bool {
        self.time_since_progress() >= TRANSFER_STALL_TIMEOUT
    }

    pub(crate) fn is_stalled(&self) -> bool {
        self.stalled.load(Ordering::Relaxed)
    }

    /// Resolves when the engine has made no progress for `timeout`.
    pub(crate) async fn wait_for_stall(
        &self,
        timeout: Duration,
        commands: &SyncSender<EngineCommand>,
    ) {
        let mut timer = StallTimer::default();
        let mut previous = 0;

        while !timer.exceeds(timeout) {
            tokio::time::sleep(CHECK_INTERVAL).await;
            let count = self.heartbeat.count();
            // The count is zero while the engine is being built.
            if count == 0 || count != previous {
                timer.reset();
            } else {
                if timer.time_since_progress().is_zero() {
                    // The thread may just be idle: wake it, so that it runs an empty step and
                    // advances the heartbeat. If the channel is full, the queued commands will wake
                    // it.
                    commands.try_send(EngineCommand::Wake).ok();
                }
                timer.tick(Duration::ZERO);
            }

            previous = count;
            let silence_ms =
                u64::try_from(timer.time_since_progress().as_millis()).unwrap_or(u64::MAX);
            self.ms_since_progress.store(silence_ms, Ordering::Relaxed);
        }

        self.stalled.store(true, Ordering::Relaxed);
    }
}
