//! What the node knows about a sequence whose connector writes back.
//!
//! The device is then a write-back cache above host memory. Host copies of the device's blocks are
//! kept only until host memory is full, because the connector saves a sequence again before the
//! engine evicts it. Until then the sequence is *idle*, and a *flush* copies it for another worker.
//!
//! This applies to full-attention blocks. An engine reuses a hybrid model's sparse blocks at any time,
//! so they are saved as they fill.

use std::sync::Weak;
use std::time::{Duration, Instant};

use starling_ids::{BlockHash, SequenceId};
use starling_kv::pool::MIN_PROMPT_TO_BRANCH_RATIO;
use starling_metrics::Metric;

use crate::session::connection::Connection;
use crate::session::messages::{JobRequest, NodeMessage, SaveKind};

/// How long others wait for the connector to reply to a flush, which it does between two steps. A step
/// at the end of a long prompt takes seconds.
const FLUSH_REPLY_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Residence {
    /// The engine has not computed anything, and may yet load from host memory.
    Queued,
    Running,
    /// Running, and another worker needs all blocks in host memory.
    Exported,
    Idle,
    /// The connector has sent the write-back, or there will be none.
    Evicted,
}

pub(crate) struct WriteBack {
    id: SequenceId,
    connection: Weak<Connection>,
    pub(crate) residence: Residence,
    /// The full blocks that the connector has reported.
    pub(crate) num_blocks: usize,
    is_written_back: bool,
    /// Set until the connector has replied.
    flush_requested_at: Option<Instant>,
}

impl WriteBack {
    pub(crate) fn new(id: SequenceId, connection: Weak<Connection>) -> Self {
        Self {
            id,
            connection,
            residence: Residence::Queued,
            num_blocks: 0,
            is_written_back: false,
            flush_requested_at: None,
        }
    }

    /// Returns whether the device keeps the blocks, so that their host copies may go.
    pub(crate) fn is_on_device(&self) -> bool {
        matches!(self.residence, Residence::Running | Residence::Idle)
    }

    /// Returns how many leading blocks of `prefix` this sequence has, given its own `hashes`.
    pub(crate) fn count_shared(&self, hashes: &[BlockHash], prefix: &[BlockHash]) -> usize {
        let mut shared = 0..self.num_blocks.min(hashes.len()).min(prefix.len());
        // A hash covers all earlier blocks, so the equal ones come first.
        while !shared.is_empty() {
            let middle = shared.start.midpoint(shared.end);
            if hashes[middle] == prefix[middle] {
                shared.start = middle + 1;
            } else {
                shared.end = middle;
            }
        }
        shared.start
    }

    pub(crate) fn record_save(&mut self, save: &JobRequest, block_size: usize) {
        self.num_blocks = self.num_blocks.max(save.num_tokens / block_size);
        if save.save == SaveKind::WriteBack {
            self.residence = Residence::Evicted;
            self.is_written_back = true;
        }
        if save.save != SaveKind::Incremental {
            self.flush_requested_at = None;
        }
    }

    /// Counts the blocks of a write-back that has ended with `num_saved` of them in host memory.
    pub(crate) fn record_outcome(&self, num_saved: usize) {
        if self.is_written_back {
            let num_lost = self.num_blocks.saturating_sub(num_saved);
            for (outcome, count) in [("saved", num_saved), ("lost", num_lost)] {
                metrics::counter!(Metric::KvConnectorWriteBackBlocks.name(), "outcome" => outcome)
                    .increment(count as u64);
            }
        }
    }

    pub(crate) fn request_flush(&mut self, now: Instant) {
        if !self.awaits_flush(now) {
            self.flush_requested_at = Some(now);
            let sequence = self.id.0;
            self.send(&NodeMessage::Flush { sequence });
        }
    }

    pub(crate) fn awaits_flush(&self, now: Instant) -> bool {
        self.residence != Residence::Evicted
            && (self.flush_requested_at).is_some_and(|at| now < at + FLUSH_REPLY_TIMEOUT)
    }

    /// Has the engine evict an idle sequence if it is the previous turn of a prompt that has moved,
    /// of which it shares `num_shared` blocks.
    pub(crate) fn discard_if_replaced(&self, num_shared: usize) {
        let is_replaced = self.num_blocks - num_shared <= num_shared / MIN_PROMPT_TO_BRANCH_RATIO;
        if self.residence == Residence::Idle && is_replaced {
            let sequence = self.id.0;
            self.send(&NodeMessage::Discard { sequence });
        }
    }

    fn send(&self, message: &NodeMessage<'_>) {
        if let Some(connection) = self.connection.upgrade() {
            connection.send(message);
        }
    }
}
