//! The streams of one link: opened, answered, fed, and all ended at once when the link ends.
//!
//! Shared by the link's reader and writer, by openers, and by the halves of its streams. Never waits (but for room,
//! when it opens) and never touches the socket: frames come in through [`super::incoming`] and leave through
//! [`super::write_queue`]. Bounds, all of a link together [`limits::LINK_BYTES_MAX`]: at most
//! [`limits::STREAMS_PER_LINK_MAX`] streams; payloads that wait for the writer are reserved in `room`
//! ([`limits::LINK_QUEUE_BYTES`]), answers are below [`limits::LINK_CONTROL_BYTES`]; unread frames are below a window a
//! stream and [`limits::LINK_UNREAD_BYTES`] in all.
//!
//! Called by the reader with all that has arrived, in order. Data and credits, which nearly all frames are, are taken
//! many at a time under one lock. Never waits; nothing that a peer sends makes a queue grow past its bound: that is a
//! [`Violation`], and ends the link.

use std::sync::Arc;
use std::sync::Mutex;
use std::sync::MutexGuard;
use std::sync::PoisonError;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering;
use std::time::Duration;
use std::time::Instant;

use bytes::Bytes;
use starling_ids::Incarnation;
use starling_ids::NodeId;
use tokio::sync::Semaphore;
use tokio::sync::oneshot;
use tokio::sync::watch;

use super::write_queue::Batch;
use super::write_queue::Outgoing;
use super::stream_table::Asking;
use super::stream_table::Deadline;
use super::stream_table::Entry;
use super::stream_table::Stage;
use super::stream_table::Table;
use crate::supervision::Tasks;
use crate::transport::stream::Endpoints;
use crate::error::Fault;
use crate::error::FaultKind;
use crate::transport::stream::Opened;
use crate::error::StreamError;
use crate::transport::stream::receive_queue::Last;
use crate::transport::stream::window::Window;
use crate::transport::wire::Closing;
use crate::transport::wire::FailWhy;
use crate::transport::wire::Frame;
use crate::transport::wire::Hello;
use crate::transport::wire::OpenHead;
use crate::transport::wire::StreamId;
use crate::limits;
use super::stream_table::Violation;
use super::stream_adapter;
use crate::transport::stream::Acceptor;
use crate::transport::stream::Context;
use crate::transport::stream::Incoming;
use crate::transport::stream::StreamRx;
use crate::transport::stream::StreamTx;
use crate::transport::wire::Decoder;
use crate::transport::wire::WireError;

/// Why a link is over.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct Ended {
    pub(crate) reason: Arc<str>,
    /// It was closed in good order; a stream that was not answered may be opened on another link.
    pub(crate) orderly: bool,
}

/// Why an open came to nothing.
#[derive(Debug)]
pub(crate) enum OpenError {
    Stream(StreamError),
    /// The link was closed in good order before it took the open: try another link.
    Closed,
}

/// One link, seen by everybody but the tasks that move its bytes.
pub(crate) struct Mux {
    /// Unique in this process; later links have higher numbers.
    pub(crate) number: u64,
    pub(crate) peer: NodeId,
    pub(crate) incarnation: Incarnation,
    pub(crate) dialled: bool,
    pub(super) payload_max: usize,
    /// What the other side's readers take.
    pub(super) window: Window,
    /// Payload bytes that may still be queued.
    pub(super) room: Semaphore,
    pub(super) out: Outgoing,
    table: Mutex<Table>,
    over: watch::Sender<Option<Ended>>,
    born: Instant,
    heard_ms: AtomicU64,
    endpoints: Endpoints,
    handlers: Tasks,
}

impl std::fmt::Debug for Mux {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Mux({} {} #{})", self.peer, self.incarnation, self.number)
    }
}

/// Frames that are taken under one lock before others may have it.
const RUN: usize = 256;

/// Why a link ends because of what its other side sent.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum Misuse {
    #[error(transparent)]
    Wire(#[from] WireError),
    #[error(transparent)]
    Violation(#[from] Violation),
}

impl Mux {
    pub(crate) fn new(peer: &Hello, dialled: bool, endpoints: Endpoints, handlers: Tasks) -> Arc<Self> {
        static NUMBERS: AtomicU64 = AtomicU64::new(1);
        let now = Instant::now();
        Arc::new(Self {
            number: NUMBERS.fetch_add(1, Ordering::Relaxed),
            peer: peer.node.clone(),
            incarnation: peer.incarnation,
            dialled,
            payload_max: limits::FRAME_PAYLOAD_MAX.min(peer.payload_max as usize),
            window: Window::new(peer.window, peer.window_bytes),
            room: Semaphore::new(limits::LINK_QUEUE_BYTES),
            out: Outgoing::new(),
            table: Mutex::new(Table::new(if dialled { 1 } else { 2 }, now)),
            over: watch::channel(None).0,
            born: now,
            heard_ms: AtomicU64::new(0),
            endpoints,
            handlers,
        })
    }

    /// Opens a stream and waits for its answer.
    pub(crate) async fn open(self: &Arc<Self>, head: OpenHead, body: Bytes) -> Result<Opened, OpenError> {
        if body.len() > self.payload_max {
            let error = StreamError::TooLarge { len: body.len(), limit: self.payload_max };
            return Err(OpenError::Stream(error));
        }
        let (deadline, limit) = (head.context.deadline(), head.context.answer_within());
        match tokio::time::timeout(limit, self.ask(head, body, deadline)).await {
            Ok(answer) => answer,
            Err(_) => Err(OpenError::Stream(StreamError::Deadline)),
        }
    }

    async fn ask(self: &Arc<Self>, head: OpenHead, body: Bytes, deadline: Deadline) -> Result<Opened, OpenError> {
        let room = u32::try_from(body.len()).unwrap_or(u32::MAX);
        match self.room.acquire_many(room).await {
            Ok(reserved) => reserved.forget(),
            Err(_) => return Err(self.closed()),
        }
        let (sender, receiver) = oneshot::channel();
        let asking = Asking { answer: sender, context: head.context.clone(), deadline };
        let stage = Stage::Asking(Box::new(asking));
        let stream = match self.insert_asking(stage) {
            Ok(stream) => stream,
            Err(error) => {
                self.room.add_permits(room as usize);
                return Err(error);
            }
        };
        // Whoever stops waiting, by dropping this future or by its limit, withdraws the question.
        let _withdraw = Withdraw(self, stream);
        if !self.out.try_control(&Frame::Open { stream, head: Box::new(head), body }, room as usize) {
            self.remove(stream);
            self.room.add_permits(room as usize);
            let fault = Fault::new(FaultKind::Overloaded, "the link has too much to write already");
            return Err(OpenError::Stream(StreamError::Rejected(fault)));
        }
        receiver.await.unwrap_or_else(|_| Err(self.closed()))
    }

    fn insert_asking(&self, stage: Stage) -> Result<StreamId, OpenError> {
        let mut table = self.table();
        if table.ended.is_some() {
            drop(table);
            return Err(self.closed());
        }
        if table.streams.len() >= limits::STREAMS_PER_LINK_MAX {
            let fault = Fault::new(FaultKind::Overloaded, "too many streams on one link");
            return Err(OpenError::Stream(StreamError::Rejected(fault)));
        }
        let stream = table.next;
        // Ids are never reused: a link that has used them all up takes no more and is replaced.
        let Some(next) = stream.checked_add(2) else {
            table.retiring.get_or_insert(Closing::Idle);
            return Err(OpenError::Stream(StreamError::Broken("the link has used all its stream ids".to_owned())));
        };
        table.next = next;
        table.streams.insert(stream, Entry::new(stage));
        Ok(stream)
    }

    fn closed(&self) -> OpenError {
        match self.ended() {
            Some(ended) if !ended.orderly => OpenError::Stream(StreamError::Broken(ended.reason.to_string())),
            _ => OpenError::Closed,
        }
    }

    /// A reader of this side will read no more.
    pub(super) fn reader_over(&self, stream: StreamId) {
        let mut table = self.table();
        if let Some(entry) = table.streams.get_mut(&stream) {
            entry.inbox = None;
        }
        table.drop_if_over(stream, &self.out);
    }

    /// A sender of this side will send no more.
    pub(super) fn sender_over(&self, stream: StreamId) {
        let mut table = self.table();
        let lane = table.streams.get_mut(&stream).and_then(|entry| entry.lane.take());
        table.drop_if_over(stream, &self.out);
        drop((table, lane));
    }

    pub(super) fn remove(&self, stream: StreamId) -> Option<Entry> {
        let mut table = self.table();
        let entry = table.streams.remove(&stream);
        table.note_empty(&self.out);
        entry
    }

    /// The opener stopped waiting. Nothing to do once it was answered.
    fn withdraw(&self, stream: StreamId) {
        let mut table = self.table();
        if !matches!(table.streams.get(&stream), Some(Entry { stage: Stage::Asking(..), .. })) {
            return;
        }
        let entry = table.streams.remove(&stream);
        // The accept may be under way: the cancel stops its sender, the failure its reader.
        self.out.control(&Frame::Cancel { stream });
        let why = Box::new(FailWhy::Dropped("the opener went away".to_owned()));
        self.out.control(&Frame::Fail { stream, why });
        table.note_empty(&self.out);
        drop((table, entry));
    }

    /// Ends the link for everybody: each stream breaks now, with this reason.
    pub(crate) fn end(&self, ended: &Ended) {
        let streams = {
            let mut table = self.table();
            table.ended.get_or_insert_with(|| ended.clone());
            table.streams.drain().collect::<Vec<_>>()
        };
        self.room.close();
        self.out.close();
        let broken = || StreamError::Broken(ended.reason.to_string());
        for (_, entry) in streams {
            if let Stage::Asking(asking) = entry.stage {
                let error = if ended.orderly { OpenError::Closed } else { OpenError::Stream(broken()) };
                asking.answer.send(Err(error)).ok();
            }
            entry.lane.inspect(|lane| lane.stop(broken()));
            // Behind the data that has arrived.
            entry.inbox.inspect(|inbox| inbox.finish(Last::Broken(ended.reason.clone())));
        }
        self.over.send_if_modified(|over| over.is_none() && over.replace(ended.clone()).is_none());
    }

    /// Says goodbye and takes no more opens. With `Idle` and `Duplicate` only when there are no streams; then
    /// a `Duplicate` is closed as soon as the last one has ended.
    pub(crate) fn close(&self, why: Closing) {
        let mut table = self.table();
        let patient = matches!(why, Closing::Idle | Closing::Duplicate);
        if table.ended.is_some() {
            return;
        }
        if patient && !table.streams.is_empty() {
            if why == Closing::Duplicate {
                table.retiring = Some(why);
            }
            return;
        }
        table.say_goodbye(why, &self.out);
    }

    /// Why it is over, if it is.
    pub(crate) fn ended(&self) -> Option<Ended> {
        self.table().ended.clone()
    }

    /// Whether it takes new streams.
    pub(crate) fn is_open(&self) -> bool {
        let table = self.table();
        table.ended.is_none() && table.retiring.is_none()
    }

    /// Streams open now, and since when there have been none.
    pub(crate) fn load(&self) -> (usize, Duration) {
        let table = self.table();
        (table.streams.len(), table.empty_since.elapsed())
    }

    /// Time since it was made.
    pub(crate) fn age(&self) -> Duration {
        self.born.elapsed()
    }

    /// Bytes arrived.
    pub(crate) fn heard(&self) {
        let now = u64::try_from(self.born.elapsed().as_millis()).unwrap_or(u64::MAX);
        self.heard_ms.store(now, Ordering::Relaxed);
    }

    /// Time since bytes arrived last.
    pub(crate) fn silence(&self) -> Duration {
        self.born.elapsed().saturating_sub(Duration::from_millis(self.heard_ms.load(Ordering::Relaxed)))
    }

    /// Asks the other side to show that it is there: whether anything came from it within `limit`. `None`: the link has
    /// ended.
    pub(crate) async fn answers(&self, limit: Duration) -> Option<bool> {
        const LOOK_EVERY: Duration = Duration::from_millis(20);
        let asked = Instant::now();
        self.out.control(&Frame::Ping(0));
        while asked.elapsed() < limit {
            tokio::time::sleep(LOOK_EVERY).await;
            if self.ended().is_some() {
                return None;
            }
            if self.silence() < asked.elapsed() {
                return Some(true);
            }
        }
        Some(false)
    }

    /// A batch has been written.
    pub(super) fn written(&self, batch: &mut Batch) {
        let room = self.out.written(batch);
        if room > 0 {
            self.room.add_permits(room);
        }
    }

    pub(super) fn table(&self) -> MutexGuard<'_, Table> {
        self.table.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Whether a panic may have left the stream table or the send queue inconsistent.
    pub(super) fn is_poisoned(&self) -> bool {
        self.table.is_poisoned() || self.out.is_poisoned()
    }

    /// Takes all whole frames that have arrived. `Some` when one of them was the last.
    pub(crate) fn take_all(self: &Arc<Self>, decoder: &mut Decoder) -> Result<Option<Closing>, Misuse> {
        while let Some(frame) = self.take_run(decoder)? {
            if let Some(why) = self.take(frame)? {
                return Ok(Some(why));
            }
            if self.out.is_overrun() {
                return Err(Violation("more questions than it takes answers to").into());
            }
        }
        Ok(None)
    }

    /// Takes data and credits up to the first frame that is neither.
    fn take_run(&self, decoder: &mut Decoder) -> Result<Option<Frame>, Misuse> {
        let mut table = self.table();
        let mut left = RUN;
        while let Some(frame) = decoder.decode()? {
            match frame {
                Frame::Data { stream, payload } => {
                    if table.deliver(stream, payload)? {
                        self.cut_largest(&mut table);
                    }
                }
                Frame::Credit { stream, amount } => table.credit(stream, amount),
                other => return Ok(Some(other)),
            }
            left -= 1;
            if left == 0 {
                drop(table);
                table = self.table();
                left = RUN;
            }
        }
        Ok(None)
    }

    /// Too much lies unread: those who hold the most lose it, and their streams.
    pub(super) fn cut_largest(&self, table: &mut Table) {
        for stream in table.largest_unread() {
            let Some(inbox) = table.streams.get_mut(&stream).and_then(|entry| entry.inbox.take()) else { continue };
            tracing::warn!(peer = %self.peer, stream, "a stream is cut: its reader is too slow");
            let why = "too much lies unread on this link, and most of it in this stream";
            inbox.cut(Last::Fail(Fault::new(FaultKind::Overloaded, why)));
            self.out.control(&Frame::Cancel { stream });
            table.drop_if_over(stream, &self.out);
        }
    }

    /// Takes one frame from the other side. `Some` when it was the last.
    fn take(self: &Arc<Self>, frame: Frame) -> Result<Option<Closing>, Violation> {
        match frame {
            Frame::Hello(_) => return Err(Violation("a second hello")),
            Frame::Open { stream, head, body } => self.asked(stream, *head, body)?,
            Frame::Accept { stream, reply } => self.accepted(stream, reply)?,
            Frame::Reject { stream, fault } => self.rejected(stream, *fault)?,
            // Taken in runs.
            Frame::Data { .. } | Frame::Credit { .. } => {}
            Frame::Cancel { stream } => self.cancelled(stream),
            Frame::End { stream } => self.inbound_over(stream, Last::End),
            Frame::Fail { stream, why } => {
                let last = match *why {
                    FailWhy::Fault(fault) => Last::Fail(fault),
                    FailWhy::Dropped(why) => Last::Broken(why.into()),
                };
                self.inbound_over(stream, last);
            }
            Frame::Ping(number) => self.out.control(&Frame::Pong(number)),
            Frame::Pong(_) => {}
            Frame::Goodbye(why) => return Ok(Some(why)),
        }
        Ok(None)
    }

    fn asked(self: &Arc<Self>, stream: StreamId, head: OpenHead, body: Bytes) -> Result<(), Violation> {
        let theirs = stream.is_multiple_of(2) == self.dialled && stream != 0;
        let full = {
            let mut table = self.table();
            if !theirs || table.streams.contains_key(&stream) {
                return Err(Violation("an open under an id that is not free to its opener"));
            }
            if table.ended.is_some() {
                return Ok(());
            }
            let full = table.streams.len() >= limits::STREAMS_PER_LINK_MAX;
            if !full {
                table.streams.insert(stream, Entry::new(Stage::Asked));
            }
            full
        };
        if full {
            // Not in the table: its end is nobody's.
            let fault = Fault::new(FaultKind::Overloaded, "too many streams on this link");
            self.out.control(&Frame::Reject { stream, fault: Box::new(fault) });
            return Ok(());
        }
        if self.handlers.is_full() {
            self.refuse(stream, Fault::new(FaultKind::Overloaded, "too many streams on this node"));
            return Ok(());
        }
        let Some(handler) = self.endpoints.get(&head.endpoint) else {
            self.refuse(stream, self.endpoints.not_found(&head.endpoint));
            return Ok(());
        };
        let (mux, context, deadline) = (self.clone(), head.context.clone(), head.context.deadline());
        let acceptor = Acceptor::new(move |verdict| mux.answer(stream, &context, deadline, verdict));
        let incoming = Incoming { peer: self.peer.clone(), context: head.context, body, acceptor };
        // A set that closed just now drops the task, and with it the acceptor rejects.
        let _started = self.handlers.spawn(async move { handler.open(incoming).await });
        Ok(())
    }

    fn answer(
        self: &Arc<Self>,
        stream: StreamId,
        context: &Context,
        deadline: Deadline,
        verdict: Result<Bytes, Fault>,
    ) -> Option<(StreamTx, StreamRx)> {
        let reply = match verdict {
            Ok(reply) if reply.len() <= self.payload_max => reply,
            Ok(_) => {
                self.refuse(stream, Fault::new(FaultKind::Internal, "the reply is over the frame limit"));
                return None;
            }
            Err(fault) => {
                self.refuse(stream, fault);
                return None;
            }
        };
        let (tx, rx, made) = stream_adapter::make(self, stream, context, deadline);
        let mut said = true;
        let taken = {
            let mut table = self.table();
            match table.streams.get_mut(&stream) {
                Some(asked) if matches!(asked.stage, Stage::Asked) => {
                    // Under the lock, so that nothing of this stream can be queued before its accept.
                    said = self.out.try_control(&Frame::Accept { stream, reply }, 0);
                    if said {
                        *asked = Entry { stage: Stage::Open, inbox: Some(made.inbox), lane: Some(made.lane) };
                    }
                    said
                }
                _ => false,
            }
        };
        if taken {
            return Some((tx, rx));
        }
        // The opener has gone, or is refused: what the halves say is about an id that it has given up.
        stream_adapter::discard(tx, rx);
        if !said {
            self.refuse(stream, Fault::new(FaultKind::Overloaded, "too many answers wait for this link"));
        }
        None
    }

    fn refuse(&self, stream: StreamId, fault: Fault) {
        // An opener that has withdrawn is told nothing: it has forgotten the stream.
        if self.remove(stream).is_some() {
            self.out.control(&Frame::Reject { stream, fault: Box::new(fault) });
        }
    }

    fn accepted(self: &Arc<Self>, stream: StreamId, reply: Bytes) -> Result<(), Violation> {
        let (answer, opened) = {
            let mut table = self.table();
            // Unknown: this side has withdrawn the question already and said so.
            let Some(entry) = table.streams.get_mut(&stream) else { return Ok(()) };
            if !matches!(entry.stage, Stage::Asking(_)) {
                return Err(Violation("an accept of a stream that was not asked for"));
            }
            let Stage::Asking(asking) = std::mem::replace(&mut entry.stage, Stage::Open) else { return Ok(()) };
            let (tx, rx, made) = stream_adapter::make(self, stream, &asking.context, asking.deadline);
            entry.inbox = Some(made.inbox);
            entry.lane = Some(made.lane);
            (asking.answer, Opened { reply, tx, rx: rx.with_default_inactivity(&asking.context) })
        };
        // An opener that has just gone drops the halves, and they cancel the stream (outside of the lock).
        answer.send(Ok(opened)).ok();
        Ok(())
    }

    fn rejected(&self, stream: StreamId, fault: Fault) -> Result<(), Violation> {
        let asking = {
            let mut table = self.table();
            // Unknown: this side has withdrawn the question already.
            let Some(entry) = table.streams.get(&stream) else { return Ok(()) };
            if !matches!(entry.stage, Stage::Asking(_)) {
                return Err(Violation("a reject of a stream that was not asked for"));
            }
            let entry = table.streams.remove(&stream);
            table.note_empty(&self.out);
            entry
        };
        if let Some(Entry { stage: Stage::Asking(asking), .. }) = asking {
            asking.answer.send(Err(OpenError::Stream(StreamError::Rejected(fault)))).ok();
        }
        Ok(())
    }

    fn cancelled(&self, stream: StreamId) {
        let lane = {
            let mut table = self.table();
            match table.streams.get(&stream) {
                Some(Entry { stage: Stage::Asked, .. }) => {
                    table.streams.remove(&stream);
                    table.note_empty(&self.out);
                    return;
                }
                Some(entry) => entry.lane.clone(),
                None => None,
            }
        };
        lane.inspect(|lane| lane.stop(StreamError::Cancelled));
    }

    /// The other side's direction is over.
    fn inbound_over(&self, stream: StreamId, last: Last) {
        let mut table = self.table();
        let Some(entry) = table.streams.get_mut(&stream) else { return };
        if let Some(inbox) = entry.inbox.take() {
            inbox.finish(last);
        }
        table.drop_if_over(stream, &self.out);
    }
}

struct Withdraw<'a>(&'a Mux, StreamId);

impl Drop for Withdraw<'_> {
    fn drop(&mut self) {
        self.0.withdraw(self.1);
    }
}
