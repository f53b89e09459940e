//! KV cache events published by workers, and in-order delivery for subscribers.
//!
//! [`EventCursor`] deduplicates and reorders one worker's batches. On a gap it buffers up to
//! [`MAX_BUFFERED_BATCHES`] and requests the worker's *inventory*, a snapshot of all its cached
//! blocks.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use starling_ids::{BlockHash, Incarnation, WorkerId};

use crate::tier::Tier;

/// A change to the blocks a worker caches on its device or an offload tier.
///
/// [Tagged](crate::hash::tag) hashes are not part of a chain, and their parents are ignored.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum KvEvent {
    /// A chain of blocks was cached on the device.
    Stored {
        /// Parent of the first block; `None` at the start of a sequence.
        parent: Option<BlockHash>,
        /// Block hashes, each the child of the previous one.
        blocks: Vec<BlockHash>,
    },
    /// Blocks were evicted from the device. Their children may remain cached.
    Removed {
        /// Block hashes, in any order.
        blocks: Vec<BlockHash>,
    },
    /// The device cache was cleared.
    Cleared,
    /// A chain of blocks was stored on an offload tier. Its ancestors may be on other tiers.
    OffloadStored {
        /// The offload tier.
        tier: Tier,
        /// Parent of the first block; `None` at the start of a sequence.
        parent: Option<BlockHash>,
        /// Block hashes, each the child of the previous one.
        blocks: Vec<BlockHash>,
    },
    /// Blocks were evicted from an offload tier.
    OffloadRemoved {
        /// The offload tier.
        tier: Tier,
        /// Block hashes, in any order.
        blocks: Vec<BlockHash>,
    },
    /// An offload tier was cleared.
    OffloadCleared {
        /// The offload tier.
        tier: Tier,
    },
}

impl KvEvent {
    /// Returns the tier that the event changes.
    pub fn tier(&self) -> Tier {
        match self {
            Self::Stored { .. } | Self::Removed { .. } | Self::Cleared => Tier::Device,
            Self::OffloadStored { tier, .. }
            | Self::OffloadRemoved { tier, .. }
            | Self::OffloadCleared { tier } => *tier,
        }
    }

    /// Returns the blocks that the event lists, or `None` if it clears a tier.
    pub fn blocks_mut(&mut self) -> Option<&mut Vec<BlockHash>> {
        match self {
            Self::Stored { blocks, .. }
            | Self::Removed { blocks }
            | Self::OffloadStored { blocks, .. }
            | Self::OffloadRemoved { blocks, .. } => Some(blocks),
            Self::Cleared | Self::OffloadCleared { .. } => None,
        }
    }

    /// Turns an event of an [`EventLog`] into that of the offload tier `tier`.
    pub(crate) fn offloaded(self, tier: Tier) -> Self {
        match self {
            Self::Stored { parent, blocks } => Self::OffloadStored {
                tier,
                parent,
                blocks,
            },
            Self::Removed { blocks } => Self::OffloadRemoved { tier, blocks },
            other => other,
        }
    }
}

/// Collects the changes of one tier as device events, and merges consecutive ones.
#[derive(Debug, Clone, Default)]
pub(crate) struct EventLog(Vec<KvEvent>);

impl EventLog {
    pub(crate) fn record_stored(&mut self, parent: Option<BlockHash>, hash: BlockHash) {
        match self.0.last_mut() {
            Some(KvEvent::Stored { blocks, .. })
                if parent.is_some() && blocks.last().copied() == parent =>
            {
                blocks.push(hash);
            }
            _ => self.0.push(KvEvent::Stored {
                parent,
                blocks: vec![hash],
            }),
        }
    }

    pub(crate) fn record_removed(&mut self, hash: BlockHash) {
        match self.0.last_mut() {
            Some(KvEvent::Removed { blocks }) => blocks.push(hash),
            _ => self.0.push(KvEvent::Removed { blocks: vec![hash] }),
        }
    }

    pub(crate) fn take(&mut self) -> Vec<KvEvent> {
        std::mem::take(&mut self.0)
    }
}

/// Consecutive events from one worker. The next batch starts at `seq + events.len()`.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EventBatch {
    /// The publishing worker.
    pub worker: WorkerId,
    /// The worker's incarnation, which changes on restart. Batches from an earlier one are
    /// rejected.
    pub incarnation: Incarnation,
    /// Sequence number of the first event.
    pub seq: u64,
    /// Events in the order they occurred.
    pub events: Vec<KvEvent>,
}

/// Maximum batches buffered while earlier events are missing. Further batches are dropped; a later
/// inventory includes their changes.
pub const MAX_BUFFERED_BATCHES: usize = 64;

/// The result of passing a batch or an inventory to an [`EventCursor`].
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct CursorOutput {
    /// Events to apply now, in order.
    pub events: Vec<KvEvent>,
    /// Whether to request the worker's inventory. Set once per gap.
    pub resync: bool,
}

/// A batch or inventory belongs to another incarnation. The cursor is unchanged.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("received events from incarnation {received}, expected {current}")]
pub struct WrongIncarnation {
    /// The sender's incarnation.
    pub received: Incarnation,
    /// The incarnation that the cursor tracks.
    pub current: Incarnation,
}

/// A subscriber's position in the event stream of one worker incarnation.
#[derive(Debug, Clone)]
pub struct EventCursor {
    incarnation: Incarnation,
    next_seq: u64,
    /// Batches received after a gap, by sequence number.
    buffered: BTreeMap<u64, Vec<KvEvent>>,
    /// Whether an inventory request is outstanding.
    resyncing: bool,
}

impl EventCursor {
    /// Creates a cursor at sequence number 0.
    pub fn new(incarnation: Incarnation) -> Self {
        Self {
            incarnation,
            next_seq: 0,
            buffered: BTreeMap::new(),
            resyncing: false,
        }
    }

    /// Returns the next expected sequence number, in the worker's numbering.
    pub fn next_seq(&self) -> u64 {
        self.next_seq
    }

    /// Returns whether events are missing. The caller retries inventory requests that time out.
    pub fn has_gap(&self) -> bool {
        !self.buffered.is_empty() || self.resyncing
    }

    /// Accepts a batch and returns the events that can now be applied.
    pub fn accept(&mut self, batch: EventBatch) -> Result<CursorOutput, WrongIncarnation> {
        self.check_incarnation(batch.incarnation)?;

        let mut output = CursorOutput::default();
        let end = batch.seq.saturating_add(batch.events.len() as u64);
        if end <= self.next_seq {
            return Ok(output);
        }

        if batch.seq > self.next_seq {
            output.resync = !std::mem::replace(&mut self.resyncing, true);
            let should_buffer = match self.buffered.get(&batch.seq) {
                Some(buffered) => buffered.len() < batch.events.len(),
                None => self.buffered.len() < MAX_BUFFERED_BATCHES,
            };
            if should_buffer {
                self.buffered.insert(batch.seq, batch.events);
            }
            return Ok(output);
        }

        self.append_new(batch.seq, batch.events, &mut output);
        self.drain(&mut output);
        // A late batch that closes the gap makes the resync unnecessary.
        self.resyncing &= !self.buffered.is_empty();
        Ok(output)
    }

    /// Advances past an inventory that covers all events before `next_seq`.
    ///
    /// Returns `None` if the inventory is stale and must be discarded. Otherwise the caller
    /// replaces its state with the inventory, then applies the returned events.
    pub fn finish_resync(
        &mut self,
        incarnation: Incarnation,
        next_seq: u64,
    ) -> Result<Option<CursorOutput>, WrongIncarnation> {
        self.check_incarnation(incarnation)?;
        if next_seq < self.next_seq {
            return Ok(None);
        }
        self.next_seq = next_seq;
        let mut output = CursorOutput::default();
        self.drain(&mut output);
        // If batches remain buffered, events sent after the inventory are also missing, so request
        // another one.
        self.resyncing = !self.buffered.is_empty();
        output.resync = self.resyncing;
        Ok(Some(output))
    }

    fn check_incarnation(&self, received: Incarnation) -> Result<(), WrongIncarnation> {
        let current = self.incarnation;
        if received == current {
            Ok(())
        } else {
            Err(WrongIncarnation { received, current })
        }
    }

    /// Emits buffered batches up to the next gap.
    fn drain(&mut self, output: &mut CursorOutput) {
        while let Some(entry) = self.buffered.first_entry() {
            if *entry.key() > self.next_seq {
                break;
            }
            let (seq, events) = entry.remove_entry();
            self.append_new(seq, events, output);
        }
    }

    /// Emits a batch that starts at or before `next_seq`, skipping duplicates.
    fn append_new(&mut self, seq: u64, mut events: Vec<KvEvent>, output: &mut CursorOutput) {
        let duplicates = usize::try_from(self.next_seq.saturating_sub(seq))
            .unwrap_or(usize::MAX)
            .min(events.len());
        self.next_seq = self.next_seq.max(seq.saturating_add(events.len() as u64));
        output.events.extend(events.drain(duplicates..));
    }
}
