//! Queue of encoded frames to write to a link (a multiplexed connection to a peer). Control frames
//! have priority over data.
//!
//! Senders encode frames under a short lock, and the link's write loop drains them in batches. Data
//! is bounded by the capacity that senders reserve in [the multiplexer](super), and control frames
//! by [`limits::LINK_CONTROL_BYTES`]. Frames queued after `Goodbye` are dropped.

use std::collections::VecDeque;
use std::io::IoSlice;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker};

use bytes::{Bytes, BytesMut};

use crate::limits;
use crate::transport::wire::{CloseReason, Frame, StreamId, encode_data_header, encode_header};

/// Payloads of at least this size are queued without copying.
const ZERO_COPY_THRESHOLD: usize = 8 << 10;
/// Part of the control queue that `Open` and `Accept` frames may not use, so that small control
/// frames still fit.
const CONTROL_HEADROOM: usize = 1 << 20;
const MAX_SPARE_BUFFERS: usize = 2;

#[derive(Default)]
pub(crate) struct WriteQueue {
    state: Mutex<State>,
}

#[derive(Default)]
struct State {
    control: FrameBuffer,
    data: FrameBuffer,
    /// Bytes of control frames queued or being written. Excludes `Open` payloads, for which senders
    /// reserve data capacity instead.
    control_bytes: usize,
    goodbye: Option<CloseReason>,
    closed: bool,
    overflowed: bool,
    waker: Option<Waker>,
    /// Number of queued frames at which the writer is woken.
    wake_threshold: usize,
    /// Frames queued since the last batch.
    frames: usize,
    spares: Vec<BytesMut>,
}

/// A FIFO of encoded frames.
#[derive(Default)]
struct FrameBuffer {
    /// Completed chunks, which precede `current` and are no longer appended to.
    sealed: VecDeque<Chunk>,
    current: BytesMut,
    /// Write capacity reserved for the payloads in `current`.
    reserved_bytes: usize,
}

struct Chunk {
    bytes: ChunkData,
    reserved_bytes: usize,
}

enum ChunkData {
    /// Encoded frames. The last frame's payload may be in the next chunk.
    Frames(BytesMut),
    /// Zero-copy payload of the preceding frame.
    Payload(Bytes),
}

impl ChunkData {
    fn as_slice(&self) -> &[u8] {
        match self {
            Self::Frames(bytes) => bytes,
            Self::Payload(bytes) => bytes,
        }
    }
}

/// Chunks for one coalesced write. Reused across writes.
#[derive(Default)]
pub(crate) struct WriteBatch {
    chunks: Vec<Chunk>,
    bytes: usize,
    /// This batch's share of [`State::control_bytes`].
    control_bytes: usize,
    /// Frames queued since the previous batch.
    pub(crate) frames: usize,
    /// The batch ends with `Goodbye`.
    pub(crate) is_final: bool,
}

impl WriteBatch {
    /// Fills `slices`, up to its capacity, with the bytes starting at `offset`.
    pub(crate) fn slices<'a>(&'a self, mut offset: usize, slices: &mut Vec<IoSlice<'a>>) {
        slices.clear();
        for chunk in &self.chunks {
            let bytes = chunk.bytes.as_slice();
            if offset < bytes.len() && slices.len() < slices.capacity() {
                slices.push(IoSlice::new(&bytes[offset..]));
            }
            offset = offset.saturating_sub(bytes.len());
        }
    }

    fn push(&mut self, chunk: Chunk) {
        self.bytes += chunk.bytes.as_slice().len();
        self.chunks.push(chunk);
    }

    fn reserved_bytes(&self) -> usize {
        self.chunks.iter().map(|chunk| chunk.reserved_bytes).sum()
    }

    pub(crate) fn len(&self) -> usize {
        self.bytes
    }
}

impl WriteQueue {
    /// Queues a data frame. The caller must already have reserved capacity.
    pub(crate) fn push_data(&self, stream: StreamId, payload: Bytes, reserved_bytes: usize) {
        let mut state = self.lock();
        if state.is_closed() {
            return;
        }
        encode_data_header(stream, payload.len(), &mut state.data.current);
        state.data.push_payload(payload, reserved_bytes);
        state.on_frame_queued();
    }

    pub(crate) fn push_after_data(&self, frame: &Frame) {
        let mut state = self.lock();
        if !state.is_closed() {
            state.data.push_frame(frame, 0);
            state.on_frame_queued();
        }
    }

    /// Queues a control frame, or returns `false` if the control queue is full.
    pub(crate) fn try_push_control(&self, frame: &Frame, reserved_bytes: usize) -> bool {
        let mut state = self.lock();
        if state.is_closed() {
            return true;
        }
        let payload = match frame {
            Frame::Accept { reply, .. } => reply.len(),
            _ => 0,
        };
        if state.control_bytes + payload > limits::LINK_CONTROL_BYTES - CONTROL_HEADROOM {
            return false;
        }
        let bytes = state.control.push_frame(frame, reserved_bytes);
        state.control_bytes += bytes - reserved_bytes;
        state.on_frame_queued();
        true
    }

    /// Queues a small control frame, or marks the queue as overflowed if the headroom is exhausted.
    pub(crate) fn push_control(&self, frame: &Frame) {
        let mut state = self.lock();
        if state.is_closed() {
            return;
        }
        if state.control_bytes > limits::LINK_CONTROL_BYTES - limits::MAX_FRAME_HEADER {
            state.overflowed = true;
            return;
        }
        state.control_bytes += state.control.push_frame(frame, 0);
        state.on_frame_queued();
    }

    /// Returns whether the control queue overflowed because the peer is not reading.
    pub(crate) fn has_overflowed(&self) -> bool {
        self.lock().overflowed
    }

    /// Queues `Goodbye` after all pending frames and closes the queue.
    pub(crate) fn push_goodbye(&self, reason: CloseReason) {
        let mut state = self.lock();
        state.goodbye.get_or_insert(reason);
        state.on_frame_queued();
    }

    /// Closes the queue and discards pending frames.
    pub(crate) fn close(&self) {
        let mut state = self.lock();
        state.closed = true;
        let dropped = (
            std::mem::take(&mut state.control),
            std::mem::take(&mut state.data),
        );
        drop(state);
        drop(dropped);
    }

    /// Ready when there is something to write.
    pub(crate) fn poll_ready(&self, cx: &Context<'_>) -> Poll<()> {
        let mut state = self.lock();
        let idle = state.control.is_empty()
            && state.data.is_empty()
            && (state.goodbye.is_none() || state.closed);
        if !idle {
            return Poll::Ready(());
        }
        state.register_waker(cx);
        Poll::Pending
    }

    /// Defers waking the writer until `frames` frames, a full batch of data or a zero-copy payload
    /// is queued.
    pub(crate) fn set_wake_threshold(&self, frames: usize, cx: &Context<'_>) {
        let mut state = self.lock();
        state.wake_threshold = frames;
        state.register_waker(cx);
    }

    /// Moves about [`limits::WRITE_BATCH_BYTES`] into `batch`, control frames first. Appends a
    /// pending `Goodbye` once both buffers are empty.
    pub(crate) fn fill_batch(&self, batch: &mut WriteBatch) {
        let mut state = self.lock();
        state.waker = None;
        state.wake_threshold = 0;
        batch.frames = std::mem::take(&mut state.frames);
        let state = &mut *state;
        let control_drained = state.control.drain_into(batch, &mut state.spares);
        batch.control_bytes = batch.bytes - batch.reserved_bytes();
        if control_drained {
            state.data.drain_into(batch, &mut state.spares);
        }
        let drained = state.control.is_empty() && state.data.is_empty();
        if drained && let Some(reason) = state.goodbye.clone() {
            let mut bytes = BytesMut::new();
            encode_header(&Frame::Goodbye(reason), &mut bytes);
            batch.push(Chunk {
                bytes: ChunkData::Frames(bytes),
                reserved_bytes: 0,
            });
            batch.is_final = true;
        }
    }

    /// Recycles a written batch and returns the number of reserved bytes to release.
    pub(crate) fn on_written(&self, batch: &mut WriteBatch) -> usize {
        let mut state = self.lock();
        let reserved_bytes = batch.reserved_bytes();
        state.control_bytes -= batch.control_bytes;
        for chunk in batch.chunks.drain(..) {
            if let ChunkData::Frames(mut bytes) = chunk.bytes
                && state.spares.len() < MAX_SPARE_BUFFERS
                && bytes.capacity() <= 2 * limits::WRITE_BATCH_BYTES
            {
                bytes.clear();
                state.spares.push(bytes);
            }
        }
        batch.bytes = 0;
        batch.control_bytes = 0;
        reserved_bytes
    }

    fn lock(&self) -> MutexGuard<'_, State> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    pub(crate) fn is_poisoned(&self) -> bool {
        self.state.is_poisoned()
    }
}

impl State {
    fn is_closed(&self) -> bool {
        self.closed || self.goodbye.is_some()
    }

    fn register_waker(&mut self, cx: &Context<'_>) {
        match &mut self.waker {
            Some(waker) => waker.clone_from(cx.waker()),
            none => *none = Some(cx.waker().clone()),
        }
    }

    fn on_frame_queued(&mut self) {
        self.frames += 1;
        let batch_ready = self.frames >= self.wake_threshold || !self.data.sealed.is_empty();
        if batch_ready && let Some(waker) = self.waker.take() {
            waker.wake();
        }
    }
}

impl FrameBuffer {
    fn is_empty(&self) -> bool {
        self.sealed.is_empty() && self.current.is_empty()
    }

    /// Appends a frame and returns its encoded size.
    fn push_frame(&mut self, frame: &Frame, reserved_bytes: usize) -> usize {
        let before = self.current.len();
        let payload = encode_header(frame, &mut self.current);
        let header_len = self.current.len() - before;
        let payload = payload.unwrap_or_default();
        let len = header_len + payload.len();
        self.push_payload(payload, reserved_bytes);
        len
    }

    /// Appends the payload for the most recently appended header.
    fn push_payload(&mut self, payload: Bytes, reserved_bytes: usize) {
        if payload.len() < ZERO_COPY_THRESHOLD {
            self.current.extend_from_slice(&payload);
            self.reserved_bytes += reserved_bytes;
            if self.current.len() >= limits::WRITE_BATCH_BYTES {
                self.seal();
            }
        } else {
            self.seal();
            self.sealed.push_back(Chunk {
                bytes: ChunkData::Payload(payload),
                reserved_bytes,
            });
        }
    }

    fn seal(&mut self) {
        let chunk = Chunk {
            bytes: ChunkData::Frames(std::mem::take(&mut self.current)),
            reserved_bytes: std::mem::take(&mut self.reserved_bytes),
        };
        self.sealed.push_back(chunk);
    }

    /// Moves chunks until `batch` is full, keeping each payload with its header. Returns whether
    /// the buffer was emptied.
    fn drain_into(&mut self, batch: &mut WriteBatch, spares: &mut Vec<BytesMut>) -> bool {
        while let Some(next) = self.sealed.front() {
            if batch.bytes >= limits::WRITE_BATCH_BYTES
                && matches!(next.bytes, ChunkData::Frames(_))
            {
                return false;
            }
            if let Some(chunk) = self.sealed.pop_front() {
                batch.push(chunk);
            }
        }
        if batch.bytes >= limits::WRITE_BATCH_BYTES && !self.current.is_empty() {
            return false;
        }
        if !self.current.is_empty() {
            let next = spares.pop().unwrap_or_default();
            let bytes = ChunkData::Frames(std::mem::replace(&mut self.current, next));
            batch.push(Chunk {
                bytes,
                reserved_bytes: std::mem::take(&mut self.reserved_bytes),
            });
        }
        true
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::transport::wire::Decoder;

    /// Drains the queue and decodes each batch.
    fn drain_batches(queue: &WriteQueue) -> Vec<Vec<Frame>> {
        let mut batch = WriteBatch::default();
        let mut written = Vec::new();
        while queue
            .poll_ready(&Context::from_waker(Waker::noop()))
            .is_ready()
            && !batch.is_final
        {
            queue.fill_batch(&mut batch);

            let mut decoder = Decoder::default();
            let mut offset = 0;
            while offset < batch.len() {
                let mut slices = Vec::with_capacity(2);
                batch.slices(offset, &mut slices);
                for slice in &slices {
                    decoder.buffer().extend_from_slice(slice);
                    offset += slice.len();
                }
            }

            let mut frames = Vec::new();
            while let Some(frame) = decoder.decode().unwrap() {
                frames.push(frame);
            }
            written.push(frames);
            queue.on_written(&mut batch);
        }

        written
    }

    fn data(stream: StreamId, len: usize) -> Frame {
        Frame::Data {
            stream,
            payload: Bytes::from(vec![1; len]),
        }
    }

    fn push(queue: &WriteQueue, frame: Frame) {
        match frame {
            Frame::Data { stream, payload } => {
                let reserved_bytes = payload.len();
                queue.push_data(stream, payload, reserved_bytes);
            }
            other => queue.push_control(&other),
        }
    }

    #[test]
    fn control_precedes_data_and_order_is_preserved() {
        let queue = WriteQueue::default();
        let large = data(1, 3 * limits::WRITE_BATCH_BYTES);
        for frame in [
            data(1, 3),
            large.clone(),
            data(1, ZERO_COPY_THRESHOLD),
            data(2, 0),
            Frame::Ping(1),
            Frame::Cancel { stream: 9 },
        ] {
            push(&queue, frame);
        }
        queue.push_after_data(&Frame::End { stream: 2 });

        let written = drain_batches(&queue);
        assert_eq!(
            written[0],
            [
                Frame::Ping(1),
                Frame::Cancel { stream: 9 },
                data(1, 3),
                large
            ]
        );

        let rest: Vec<Frame> = written[1..].concat();
        assert_eq!(
            rest,
            [
                data(1, ZERO_COPY_THRESHOLD),
                data(2, 0),
                Frame::End { stream: 2 }
            ]
        );
    }

    #[test]
    fn control_frame_skips_data_backlog() {
        let queue = WriteQueue::default();
        for _ in 0..100 {
            push(&queue, data(1, 4000));
        }
        let mut batch = WriteBatch::default();
        queue.fill_batch(&mut batch);
        assert!(batch.len() < 2 * limits::WRITE_BATCH_BYTES);
        let reserved_bytes = queue.on_written(&mut batch);
        assert!(
            (60_000..80_000).contains(&reserved_bytes),
            "{reserved_bytes}"
        );
        push(&queue, Frame::Ping(7));
        assert_eq!(drain_batches(&queue)[0][0], Frame::Ping(7));
    }

    #[test]
    fn goodbye_is_the_final_frame() {
        let queue = WriteQueue::default();
        push(&queue, data(1, 3));
        queue.push_goodbye(CloseReason::Idle);
        push(&queue, Frame::Ping(1));
        push(&queue, data(1, 3));
        assert_eq!(
            drain_batches(&queue).concat(),
            [data(1, 3), Frame::Goodbye(CloseReason::Idle)]
        );
    }

    #[test]
    fn control_queue_is_bounded() {
        let queue = WriteQueue::default();
        let reply = Bytes::from(vec![0; 1 << 20]);
        let accept = |stream| Frame::Accept {
            stream,
            reply: reply.clone(),
        };
        let accepted = (0..100)
            .take_while(|stream| queue.try_push_control(&accept(*stream), 0))
            .count();
        assert!((20..32).contains(&accepted), "{accepted}");
        for n in 0..1_000_000 {
            queue.push_control(&Frame::Pong(n));
        }
        assert!(queue.has_overflowed());
        assert!(queue.lock().control_bytes <= limits::LINK_CONTROL_BYTES);
        drain_batches(&queue);
        assert_eq!(queue.lock().control_bytes, 0);
    }
}
