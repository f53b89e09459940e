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
use serde_json::{Value, json};
use starling_ids::SequenceId;
use starling_kv_transport::{BlockPosition, EngineBlock, EngineCache, HeldBlocks};
use tokio::io::Interest;
use tokio::sync::mpsc::{Receiver, Sender, channel};
use tokio::time::timeout;

use super::messages::{
    BlockEntry, Indexer, JobRequest, LoadablePrefix, NodeMessage, RequestParams,
};
use super::rejection::Rejection;
use crate::copy::block_copier::BlockCopier;

/// Limit on unfinished jobs, which bounds all queues of the connector. The Python side's
/// `MAX_JOBS` is lower.
const MAX_JOBS: usize = 4_096;
/// How long a message waits for room in the socket before the session ends.
const WRITE_TIMEOUT: Duration = Duration::from_secs(5);
const KEEP_ALIVE_INTERVAL: Duration = Duration::from_millis(500);
const KEEP_ALIVE_TIMEOUT: Duration = Duration::from_secs(5);

/// The node's end of a session. Any thread may send on it, and none blocks.
pub(crate) struct SessionSocket {
    pub(crate) stream: UnixStream,
    /// The messages for which the socket had no room. Later ones may overtake them.
    backlog: Sender<Vec<u8>>,
}

impl SessionSocket {
    /// Also returns the queue for [`Self::write_backlog`].
    pub(crate) fn new(stream: UnixStream) -> (Arc<Self>, Receiver<Vec<u8>>) {
        let (backlog, queue) = channel(2 * MAX_JOBS);
        (Arc::new(Self { stream, backlog }), queue)
    }

    /// Sends or queues a message, or else ends the session.
    pub(crate) fn send(&self, message: &NodeMessage<'_>) {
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
    pub(crate) async fn write_backlog(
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
pub struct EngineProcess {
    /// A random ID that lasts as long as the process.
    pub id: String,
    /// See [`super::messages::CacheDescription::step_down_reason`].
    pub step_down_reason: Option<String>,
    /// Set for a model with sparse attention.
    pub indexer: Option<Indexer>,
    /// See [`super::messages::CacheDescription::writes_back`].
    pub writes_back: bool,
    /// See [`super::messages::CacheDescription::num_replayed_tokens`].
    pub num_replayed_tokens: usize,
}

/// The session with an engine whose KV cache is registered.
pub struct Connection {
    /// What the engine reported about itself.
    pub process: EngineProcess,
    pub(crate) session: String,
    /// Copies blocks from and to that cache.
    pub copier: Arc<BlockCopier>,
    socket: Arc<SessionSocket>,
    num_jobs: AtomicUsize,
}

impl Connection {
    pub(crate) fn new(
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

    /// Returns the `kv_transfer_params` that let a request save its blocks and load a prefix.
    /// `serial` is that of the [`crate::StateReport`] whose weights the block hashes stand for.
    pub fn request_params(
        &self,
        id: SequenceId,
        serial: u64,
        loadable: LoadablePrefix,
        prefill_only: bool,
    ) -> Value {
        let params = RequestParams {
            serial,
            session: &self.session,
            sequence: id.0,
            loadable,
            prefill_only,
        };
        json!({"starling": params})
    }

    pub(crate) fn send(&self, message: &NodeMessage<'_>) {
        self.socket.send(message);
    }

    /// Returns false once either side has shut the connection down, even with unread messages.
    pub fn is_open(&self) -> bool {
        self.socket.is_open()
    }
}

/// Keeps the engine from running a step after a state report. Dropping it sends `Acknowledged`.
pub struct AckGuard {
    pub(crate) serial: u64,
    pub(crate) socket: Arc<SessionSocket>,
}

impl AckGuard {
    /// Returns false if the engine has timed out and gone ahead.
    pub fn is_awaited(&self) -> bool {
        self.socket.is_open()
    }
}

impl Drop for AckGuard {
    fn drop(&mut self) {
        let serial = self.serial;
        self.socket.send(&NodeMessage::Acknowledged { serial });
    }
}

/// The direction of a job's copy.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum JobKind {
    /// From the engine to the host cache.
    Save,
    /// From the host cache to the engine.
    Load,
}

/// A save or load of engine blocks. Dropping the job sends `Done`, so the engine releases them.
#[derive(derive_more::Debug)]
#[debug("Job({})", request.job)]
pub struct Job {
    /// Whether the job saves or loads.
    pub kind: JobKind,
    /// The engine's message.
    pub request: JobRequest,
    /// The session on which the job arrived.
    pub connection: Arc<Connection>,
    pub(crate) received_at: Instant,
    /// When a transfer last said that it needs the blocks, in milliseconds since `received_at`.
    kept_alive_ms: AtomicU64,
    /// Reported in [`NodeMessage::Done`].
    num_loadable_tokens: AtomicUsize,
}

impl Job {
    /// Fails if the engine has exceeded the job limit.
    pub(crate) fn new(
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
    pub(crate) fn is_kept_alive(&self) -> bool {
        self.time_since_keep_alive() < KEEP_ALIVE_TIMEOUT
    }

    /// Restarts the engine's timeout for a job that waits for its turn. Skips that if the socket is
    /// filling up, as it could with hundreds of jobs.
    pub(crate) fn keep_alive_if_due(&self) {
        let is_due = self.time_since_keep_alive() >= KEEP_ALIVE_INTERVAL;
        let mut fds = [PollFd::new(&self.connection.socket.stream, PollFlags::OUT)];
        if is_due && poll(&mut fds, Some(&Timespec::default())) == Ok(1) {
            self.keep_alive();
        }
    }

    /// Offers the engine a shorter prefix, for the case that this load fails.
    pub(crate) fn offer_instead(&self, num_tokens: usize) {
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
