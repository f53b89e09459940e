//! Restores the order of an engine's KV event messages and recovers lost ones.
//!
//! A PUB socket drops messages for slow or late subscribers. On a sequence gap, [`EventSequencer`]
//! buffers later messages and requests a replay. If the gap remains, it clears all tracked blocks:
//! underestimating a cache costs the router less than routing to evicted blocks.

use std::collections::BTreeMap;

use super::{BlockSizeMismatch, EngineEvent, EventTranslator};
use crate::events::KvEvent;

/// Maximum messages buffered behind a gap before the missing ones are treated as lost.
pub const MAX_BUFFERED_MESSAGES: usize = 4096;

/// The socket on which a message arrived.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum MessageSource {
    /// The PUB socket. A sequence number that goes backward indicates an engine restart.
    Live,
    /// The replay socket.
    Replayed,
}

/// The result of processing a message.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct SequencerOutput {
    /// Translated events, in order.
    pub events: Vec<KvEvent>,
    /// Sequence number from which to request a replay. Set once per gap.
    pub replay_from: Option<u64>,
}

/// Reorder buffer in front of an [`EventTranslator`].
#[derive(Debug)]
pub struct EventSequencer {
    translator: EventTranslator,
    next_seq: u64,
    /// Tracked apart from `next_seq`, because a replay can overtake the live stream.
    last_live_seq: Option<u64>,
    buffered: BTreeMap<u64, Vec<EngineEvent>>,
    replay_requested: bool,
    gaps: u64,
}

impl EventSequencer {
    /// Creates a sequencer that expects sequence number 0 first.
    pub fn new(translator: EventTranslator) -> Self {
        Self {
            translator,
            next_seq: 0,
            last_live_seq: None,
            buffered: BTreeMap::new(),
            replay_requested: false,
            gaps: 0,
        }
    }

    /// Returns the translator, which tracks the cached blocks.
    pub fn translator(&self) -> &EventTranslator {
        &self.translator
    }

    /// Returns the translator, to change how it hashes later events.
    pub fn translator_mut(&mut self) -> &mut EventTranslator {
        &mut self.translator
    }

    /// Returns the number of unrecovered gaps, each of which cleared the tracked blocks.
    pub fn gaps(&self) -> u64 {
        self.gaps
    }

    /// Processes a message. A message that arrives on both sockets is applied once.
    ///
    /// # Errors
    /// Fails and skips the message if the block sizes are incompatible.
    pub fn handle_message(
        &mut self,
        seq: u64,
        events: Vec<EngineEvent>,
        source: MessageSource,
    ) -> Result<SequencerOutput, BlockSizeMismatch> {
        let mut output = SequencerOutput::default();
        if source == MessageSource::Live
            && self
                .last_live_seq
                .replace(seq)
                .is_some_and(|last| seq <= last)
        {
            // The engine restarted with an empty cache.
            self.translator.clear(&mut output.events);
            self.buffered.clear();
            self.next_seq = 0;
            self.replay_requested = false;
        }

        if seq < self.next_seq {
            return Ok(output);
        }

        self.buffered.entry(seq).or_insert(events);
        self.drain(&mut output.events)?;
        if self.buffered.is_empty() {
            self.replay_requested = false;
        } else if self.buffered.len() > MAX_BUFFERED_MESSAGES {
            self.skip_gaps(&mut output.events)?;
        } else if !std::mem::replace(&mut self.replay_requested, true) {
            output.replay_from = Some(self.next_seq);
        }

        Ok(output)
    }

    /// Treats all missing messages as lost. Call this when a replay ends or is unavailable.
    ///
    /// # Errors
    /// Fails if the block sizes are incompatible.
    pub fn finish_replay(&mut self) -> Result<SequencerOutput, BlockSizeMismatch> {
        let mut output = SequencerOutput::default();
        self.skip_gaps(&mut output.events)?;
        Ok(output)
    }

    fn skip_gaps(&mut self, out: &mut Vec<KvEvent>) -> Result<(), BlockSizeMismatch> {
        while let Some(first) = self.buffered.keys().next().copied() {
            self.gaps += 1;
            self.translator.clear(out);
            self.next_seq = first;
            self.drain(out)?;
        }
        self.replay_requested = false;
        Ok(())
    }

    /// Applies buffered messages up to the next gap.
    fn drain(&mut self, out: &mut Vec<KvEvent>) -> Result<(), BlockSizeMismatch> {
        while let Some(events) = self.buffered.remove(&self.next_seq) {
            self.next_seq = self.next_seq.saturating_add(1);
            self.translator.apply_batch(&events, out)?;
        }
        Ok(())
    }
}
