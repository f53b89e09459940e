//! The progress that an engine reports, by which its worker tells a hung engine from a slow one.

use std::cell::RefCell;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use crate::interface::SequenceId;

/// How often a worker checks its engine's progress.
pub const CHECK_INTERVAL: Duration = Duration::from_millis(250);

/// Thresholds for declaring an engine hung.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct StallConfig {
    /// Longest time without progress.
    pub timeout: Duration,
    /// Slowest prefill expected of an external server, in tokens per second.
    pub min_prefill_rate: u64,
}

impl Default for StallConfig {
    fn default() -> Self {
        Self {
            timeout: Duration::from_secs(20),
            min_prefill_rate: 50,
        }
    }
}

/// What an external server has done since it was last asked, and what it has left to do.
#[derive(Debug, Default)]
pub struct Progress {
    /// Whether the model has produced part of a response.
    pub has_output: bool,
    /// Whether there is an indirect sign of work, such as a KV event or a changed token counter.
    pub has_activity: bool,
    /// Whether a request was answered with an error, which the HTTP frontend of a hung server can
    /// still do.
    pub has_refused: bool,
    /// Whether the server is paused, asleep or loading weights.
    pub is_paused: bool,
    /// Whether the server has yet to recover from a stall or a hang.
    pub is_stalled: bool,
    /// Whether a request may be silent because the server has queued or preempted it.
    pub may_queue: bool,
    /// The requests that the server is running.
    pub requests: Vec<RequestProgress>,
    /// For each device, the number of turns that its saves and loads have had so far, or `None` if
    /// it has none to run.
    pub copy_turns: Vec<Option<u64>>,
}

/// One request's part of [`Progress`].
#[derive(Debug)]
pub struct RequestProgress {
    /// The request's sequence.
    pub id: SequenceId,
    /// Whether part of the response has arrived.
    pub has_chunk: bool,
    /// The length of the prompt, until the first token has arrived.
    pub pending_prompt_tokens: Option<u64>,
    /// Whether the server may withhold output, as its tool parser does until a call is complete.
    pub may_buffer: bool,
}

/// A worker's verdict on the [`Progress`] of a server.
#[derive(Debug, PartialEq, Eq)]
pub enum Stall {
    /// The server, or its last probe, has exceeded the stall timeout, which compiling a kernel can
    /// cause. The engine must keep its requests, and send a new probe.
    Server,
    /// The server has stayed stalled for longer than any compilation. The engine must fail every
    /// request, and stay unavailable until a probe completes. Holds the time that it was allowed.
    Hung(Duration),
    /// The engine must fail these requests, which timed out individually.
    Requests(Vec<SequenceId>),
}

thread_local! {
    static CURRENT: RefCell<Option<Heartbeat>> = const { RefCell::new(None) };
}

/// Counts the [`report_progress`] calls of one engine thread. Clones share the count.
#[derive(Debug, Clone, Default)]
pub struct Heartbeat(Arc<AtomicU64>);

impl Heartbeat {
    /// Starts counting the calling thread's progress.
    pub fn attach_to_current_thread(&self) {
        CURRENT.set(Some(self.clone()));
    }

    /// Returns the number of progress reports so far.
    pub fn count(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// Reports progress on the calling thread. An engine calls this during any step that may outlast
/// the stall timeout.
pub fn report_progress() {
    CURRENT.with_borrow(|heartbeat| {
        if let Some(heartbeat) = heartbeat {
            heartbeat.0.fetch_add(1, Ordering::Relaxed);
        }
    });
}
