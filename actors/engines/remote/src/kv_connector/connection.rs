//! A connection to the engine, and the jobs received on it.
//!
//! The socket also fences memory accesses, which makes the engine's timeouts safe:
//!
//! - Every [`Job`] keeps it open. When the engine reads EOF, no load can write to its cache.
//! - The engine half-closes it before reusing the blocks of an unfinished save. A save is therefore
//!   valid if the connection [is open](Connection::is_open) after the copy.

use std::io::Write;
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use rustix::event::{PollFd, PollFlags, Timespec, poll};

use super::block_copier::BlockCopier;
use super::messages::{JobRequest, NodeMessage};
use super::rejection::Rejection;

/// Limit on unfinished jobs, which bounds all queues of the connector. The Python side's
/// `MAX_JOBS` is lower.
const MAX_JOBS: usize = 4_096;

pub(super) struct Connection {
    pub(super) session: String,
    pub(super) layout_digest: u64,
    pub(super) copier: BlockCopier,
    stream: Arc<UnixStream>,
    num_jobs: AtomicUsize,
}

impl Connection {
    pub(super) fn new(
        session: String,
        layout_digest: u64,
        copier: BlockCopier,
        stream: Arc<UnixStream>,
    ) -> Self {
        Self {
            session,
            layout_digest,
            copier,
            stream,
            num_jobs: AtomicUsize::new(0),
        }
    }

    /// Returns false once either side has shut the connection down, even with unread messages.
    pub(super) fn is_open(&self) -> bool {
        let mut fds = [PollFd::new(&self.stream, PollFlags::RDHUP)];
        poll(&mut fds, Some(&Timespec::default())) == Ok(0)
    }
}

/// Sends a message, or ends the session if the engine does not accept it within the write timeout.
/// Messages are short enough for the kernel to write them atomically.
pub(super) fn send(mut stream: &UnixStream, message: &NodeMessage<'_>) {
    let mut line = serde_json::to_vec(message).unwrap_or_default();
    line.push(b'\n');
    if stream.write_all(&line).is_err() {
        stream.shutdown(Shutdown::Read).ok();
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum JobKind {
    Save,
    Load,
}

/// A save or load of engine blocks. Dropping the job sends `Done`, so the engine releases them.
pub(super) struct Job {
    pub(super) kind: JobKind,
    pub(super) request: JobRequest,
    pub(super) connection: Arc<Connection>,
    /// Reported in [`NodeMessage::Done`].
    pub(super) num_loadable_tokens: usize,
}

impl Job {
    /// Fails if the engine has exceeded the job limit.
    pub(super) fn new(
        kind: JobKind,
        request: JobRequest,
        connection: &Arc<Connection>,
    ) -> Result<Self, Rejection> {
        if connection.num_jobs.fetch_add(1, Ordering::Relaxed) >= MAX_JOBS {
            return Err(Rejection::TooManyJobs(MAX_JOBS));
        }
        Ok(Self {
            kind,
            request,
            connection: connection.clone(),
            num_loadable_tokens: 0,
        })
    }
}

impl Drop for Job {
    fn drop(&mut self) {
        self.connection.num_jobs.fetch_sub(1, Ordering::Relaxed);
        if self.connection.is_open() {
            let done = NodeMessage::Done {
                job: self.request.job,
                num_tokens: self.num_loadable_tokens,
            };
            send(&self.connection.stream, &done);
        }
    }
}
