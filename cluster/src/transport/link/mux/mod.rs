//! Stream multiplexer for one link (a TLS connection to a peer).
//!
//! The multiplexer is I/O-free: [`super::io`] feeds it inbound frames and drains its
//! [`write_queue`]. Data and credit frames dominate the traffic and are processed in batches
//! under one lock acquisition.
//!
//! Memory is bounded by [`limits::MAX_LINK_BYTES`], which covers the stream table, queued payloads,
//! control frames and unread data. A peer that exceeds its window or overflows the control queue
//! causes a [`ProtocolViolation`], which closes the link.

mod stream_adapter;
mod stream_table;
pub(super) mod write_queue;

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use bytes::Bytes;
use starling_ids::{Incarnation, NodeId};
use tokio::sync::{Semaphore, oneshot};

use crate::error::{RpcError, StreamError};
use crate::limits;
use crate::supervision::TaskSpawner;
use crate::transport::stream::receive_queue::StreamEnd;
use crate::transport::stream::window::FlowWindow;
use crate::transport::stream::{
    Acceptor, Context, Endpoints, IncomingStream, OpenedStream, StreamRx, StreamTx,
};
use crate::transport::wire::{
    CloseReason, Decoder, FailReason, Frame, Hello, OpenHeader, StreamId, WireError,
};
use stream_table::{
    Deadline, PendingOpen, ProtocolViolation, StreamEntry, StreamState, StreamTable,
};
use write_queue::{WriteBatch, WriteQueue};

/// Describes why a link terminated.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct LinkExit {
    pub(crate) reason: Arc<str>,
    /// After a graceful close, streams that were not yet accepted can be retried on another link.
    pub(crate) graceful: bool,
}

impl LinkExit {
    pub(super) fn graceful(reason: impl Into<Arc<str>>) -> Self {
        Self {
            reason: reason.into(),
            graceful: true,
        }
    }

    pub(super) fn error(reason: impl Into<Arc<str>>) -> Self {
        Self {
            reason: reason.into(),
            graceful: false,
        }
    }
}

#[derive(Debug)]
pub(crate) enum OpenError {
    Stream(StreamError),
    /// The link closed gracefully before the stream was accepted. Retry on another link.
    Closed,
}

/// Link state shared by the I/O tasks and all streams.
#[derive(derive_more::Debug)]
#[debug("Mux({} {} #{})", self.peer, self.incarnation, self.id)]
pub(crate) struct Mux {
    /// Link ID, monotonically increasing within the process.
    pub(crate) id: u64,
    pub(crate) peer: NodeId,
    pub(crate) incarnation: Incarnation,
    pub(crate) is_dialer: bool,
    pub(super) max_payload: usize,
    /// The peer's receive window.
    pub(super) window: FlowWindow,
    /// Free payload bytes in the write queue.
    pub(super) write_capacity: Semaphore,
    pub(super) write_queue: WriteQueue,
    table: Mutex<StreamTable>,
    created_at: Instant,
    last_received_ns: AtomicU64,
    endpoints: Endpoints,
    handlers: TaskSpawner,
}

const MAX_FRAMES_PER_LOCK: usize = 256;

/// Invalid input from the peer. Fatal to the link.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum ProtocolError {
    #[error(transparent)]
    Wire(#[from] WireError),
    #[error(transparent)]
    Violation(#[from] ProtocolViolation),
}

impl Mux {
    pub(crate) fn new(
        peer: &Hello,
        is_dialer: bool,
        endpoints: Endpoints,
        handlers: TaskSpawner,
    ) -> Arc<Self> {
        static NEXT_ID: AtomicU64 = AtomicU64::new(1);
        let now = Instant::now();
        Arc::new(Self {
            id: NEXT_ID.fetch_add(1, Ordering::Relaxed),
            peer: peer.node.clone(),
            incarnation: peer.incarnation,
            is_dialer,
            max_payload: limits::MAX_FRAME_PAYLOAD.min(peer.max_payload as usize),
            window: FlowWindow::new(peer.window, peer.window_bytes),
            write_capacity: Semaphore::new(limits::LINK_QUEUE_BYTES),
            write_queue: WriteQueue::default(),
            table: Mutex::new(StreamTable::new(if is_dialer { 1 } else { 2 }, now)),
            created_at: now,
            last_received_ns: AtomicU64::new(0),
            endpoints,
            handlers,
        })
    }

    /// Opens a stream and waits for the peer to accept or reject it.
    pub(crate) async fn open(
        self: &Arc<Self>,
        header: OpenHeader,
        body: Bytes,
    ) -> Result<OpenedStream, OpenError> {
        if body.len() > self.max_payload {
            let error = StreamError::TooLarge {
                len: body.len(),
                limit: self.max_payload,
            };
            return Err(OpenError::Stream(error));
        }
        let deadline = header.context.deadline();
        let timeout = header.context.open_timeout();
        match tokio::time::timeout(timeout, self.send_open(header, body, deadline)).await {
            Ok(result) => result,
            Err(_) => Err(OpenError::Stream(StreamError::Deadline)),
        }
    }

    async fn send_open(
        self: &Arc<Self>,
        header: OpenHeader,
        body: Bytes,
        deadline: Deadline,
    ) -> Result<OpenedStream, OpenError> {
        let reserved_bytes = u32::try_from(body.len()).unwrap_or(u32::MAX);
        match self.write_capacity.acquire_many(reserved_bytes).await {
            Ok(permit) => permit.forget(),
            Err(_) => return Err(self.closed_error()),
        }

        let (sender, receiver) = oneshot::channel();
        let pending = PendingOpen {
            response_tx: sender,
            context: header.context.clone(),
            deadline,
        };
        let state = StreamState::PendingOutbound(Box::new(pending));
        let stream = match self.insert_outbound(state) {
            Ok(stream) => stream,
            Err(error) => {
                self.write_capacity.add_permits(reserved_bytes as usize);
                return Err(error);
            }
        };

        // Cancels the open if this future is dropped or times out.
        let _cancel_guard = CancelOpenGuard(self, stream);
        let frame = Frame::Open {
            stream,
            header: Box::new(header),
            body,
        };
        let queued = self
            .write_queue
            .try_push_control(&frame, reserved_bytes as usize);
        drop(frame);
        if !queued {
            self.remove(stream);
            self.write_capacity.add_permits(reserved_bytes as usize);
            let error = RpcError::overloaded("link write queue is full");
            return Err(OpenError::Stream(StreamError::Rejected(error)));
        }

        receiver.await.unwrap_or_else(|_| Err(self.closed_error()))
    }

    fn insert_outbound(&self, state: StreamState) -> Result<StreamId, OpenError> {
        let mut table = self.table();
        if table.exit.is_some() {
            drop(table);
            return Err(self.closed_error());
        }
        if table.streams.len() >= limits::MAX_STREAMS_PER_LINK {
            let error = RpcError::overloaded("too many streams on one link");
            return Err(OpenError::Stream(StreamError::Rejected(error)));
        }
        let stream = table.next_id;
        // IDs are never reused, so a link that exhausts them is drained and replaced.
        let Some(next) = stream.checked_add(2) else {
            table.pending_close.get_or_insert(CloseReason::Idle);
            return Err(OpenError::Stream(StreamError::Broken(
                "link has exhausted its stream IDs".to_owned(),
            )));
        };
        table.next_id = next;
        table.streams.insert(stream, StreamEntry::new(state));
        Ok(stream)
    }

    fn closed_error(&self) -> OpenError {
        match self.exit_status() {
            Some(exit) if !exit.graceful => {
                OpenError::Stream(StreamError::Broken(exit.reason.to_string()))
            }
            _ => OpenError::Closed,
        }
    }

    pub(super) fn on_receiver_closed(&self, stream: StreamId) {
        let mut table = self.table();
        if let Some(entry) = table.streams.get_mut(&stream) {
            entry.queue = None;
        }
        table.remove_if_closed(stream, &self.write_queue);
    }

    pub(super) fn on_sender_closed(&self, stream: StreamId) {
        let mut table = self.table();
        let entry = table.streams.get_mut(&stream);
        let credits = entry.and_then(|entry| entry.credits.take());
        table.remove_if_closed(stream, &self.write_queue);
        drop((table, credits));
    }

    fn remove(&self, stream: StreamId) -> Option<StreamEntry> {
        let mut table = self.table();
        let entry = table.streams.remove(&stream);
        table.on_stream_removed(&self.write_queue);
        entry
    }

    /// Cancels a pending open. Does nothing if the peer has already responded.
    fn cancel_open(&self, stream: StreamId) {
        let mut table = self.table();
        if !matches!(table.state(stream), Some(StreamState::PendingOutbound(_))) {
            return;
        }
        let entry = table.streams.remove(&stream);
        // The peer may already have accepted the stream, so close both directions: `Cancel` stops
        // the peer's sender and `Fail` stops its receiver.
        self.write_queue.push_control(&Frame::Cancel { stream });
        let reason = Box::new(FailReason::Dropped("caller canceled the open".to_owned()));
        self.write_queue
            .push_control(&Frame::Fail { stream, reason });
        table.on_stream_removed(&self.write_queue);
        drop((table, entry));
    }

    /// Terminates the link and fails all its streams immediately.
    pub(crate) fn terminate(&self, exit: &LinkExit) {
        let streams = {
            let mut table = self.table();
            table.exit.get_or_insert_with(|| exit.clone());
            table.streams.drain().collect::<Vec<_>>()
        };

        self.write_capacity.close();
        self.write_queue.close();

        let broken = || StreamError::Broken(exit.reason.to_string());
        for (_, entry) in streams {
            if let StreamState::PendingOutbound(pending) = entry.state {
                let error = if exit.graceful {
                    OpenError::Closed
                } else {
                    OpenError::Stream(broken())
                };
                pending.response_tx.send(Err(error)).ok();
            }

            entry.credits.inspect(|credits| credits.stop(broken()));
            // The receiver sees buffered data before the error.
            entry
                .queue
                .inspect(|queue| queue.finish(StreamEnd::Broken(exit.reason.clone())));
        }
    }

    /// Sends `Goodbye` and stops accepting new streams. If streams are active, a close with reason
    /// `Idle` is skipped, and one with reason `Duplicate` is deferred until they finish.
    pub(crate) fn close(&self, reason: CloseReason) {
        let mut table = self.table();
        let wait_for_streams = matches!(reason, CloseReason::Idle | CloseReason::Duplicate);
        if table.exit.is_some() {
            return;
        }
        if wait_for_streams && !table.streams.is_empty() {
            if reason == CloseReason::Duplicate {
                table.pending_close = Some(reason);
            }
            return;
        }
        table.send_goodbye(reason, &self.write_queue);
    }

    pub(crate) fn exit_status(&self) -> Option<LinkExit> {
        self.table().exit.clone()
    }

    /// Returns whether the link accepts new streams.
    pub(crate) fn is_open(&self) -> bool {
        let table = self.table();
        table.exit.is_none() && table.pending_close.is_none()
    }

    /// Returns the number of open streams and the time since the table last became empty.
    pub(crate) fn activity(&self) -> (usize, Duration) {
        let table = self.table();
        (table.streams.len(), table.empty_since.elapsed())
    }

    pub(crate) fn age(&self) -> Duration {
        self.created_at.elapsed()
    }

    pub(crate) fn record_received(&self) {
        let now = u64::try_from(self.created_at.elapsed().as_nanos()).unwrap_or(u64::MAX);
        self.last_received_ns.store(now, Ordering::Relaxed);
    }

    pub(super) fn received_at(&self) -> Instant {
        self.created_at + Duration::from_nanos(self.last_received_ns.load(Ordering::Relaxed))
    }

    pub(crate) fn time_since_received(&self) -> Duration {
        self.received_at().elapsed()
    }

    /// Pings the peer and returns whether any data arrives within `timeout`, or `None` if the link
    /// terminates.
    pub(crate) async fn probe(&self, timeout: Duration) -> Option<bool> {
        const POLL_INTERVAL: Duration = Duration::from_millis(20);
        let started = Instant::now();
        self.write_queue.push_control(&Frame::Ping(0));
        while started.elapsed() < timeout {
            tokio::time::sleep(POLL_INTERVAL).await;
            if self.exit_status().is_some() {
                return None;
            }
            if self.received_at() >= started {
                return Some(true);
            }
        }
        Some(false)
    }

    /// Releases the capacity reserved by a written batch.
    pub(super) fn on_written(&self, batch: &mut WriteBatch) {
        let reserved_bytes = self.write_queue.on_written(batch);
        if reserved_bytes > 0 {
            self.write_capacity.add_permits(reserved_bytes);
        }
    }

    pub(super) fn table(&self) -> MutexGuard<'_, StreamTable> {
        self.table.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether a panic may have left the stream table or the send queue inconsistent.
    pub(super) fn is_poisoned(&self) -> bool {
        self.table.is_poisoned() || self.write_queue.is_poisoned()
    }

    /// Processes all complete frames. Returns the close reason if the peer sent `Goodbye`.
    pub(crate) fn process_frames(
        self: &Arc<Self>,
        decoder: &mut Decoder,
    ) -> Result<Option<CloseReason>, ProtocolError> {
        while let Some(frame) = self.process_data_frames(decoder)? {
            if let Some(reason) = self.process_frame(frame)? {
                return Ok(Some(reason));
            }
            if self.write_queue.has_overflowed() {
                return Err(
                    ProtocolViolation("control queue overflow: peer is not reading").into(),
                );
            }
        }
        Ok(None)
    }

    /// Processes data and credit frames, and returns the first frame of another kind.
    fn process_data_frames(&self, decoder: &mut Decoder) -> Result<Option<Frame>, ProtocolError> {
        let mut table = self.table();
        let mut remaining = MAX_FRAMES_PER_LOCK;
        while let Some(frame) = decoder.decode()? {
            match frame {
                Frame::Data { stream, payload } => {
                    if table.deliver(stream, payload)? {
                        self.abort_slow_streams(&mut table);
                    }
                }
                Frame::Credit { stream, amount } => table.credit(stream, amount),
                other => return Ok(Some(other)),
            }
            remaining -= 1;
            if remaining == 0 {
                drop(table);
                table = self.table();
                remaining = MAX_FRAMES_PER_LOCK;
            }
        }
        Ok(None)
    }

    /// Aborts the streams with the largest backlog if the data received but not yet read on this
    /// link is near its limit.
    pub(super) fn abort_slow_streams(&self, table: &mut StreamTable) {
        for stream in table.select_streams_to_abort() {
            let entry = table.streams.get_mut(&stream);
            let Some(queue) = entry.and_then(|entry| entry.queue.take()) else {
                continue;
            };
            tracing::warn!(peer = %self.peer, stream, "aborting stream: receiver is too slow");
            let reason = "link receive buffer is full and this stream has the largest backlog";
            queue.abort(StreamEnd::Failed(RpcError::overloaded(reason)));
            self.write_queue.push_control(&Frame::Cancel { stream });
            table.remove_if_closed(stream, &self.write_queue);
        }
    }

    fn process_frame(
        self: &Arc<Self>,
        frame: Frame,
    ) -> Result<Option<CloseReason>, ProtocolViolation> {
        match frame {
            Frame::Hello(_) => return Err(ProtocolViolation("duplicate hello")),
            Frame::Open {
                stream,
                header,
                body,
            } => self.on_open(stream, *header, body)?,
            Frame::Accept { stream, reply } => self.on_accept(stream, reply)?,
            Frame::Reject { stream, error } => self.on_reject(stream, *error)?,
            // Handled by `process_data_frames`.
            Frame::Data { .. } | Frame::Credit { .. } => {}
            Frame::Cancel { stream } => self.on_cancel(stream),
            Frame::End { stream } => self.on_end(stream, StreamEnd::Complete),
            Frame::Fail { stream, reason } => {
                let end = match *reason {
                    FailReason::Error(error) => StreamEnd::Failed(error),
                    FailReason::Dropped(reason) => StreamEnd::Broken(reason.into()),
                };
                self.on_end(stream, end);
            }
            Frame::Ping(number) => self.write_queue.push_control(&Frame::Pong(number)),
            Frame::Pong(_) => {}
            Frame::Goodbye(reason) => return Ok(Some(reason)),
        }

        Ok(None)
    }

    fn on_open(
        self: &Arc<Self>,
        stream: StreamId,
        header: OpenHeader,
        body: Bytes,
    ) -> Result<(), ProtocolViolation> {
        let is_allocated_by_peer = stream.is_multiple_of(2) == self.is_dialer && stream != 0;
        let mut table = self.table();
        if !is_allocated_by_peer || table.streams.contains_key(&stream) {
            return Err(ProtocolViolation(
                "open with an invalid or duplicate stream ID",
            ));
        }
        if table.exit.is_some() {
            return Ok(());
        }

        if table.streams.len() >= limits::MAX_STREAMS_PER_LINK {
            drop(table);
            // The stream was never inserted, so `reject` would send nothing.
            let error = Box::new(RpcError::overloaded("too many streams on this link"));
            self.write_queue
                .push_control(&Frame::Reject { stream, error });
            return Ok(());
        }

        let entry = StreamEntry::new(StreamState::PendingInbound);
        table.streams.insert(stream, entry);
        drop(table);

        if self.handlers.is_full() {
            let error = RpcError::overloaded("too many streams on this node");
            self.reject(stream, error);
            return Ok(());
        }
        let Some(handler) = self.endpoints.get(&header.endpoint) else {
            self.reject(stream, self.endpoints.not_found(&header.endpoint));
            return Ok(());
        };

        let mux = self.clone();
        let context = header.context.clone();
        let deadline = header.context.deadline();
        let acceptor =
            Acceptor::new(move |decision| mux.complete_open(stream, &context, deadline, decision));
        let incoming = IncomingStream {
            peer: self.peer.clone(),
            context: header.context,
            body,
            acceptor,
        };

        // If the spawn fails, dropping the acceptor rejects the stream.
        let _started = self
            .handlers
            .spawn(async move { handler.open(incoming).await });
        Ok(())
    }

    fn complete_open(
        self: &Arc<Self>,
        stream: StreamId,
        context: &Context,
        deadline: Deadline,
        decision: Result<Bytes, RpcError>,
    ) -> Option<(StreamTx, StreamRx)> {
        let reply = match decision {
            Ok(reply) if reply.len() <= self.max_payload => reply,
            Ok(_) => {
                let error = RpcError::internal("the reply is over the frame limit");
                self.reject(stream, error);
                return None;
            }
            Err(error) => {
                self.reject(stream, error);
                return None;
            }
        };

        let (tx, rx, open_entry) = stream_adapter::create_stream(self, stream, context, deadline);
        let mut queue_full = false;
        if let Some(entry) = self.table().streams.get_mut(&stream)
            && matches!(entry.state, StreamState::PendingInbound)
        {
            // Holding the lock ensures that `Accept` is the stream's first queued frame.
            let accept = Frame::Accept { stream, reply };
            if self.write_queue.try_push_control(&accept, 0) {
                *entry = open_entry;
                return Some((tx, rx));
            }
            queue_full = true;
        }

        // Dropping the stream halves queues closing frames. The peer ignores them, because the open
        // was canceled or is about to be rejected.
        drop((tx, rx));
        if queue_full {
            self.reject(stream, RpcError::overloaded("link control queue is full"));
        }
        None
    }

    fn reject(&self, stream: StreamId, error: RpcError) {
        // A canceled open needs no response.
        if self.remove(stream).is_some() {
            self.write_queue.push_control(&Frame::Reject {
                stream,
                error: Box::new(error),
            });
        }
    }

    fn on_accept(
        self: &Arc<Self>,
        stream: StreamId,
        reply: Bytes,
    ) -> Result<(), ProtocolViolation> {
        let mut table = self.table();
        // An unknown ID means that the open was canceled locally.
        let Some(entry) = table.streams.get_mut(&stream) else {
            return Ok(());
        };

        if !matches!(entry.state, StreamState::PendingOutbound(_)) {
            return Err(ProtocolViolation("accept without a pending open"));
        }
        let StreamState::PendingOutbound(pending) =
            std::mem::replace(&mut entry.state, StreamState::Open)
        else {
            return Ok(());
        };

        let (tx, rx, open_entry) =
            stream_adapter::create_stream(self, stream, &pending.context, pending.deadline);
        *entry = open_entry;
        drop(table);

        let rx = rx.with_default_inactivity_timeout(&pending.context);
        let opened = OpenedStream { reply, tx, rx };
        // If the caller is gone, the failed send drops `tx` and `rx`, which cancels the stream.
        // Their `Drop` locks the stream table, so the lock must already be released.
        pending.response_tx.send(Ok(opened)).ok();
        Ok(())
    }

    fn on_reject(&self, stream: StreamId, error: RpcError) -> Result<(), ProtocolViolation> {
        let mut table = self.table();
        match table.state(stream) {
            Some(StreamState::PendingOutbound(_)) => {}
            Some(_) => return Err(ProtocolViolation("reject without a pending open")),
            // The open was canceled locally.
            None => return Ok(()),
        }
        let entry = table.streams.remove(&stream);
        table.on_stream_removed(&self.write_queue);
        drop(table);
        if let Some(StreamState::PendingOutbound(pending)) = entry.map(|entry| entry.state) {
            let error = OpenError::Stream(StreamError::Rejected(error));
            pending.response_tx.send(Err(error)).ok();
        }
        Ok(())
    }

    fn on_cancel(&self, stream: StreamId) {
        let mut table = self.table();
        let Some(entry) = table.streams.get(&stream) else {
            return;
        };
        if matches!(entry.state, StreamState::PendingInbound) {
            table.streams.remove(&stream);
            table.on_stream_removed(&self.write_queue);
        } else if let Some(credits) = entry.credits.clone() {
            drop(table);
            credits.stop(StreamError::Cancelled);
        }
    }

    /// Closes the inbound direction of a stream.
    fn on_end(&self, stream: StreamId, end: StreamEnd) {
        let mut table = self.table();
        let Some(entry) = table.streams.get_mut(&stream) else {
            return;
        };
        if let Some(queue) = entry.queue.take() {
            queue.finish(end);
        }
        table.remove_if_closed(stream, &self.write_queue);
    }
}

struct CancelOpenGuard<'a>(&'a Mux, StreamId);

impl Drop for CancelOpenGuard<'_> {
    fn drop(&mut self) {
        self.0.cancel_open(self.1);
    }
}
