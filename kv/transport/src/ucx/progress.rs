//! Adaptive UCX worker polling: spin briefly after each event, then sleep until the next.
//!
//! Latency is about a microsecond while both peers spin, and an idle worker uses no CPU.

use std::os::fd::BorrowedFd;
use std::thread;
use std::time::Instant;

use rustix::event::PollFlags;
use ucx_sys::Worker;

use crate::deadline_io::{SPIN_DURATION, WaitContext, wait_any};
use crate::error::TransferError;

/// Operations or worker polls between checks for timeout, cancellation, an expired lease and peer
/// failure.
pub(super) const CHECK_INTERVAL_STEPS: usize = 16;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum PollOutcome {
    Progressed,
    Idle,
    /// The thread slept and was woken.
    Slept,
}

#[derive(Debug)]
pub(super) struct WorkerPoller {
    last_active: Instant,
    steps: usize,
}

impl WorkerPoller {
    pub(super) fn new() -> Self {
        Self {
            last_active: Instant::now(),
            steps: 0,
        }
    }

    /// Counts one step of a transfer and returns whether its liveness is due to be checked.
    pub(super) fn step(&mut self) -> bool {
        self.steps += 1;
        self.steps.is_multiple_of(CHECK_INTERVAL_STEPS)
    }

    /// Progresses the worker once. After the spin period, sleeps until the worker or one of
    /// `extra_fds` is ready, or `wait` expires or is canceled.
    pub(super) fn poll(
        &mut self,
        worker: &Worker,
        extra_fds: &[BorrowedFd<'_>],
        wait: &impl WaitContext,
    ) -> Result<PollOutcome, TransferError> {
        if worker.progress() {
            self.last_active = Instant::now();
            return Ok(PollOutcome::Progressed);
        }

        if self.last_active.elapsed() < SPIN_DURATION {
            // The peer may share this core.
            thread::yield_now();
            return Ok(PollOutcome::Idle);
        }
        if !worker.arm()? {
            return Ok(PollOutcome::Idle);
        }

        let fds: Vec<BorrowedFd<'_>> = std::iter::once(worker.event_fd())
            .chain(extra_fds.iter().copied())
            .collect();
        wait_any(&fds, PollFlags::IN, wait)?;
        self.last_active = Instant::now();
        Ok(PollOutcome::Slept)
    }
}
