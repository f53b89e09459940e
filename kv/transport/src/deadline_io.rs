//! Blocking I/O on non-blocking sockets, with deadlines and cancellation.
//!
//! Each call is attempted first and polls only on `EAGAIN`. Every wait can be ended by a deadline
//! or a [`WakeEvent`].

use std::io::ErrorKind;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::thread;
use std::time::{Duration, Instant};

use rustix::event::{EventfdFlags, PollFd, PollFlags, Timespec, eventfd, poll};
use rustix::io;
use rustix::io::Errno;

use crate::error::TransferError;

/// How long a recently active thread spins before sleeping, roughly the cost of a wakeup. Idle
/// threads do not spin.
pub(crate) const SPIN_DURATION: Duration = Duration::from_micros(30);

/// Retries `attempt` for up to [`SPIN_DURATION`], yielding in between because the awaited thread
/// may share this core.
pub(crate) fn spin_until<T>(mut attempt: impl FnMut() -> Option<T>) -> Option<T> {
    let start = Instant::now();
    loop {
        if let Some(found) = attempt() {
            return Some(found);
        }
        if start.elapsed() >= SPIN_DURATION {
            return None;
        }
        thread::yield_now();
    }
}

/// An eventfd that interrupts [`wait_ready`].
#[derive(Debug)]
pub(crate) struct WakeEvent(OwnedFd);

impl WakeEvent {
    pub(crate) fn new() -> Result<Self, TransferError> {
        let flags = EventfdFlags::CLOEXEC | EventfdFlags::NONBLOCK;
        Ok(Self(eventfd(0, flags)?))
    }

    pub(crate) fn notify(&self) {
        // Fails only if the counter is full, in which case the event is already set.
        let _result = io::write(&self.0, &1_u64.to_ne_bytes());
    }

    pub(crate) fn clear(&self) {
        // Fails only if the event is already clear.
        let _result = io::read(&self.0, &mut [0_u8; 8]);
    }
}

impl AsFd for WakeEvent {
    fn as_fd(&self) -> BorrowedFd<'_> {
        self.0.as_fd()
    }
}

/// Deadline and cancellation state for a blocking wait.
pub(crate) trait WaitContext {
    /// Signaled when the waiter should call `check_active`.
    fn wake_event(&self) -> &WakeEvent;
    fn deadline(&self) -> Option<Instant>;
    /// Fails if the operation was canceled or has timed out.
    fn check_active(&self) -> Result<(), TransferError>;
    /// Whether data is expected soon enough to spin before sleeping.
    fn should_spin(&self) -> bool;
}

fn poll_timeout(deadline: Option<Instant>) -> Option<Timespec> {
    Timespec::try_from(deadline?.saturating_duration_since(Instant::now())).ok()
}

/// Waits until `fd` is ready or has failed. Returns an error on timeout or cancellation.
pub(crate) fn wait_ready(
    fd: BorrowedFd<'_>,
    interest: PollFlags,
    wait: &impl WaitContext,
) -> Result<(), TransferError> {
    wait_any(&[fd], interest, wait)
}

/// Like [`wait_ready`], for any of `fds`.
pub(crate) fn wait_any(
    fds: &[BorrowedFd<'_>],
    interest: PollFlags,
    wait: &impl WaitContext,
) -> Result<(), TransferError> {
    let wake_event = wait.wake_event();
    loop {
        wait.check_active()?;

        let mut poll_fds: Vec<PollFd<'_>> = fds
            .iter()
            .map(|fd| PollFd::from_borrowed_fd(*fd, interest))
            .collect();
        poll_fds.push(PollFd::new(wake_event, PollFlags::IN));
        match poll(&mut poll_fds, poll_timeout(wait.deadline()).as_ref()) {
            Ok(_) | Err(Errno::INTR) => {}
            Err(error) => return Err(error.into()),
        }

        let has_events = |poll_fd: &PollFd<'_>| !poll_fd.revents().is_empty();
        if poll_fds[..fds.len()].iter().any(has_events) {
            return Ok(());
        }
        if poll_fds.last().is_some_and(has_events) {
            // Check before clearing, so that a shutdown event stays set for other threads.
            wait.check_active()?;
            wake_event.clear();
        }
    }
}

/// Whether the peer has closed the connection. Does not block.
pub(crate) fn is_closed(fd: BorrowedFd<'_>) -> bool {
    poll_now(fd, PollFlags::RDHUP).intersects(PollFlags::HUP | PollFlags::RDHUP | PollFlags::ERR)
}

/// Whether data or EOF is pending. Does not block.
pub(crate) fn is_readable(fd: BorrowedFd<'_>) -> bool {
    !poll_now(fd, PollFlags::IN).is_empty()
}

fn poll_now(fd: BorrowedFd<'_>, interest: PollFlags) -> PollFlags {
    let mut fds = [PollFd::from_borrowed_fd(fd, interest)];
    match poll(&mut fds, Some(&Timespec::default())) {
        Ok(_) => fds[0].revents(),
        Err(_) => PollFlags::empty(),
    }
}

/// Retries `call` until it transfers at least one byte.
pub(crate) fn retry_io(
    fd: BorrowedFd<'_>,
    interest: PollFlags,
    wait: &impl WaitContext,
    mut call: impl FnMut() -> std::io::Result<usize>,
) -> Result<usize, TransferError> {
    let is_ready = |result: &std::io::Result<usize>| !matches!(result, Err(error) if error.kind() == ErrorKind::WouldBlock);
    let mut spin_result = wait
        .should_spin()
        .then(|| spin_until(|| Some(call()).filter(is_ready)))
        .flatten();
    loop {
        match spin_result.take().unwrap_or_else(&mut call) {
            Ok(0) => return Err(TransferError::PeerDisconnected),
            Ok(transferred) => return Ok(transferred),
            Err(error) => match error.kind() {
                ErrorKind::WouldBlock => wait_ready(fd, interest, wait)?,
                ErrorKind::Interrupted => {}
                _ => return Err(error.into()),
            },
        }
    }
}
