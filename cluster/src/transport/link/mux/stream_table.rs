//! States of the streams multiplexed over one link (a connection to a peer), guarded by the lock in
//! [the multiplexer](super).
//!
//! Callers enforce [`limits::MAX_STREAMS_PER_LINK`] on insertion.
//! [`StreamTable::select_streams_to_abort`] keeps unread data below [`limits::LINK_UNREAD_BYTES`].

use std::collections::HashMap;
use std::hash::{BuildHasher, Hasher};
use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use tokio::sync::oneshot;

use super::write_queue::WriteQueue;
use super::{LinkExit, OpenError};
use crate::limits;
use crate::transport::stream::receive_queue::{DeliveryResult, ReceiveQueue};
use crate::transport::stream::send_credits::SendCredits;
use crate::transport::stream::{Context, OpenedStream};
use crate::transport::wire::{CloseReason, StreamId};

pub(crate) type OpenResponseSender = oneshot::Sender<Result<OpenedStream, OpenError>>;
pub(crate) type Deadline = Option<tokio::time::Instant>;

/// A protocol violation by the peer. Fatal to the link.
#[derive(Debug, Clone, Copy, PartialEq, Eq, thiserror::Error)]
#[error("protocol violation: {0}")]
pub(crate) struct ProtocolViolation(pub(crate) &'static str);

/// The bytes that receivers have not read yet are totaled over all streams each time this many
/// bytes have arrived.
const RECOUNT_INTERVAL_BYTES: usize = limits::LINK_UNREAD_BYTES / 4;

pub(crate) enum StreamState {
    /// Opened locally and waiting for the peer to accept.
    PendingOutbound(Box<PendingOpen>),
    /// Opened by the peer and waiting for the local handler to accept.
    PendingInbound,
    Open,
}

pub(crate) struct PendingOpen {
    pub(crate) response_tx: OpenResponseSender,
    pub(crate) context: Context,
    pub(crate) deadline: Deadline,
}

pub(crate) struct StreamEntry {
    pub(crate) state: StreamState,
    /// `Some` while the inbound direction is open.
    pub(crate) queue: Option<Arc<ReceiveQueue>>,
    /// `Some` while the outbound direction is open.
    pub(crate) credits: Option<Arc<SendCredits>>,
}

impl StreamEntry {
    pub(crate) fn new(state: StreamState) -> Self {
        Self {
            state,
            queue: None,
            credits: None,
        }
    }

    fn is_closed(&self) -> bool {
        matches!(self.state, StreamState::Open) && self.queue.is_none() && self.credits.is_none()
    }
}

pub(crate) struct StreamTable {
    pub(crate) streams: HashMap<StreamId, StreamEntry, BuildStreamIdHasher>,
    pub(crate) next_id: StreamId,
    pub(crate) exit: Option<LinkExit>,
    /// Close with this reason as soon as there are no streams.
    pub(crate) pending_close: Option<CloseReason>,
    pub(crate) empty_since: Instant,
    bytes_since_recount: usize,
}

impl StreamTable {
    pub(crate) fn new(next_id: StreamId, now: Instant) -> Self {
        let streams = HashMap::with_hasher(BuildStreamIdHasher(rand::random()));
        Self {
            streams,
            next_id,
            exit: None,
            pending_close: None,
            empty_since: now,
            bytes_since_recount: 0,
        }
    }

    pub(crate) fn state(&self, stream: StreamId) -> Option<&StreamState> {
        self.streams.get(&stream).map(|entry| &entry.state)
    }

    /// Queues a frame for its receiver. Returns whether the caller should now check the link's
    /// unread data with `select_streams_to_abort`.
    pub(crate) fn deliver(
        &mut self,
        stream: StreamId,
        payload: Bytes,
    ) -> Result<bool, ProtocolViolation> {
        let Some(entry) = self.streams.get(&stream) else {
            return Ok(false);
        };
        let Some(queue) = &entry.queue else {
            // Data can still be in flight after the receiver has sent `Cancel`.
            return if matches!(entry.state, StreamState::Open) {
                Ok(false)
            } else {
                Err(ProtocolViolation("data before an accept"))
            };
        };
        let len = payload.len();
        if queue.deliver(payload) == DeliveryResult::WindowExceeded {
            return Err(ProtocolViolation("more data than the window allows"));
        }
        self.bytes_since_recount += len;
        Ok(self.bytes_since_recount > RECOUNT_INTERVAL_BYTES)
    }

    /// Applies credits returned by the peer.
    pub(crate) fn credit(&self, stream: StreamId, amount: u32) {
        if let Some(entry) = self.streams.get(&stream)
            && let Some(credits) = &entry.credits
        {
            credits.grant(amount);
        }
    }

    /// Returns the streams to abort, largest backlog first, to bring unread data safely below the
    /// link's limit.
    pub(crate) fn select_streams_to_abort(&mut self) -> Vec<StreamId> {
        self.bytes_since_recount = 0;
        let backlog = |(stream, entry): (&StreamId, &StreamEntry)| {
            Some((entry.queue.as_ref()?.unread_bytes(), *stream))
        };
        let mut backlogs: Vec<(usize, StreamId)> =
            self.streams.iter().filter_map(backlog).collect();
        let mut total: usize = backlogs.iter().map(|(bytes, _)| bytes).sum();
        backlogs.sort_unstable_by(|a, b| b.cmp(a));
        // Leave headroom for the data that can arrive before the next check: one recount interval
        // plus one frame.
        let target_bytes =
            limits::LINK_UNREAD_BYTES - RECOUNT_INTERVAL_BYTES - limits::MAX_FRAME_PAYLOAD;
        let mut victims = Vec::new();
        for (bytes, stream) in backlogs {
            if total <= target_bytes {
                break;
            }
            total -= bytes;
            victims.push(stream);
        }
        victims
    }

    pub(crate) fn remove_if_closed(&mut self, stream: StreamId, write_queue: &WriteQueue) {
        if let Some(entry) = self.streams.get(&stream)
            && entry.is_closed()
        {
            self.streams.remove(&stream);
            self.on_stream_removed(write_queue);
        }
    }

    pub(crate) fn on_stream_removed(&mut self, write_queue: &WriteQueue) {
        if self.streams.is_empty() {
            self.empty_since = Instant::now();
            if let (None, Some(reason)) = (&self.exit, self.pending_close.clone()) {
                self.send_goodbye(reason, write_queue);
            }
        }
    }

    pub(crate) fn send_goodbye(&mut self, reason: CloseReason, write_queue: &WriteQueue) {
        self.exit = Some(LinkExit::graceful(format!("closed locally: {reason:?}")));
        write_queue.push_goodbye(reason);
    }
}

/// Folded-multiply hash with a random per-link key, so that a peer cannot choose colliding stream
/// IDs.
#[derive(Clone, Copy)]
pub(crate) struct BuildStreamIdHasher(u64);

pub(crate) struct StreamIdHasher {
    key: u64,
    hash: u64,
}

impl BuildHasher for BuildStreamIdHasher {
    type Hasher = StreamIdHasher;

    fn build_hasher(&self) -> StreamIdHasher {
        StreamIdHasher {
            key: self.0,
            hash: 0,
        }
    }
}

impl Hasher for StreamIdHasher {
    fn finish(&self) -> u64 {
        self.hash
    }

    fn write(&mut self, bytes: &[u8]) {
        bytes
            .iter()
            .for_each(|byte| self.write_u32(u32::from(*byte)));
    }

    fn write_u32(&mut self, id: u32) {
        const MULTIPLIER: u64 = 0x9e37_79b9_7f4a_7c15;
        let product = u128::from(self.key ^ self.hash.rotate_left(32) ^ u64::from(id))
            * u128::from(MULTIPLIER);
        #[allow(clippy::cast_possible_truncation)] // both halves are folded
        let folded = product as u64 ^ (product >> 64) as u64;
        self.hash = folded;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn sequential_ids_hash_uniformly() {
        for key in [0, 1, u64::MAX, 0x1234_5678_9abc_def0] {
            let hasher = BuildStreamIdHasher(key);
            let distinct: std::collections::HashSet<(u64, u64)> = (0..4096u32)
                .map(|n| hasher.hash_one(2 * n + 1))
                .map(|hash| (hash >> 57, hash & 0xfff))
                .collect();
            assert!(distinct.len() > 3800, "{key}: {}", distinct.len());
        }
    }
}
