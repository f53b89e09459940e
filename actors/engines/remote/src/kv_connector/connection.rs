//! A connection to the engine, and the jobs received on it.
//!
//! The socket also fences memory accesses, which makes the engine's timeouts safe:
//!
//! - Every [`Job`] keeps it open. When the engine reads EOF, no load can write to its cache.
//! - The engine half-closes it before reusing the blocks of an unfinished save. A save is therefore
//!   valid if the connection [is open](Connection::is_open) after the copy.

use std::io::{self, ErrorKind};
use std::net::Shutdown;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use rustix::event::{PollFd, PollFlags, Timespec, poll};
use rustix::net::{SendFlags, send};
use serde_json::json;
use starling_engine::SequenceId;
use starling_kv_transport::{BlockPosition, EngineBlock, EngineCache, HeldBlocks};
use tokio::io::Interest;
use tokio::sync::mpsc::{Receiver, Sender, channel};
use tokio::time::timeout;

use super::block_copier::BlockCopier;
use super::messages::{
    BlockEntry, Indexer, JobRequest, LoadablePrefix, NodeMessage, RequestParams,
};
use super::rejection::Rejection;
use crate::engine::{ConnectorParams, RemoteEngine};

/// Limit on unfinished jobs, which bounds all queues of the connector. The Python side's
/// `MAX_JOBS` is lower.
const MAX_JOBS: usize = 4_096;
/// How long a message waits for room in the socket before the session ends.
const WRITE_TIMEOUT: Duration = Duration::from_secs(5);
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_millis(500);
const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(5);

/// The node's end of a session. Any thread may send on it, and none blocks.
pub(super) struct SessionSocket {
    pub(super) stream: UnixStream,
    /// The messages for which the socket had no room. Later ones may overtake them.
    backlog: Sender<Vec<u8>>,
}

impl SessionSocket {
    /// Also returns the queue for [`Self::write_backlog`].
    pub(super) fn new(stream: UnixStream) -> (Arc<Self>, Receiver<Vec<u8>>) {
        let (backlog, queue) = channel(2 * MAX_JOBS);
        (Arc::new(Self { stream, backlog }), queue)
    }

    /// Sends or queues a message, or else ends the session.
    pub(super) fn send(&self, message: &NodeMessage<'_>) {
        let mut line = serde_json::to_vec(message).unwrap_or_default();
        line.push(b'\n');

        let is_accepted = match self.try_write(&line) {
            Ok(()) => true,
            Err(error) => {
                error.kind() == ErrorKind::WouldBlock && self.backlog.try_send(line).is_ok()
            }
        };
        if !is_accepted {
            self.stream.shutdown(Shutdown::Read).ok();
        }
    }

    /// Writes queued messages until the engine stops reading. `registered` is the same socket.
    pub(super) async fn write_backlog(
        &self,
        registered: &tokio::net::UnixStream,
        mut queue: Receiver<Vec<u8>>,
    ) -> io::Result<()> {
        while let Some(line) = queue.recv().await {
            let write = registered.async_io(Interest::WRITABLE, || self.try_write(&line));
            timeout(WRITE_TIMEOUT, write).await??;
        }
        Ok(())
    }

    /// Messages are short enough for the kernel to write them atomically.
    fn try_write(&self, line: &[u8]) -> io::Result<()> {
        let written = send(
            &self.stream,
            line,
            SendFlags::DONTWAIT | SendFlags::NOSIGNAL,
        )?;
        if written < line.len() {
            return Err(ErrorKind::WriteZero.into());
        }
        Ok(())
    }

    fn is_open(&self) -> bool {
        let mut fds = [PollFd::new(&self.stream, PollFlags::RDHUP)];
        poll(&mut fds, Some(&Timespec::default())) == Ok(0)
    }
}

/// The engine at the other end of a connection.
#[derive(Debug, Default)]
pub(super) struct EngineProcess {
    pub(super) id: String,
    /// See [`super::messages::CacheDescription::step_down_reason`].
    pub(super) step_down_reason: Option<String>,
    pub(super) indexer: Option<Indexer>,
    /// See [`super::messages::CacheDescription::writes_back`].
    pub(super) writes_back: bool,
    /// See [`super::messages::CacheDescription::num_replayed_tokens`].
    pub(super) num_replayed_tokens: usize,
}

pub(super) struct Connection {
    pub(super) process: EngineProcess,
    pub(super) session: String,
    pub(super) copier: Arc<BlockCopier>,
    socket: Arc<SessionSocket>,
    num_jobs: AtomicUsize,
}

impl Connection {
    pub(super) fn new(
        process: EngineProcess,
        session: String,
        copier: BlockCopier,
        socket: Arc<SessionSocket>,
    ) -> Self {
        Self {
            process,
            session,
            copier: Arc::new(copier),
            socket,
            num_jobs: AtomicUsize::new(0),
        }
    }

    /// Lets a request that was just submitted to `engine` save its blocks and load a prefix.
    pub(super) fn attach_request(
        &self,
        engine: &mut RemoteEngine,
        id: SequenceId,
        loadable: LoadablePrefix,
        prefill_only: bool,
    ) {
        let request_params = RequestParams {
            serial: engine.state().report().map_or(0, |report| report.serial),
            session: &self.session,
            sequence: id.0,
            loadable,
            prefill_only,
        };

        let num_tokens = loadable.num_tokens.max(loadable.num_device_tokens);
        let params = ConnectorParams {
            kv_transfer_params: json!({"starling": request_params}),
            num_loadable_tokens: u32::try_from(num_tokens).unwrap_or(u32::MAX),
        };
        engine.set_connector_params(id, params);
    }

    pub(super) fn send(&self, message: &NodeMessage<'_>) {
        self.socket.send(message);
    }

    /// Returns false once either side has shut the connection down, even with unread messages.
    pub(super) fn is_open(&self) -> bool {
        self.socket.is_open()
    }
}

/// Keeps the engine from running a step after a state report. Dropping it sends `Acknowledged`.
pub(super) struct AckGuard {
    pub(super) serial: u64,
    pub(super) socket: Arc<SessionSocket>,
}

impl AckGuard {
    /// Returns false if the engine has timed out and gone ahead.
    pub(super) fn is_awaited(&self) -> bool {
        self.socket.is_open()
    }
}

impl Drop for AckGuard {
    fn drop(&mut self) {
        let serial = self.serial;
        self.socket.send(&NodeMessage::Acknowledged { serial });
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum JobKind {
    Save,
    Load,
}

/// A save or load of engine blocks. Dropping the job sends `Done`, so the engine releases them.
#[derive(derive_more::Debug)]
#[debug("Job({})", request.job)]
pub(super) struct Job {
    pub(super) kind: JobKind,
    pub(super) request: JobRequest,
    pub(super) connection: Arc<Connection>,
    pub(super) received_at: Instant,
    /// When a transfer last said that it needs the blocks, in milliseconds since `received_at`.
    kept_alive_ms: AtomicU64,
    /// Reported in [`NodeMessage::Done`].
    num_loadable_tokens: AtomicUsize,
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
            received_at: Instant::now(),
            kept_alive_ms: AtomicU64::new(0),
            num_loadable_tokens: AtomicUsize::new(0),
        })
    }

    fn time_since_keep_alive(&self) -> Duration {
        let kept_alive = Duration::from_millis(self.kept_alive_ms.load(Ordering::Relaxed));
        self.received_at.elapsed().saturating_sub(kept_alive)
    }

    /// Returns false once only a stuck copy holds the job.
    pub(super) fn is_kept_alive(&self) -> bool {
        self.time_since_keep_alive() < KEEP_ALIVE_TIMEOUT
    }

    /// Restarts the engine's timeout for a job that waits for its turn. Skips that if the socket is
    /// filling up, as it could with hundreds of jobs.
    pub(super) fn keep_alive_if_due(&self) {
        let is_due = self.time_since_keep_alive() >= KEEP_ALIVE_INTERVAL;
        let mut fds = [PollFd::new(&self.connection.socket.stream, PollFlags::OUT)];
        if is_due && poll(&mut fds, Some(&Timespec::default())) == Ok(1) {
            self.keep_alive();
        }
    }

    /// Offers the engine a shorter prefix, for the case that this load fails.
    pub(super) fn offer_instead(&self, num_tokens: usize) {
        // The job's own length would report success.
        if num_tokens < self.request.num_tokens {
            self.num_loadable_tokens
                .store(num_tokens, Ordering::Relaxed);
        }
    }
}

impl HeldBlocks for Job {
    fn cache(&self) -> &Arc<EngineCache> {
        &self.connection.copier.cache
    }

    fn blocks(&self) -> Vec<EngineBlock> {
        let groups = &self.connection.copier.groups;
        let locate = |entry: &BlockEntry| {
            let sparse = entry
                .group
                .checked_sub(1)
                .and_then(|index| groups.sparse.get(index));
            let block_size =
                sparse.map_or(groups.block_size, |group| group.block_size.get() as usize);
            let end = entry.index.saturating_add(1).saturating_mul(block_size);

            let position = BlockPosition {
                group: entry.group,
                end: end.min(self.request.num_tokens),
            };
            let ids = entry.ids.clone();
            EngineBlock { position, ids }
        };
        self.request.blocks.iter().map(locate).collect()
    }

    fn step(&self) -> u64 {
        self.request.step
    }

    fn keep_alive(&self) {
        let age_ms = self.received_at.elapsed().as_millis() as u64;
        self.kept_alive_ms.store(age_ms, Ordering::Relaxed);

        let job = self.request.job;
        if self.is_held() {
            self.connection.socket.send(&NodeMessage::Pending { job });
        }
    }

    fn is_held(&self) -> bool {
        self.connection.is_open()
    }

    fn mark_loaded(&self) {
        self.num_loadable_tokens
            .store(self.request.num_tokens, Ordering::Relaxed);
    }
}

impl Drop for Job {
    fn drop(&mut self) {
        self.connection.num_jobs.fetch_sub(1, Ordering::Relaxed);
        if self.connection.is_open() {
            let done = NodeMessage::Done {
                job: self.request.job,
                num_tokens: *self.num_loadable_tokens.get_mut(),
            };
            self.connection.socket.send(&done);
        }
    }
}
