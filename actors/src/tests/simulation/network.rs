//! A model of links and streams: ordered, reliable delivery until a connection is reset.
//!
//! A blocked link holds its frames, as TCP does. Flow control is not modeled.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::rc::Rc;
use std::sync::{Arc, Weak};
use std::task::Poll;
use std::time::Duration;

use bytes::Bytes;
use parking_lot::Mutex;
use serde::Serialize;
use serde::de::DeserializeOwned;
use starling_cluster::limits::STREAM_INACTIVITY_TIMEOUT;
use starling_cluster::transport::stream::{Context, RpcError, StreamError};
use starling_ids::{EndpointName, Incarnation, NodeId};
use tokio::sync::mpsc;

use super::executor::{
    FaultWindow, TaskId, current_task, now, random, random_ms, sleep_until, spawn, wake_at,
};
use super::history::{InjectedBug, is_injected};
use crate::client::environment::{FrameReceiver, FrameSender};

pub(super) type NodeIndex = usize;

/// A frame, an error, or `None` for the end of the stream.
type Item = Option<Result<Bytes, StreamError>>;

pub(super) fn encode(message: &impl Serialize) -> Bytes {
    rmp_serde::to_vec(message).expect("encodes").into()
}

pub(super) fn decode<T: DeserializeOwned>(bytes: &[u8]) -> T {
    starling_codec::decode(bytes).expect("decodes")
}

/// One direction of the connection between two nodes.
#[derive(Debug, Default)]
pub(super) struct Link {
    pub(super) blocked: FaultWindow,
    pub(super) congested: FaultWindow,
    last_arrival: Mutex<Duration>,
    pipes: Mutex<Vec<Weak<Mutex<Pipe>>>>,
}

impl Link {
    /// Returns when a frame that is sent now arrives.
    pub(super) fn next_arrival(&self) -> Duration {
        let mut latency = Duration::from_micros(random(100..2_000));
        if self.congested.is_active() {
            latency += random_ms(0..1_500);
        }
        let mut last_arrival = self.last_arrival.lock();
        *last_arrival = (now().max(self.blocked.end()) + latency).max(*last_arrival);
        *last_arrival
    }

    /// Breaks all streams, discarding the frames in transit.
    fn reset(&self, reader_learns_at: Duration, writer_learns_at: Duration) {
        let mut pipes = self.pipes.lock();
        pipes.retain(|pipe| pipe.strong_count() > 0);
        for pipe in pipes.iter().filter_map(Weak::upgrade) {
            let mut pipe = pipe.lock();
            pipe.items.retain(|(at, _)| *at <= now());
            let error = StreamError::Broken("connection reset".to_owned());
            pipe.push(reader_learns_at, Some(Err(error)));
            pipe.is_closed = true;
            pipe.cancel(writer_learns_at);
        }
    }
}

/// One direction of a stream.
#[derive(Debug, Default)]
struct Pipe {
    /// Items with their arrival times.
    items: VecDeque<(Duration, Item)>,
    is_closed: bool,
    cancelled_at: Option<Duration>,
    reader: Option<TaskId>,
    writer: Option<TaskId>,
}

impl Pipe {
    fn push(&mut self, at: Duration, item: Item) {
        self.items.push_back((at, item));
        if let Some(reader) = self.reader {
            wake_at(at, reader);
        }
    }

    fn cancel(&mut self, at: Duration) {
        self.cancelled_at = Some(self.cancelled_at.map_or(at, |earlier| earlier.min(at)));
        if let Some(writer) = self.writer {
            wake_at(at, writer);
        }
    }
}

/// The sending half of a stream. A server's first frame accepts the stream.
#[derive(Debug)]
pub(crate) struct Sender {
    pipe: Arc<Mutex<Pipe>>,
    link: Arc<Link>,
}

impl Sender {
    pub(super) fn send(&self, frame: Bytes) {
        self.push(Some(Ok(frame)));
    }

    /// Ends the stream with an error, or rejects it if it has not been accepted.
    pub(super) fn fail(self, error: RpcError) {
        self.push(Some(Err(StreamError::Failed(error))));
    }

    /// Resolves when the receiver is gone or the connection is reset.
    pub(super) async fn cancelled(&self) {
        poll_fn(|_| {
            let mut pipe = self.pipe.lock();
            let task = current_task();
            let is_new_task = pipe.writer.replace(task) != Some(task);
            match pipe.cancelled_at {
                Some(at) if at <= now() => return Poll::Ready(()),
                Some(at) if is_new_task => wake_at(at, task),
                _ => {}
            }
            Poll::Pending
        })
        .await;
    }

    fn push(&self, item: Item) {
        let mut pipe = self.pipe.lock();
        if !pipe.is_closed {
            pipe.is_closed = !matches!(item, Some(Ok(_)));
            pipe.push(self.link.next_arrival(), item);
        }
    }
}

impl FrameSender for Sender {
    fn send_or_drop(&self, frame: Bytes) {
        self.send(frame);
    }

    fn end(self) {
        self.push(None);
    }
}

impl Drop for Sender {
    fn drop(&mut self) {
        let error = StreamError::Broken("sender dropped".to_owned());
        self.push(Some(Err(error)));
    }
}

/// The receiving half of a stream.
#[derive(Debug)]
pub(crate) struct Receiver {
    pipe: Arc<Mutex<Pipe>>,
    /// The link towards the sender.
    link: Arc<Link>,
    deadline: Option<Duration>,
    inactivity_timeout: Option<Duration>,
    waiting_since: Option<Duration>,
    /// Expiry of the latest timer.
    timer: Duration,
    is_finished: bool,
}

impl Receiver {
    fn poll_item(&mut self) -> Poll<Item> {
        if self.is_finished {
            return Poll::Ready(None);
        }

        let mut pipe = self.pipe.lock();
        let task = current_task();
        if pipe.reader.replace(task) != Some(task) {
            pipe.items.iter().for_each(|(at, _)| wake_at(*at, task));
            self.timer = Duration::ZERO;
        }

        let now = now();
        if pipe.items.front().is_some_and(|(at, _)| *at <= now) {
            let item = pipe.items.pop_front().and_then(|(_, item)| item);
            self.waiting_since = None;
            self.is_finished = !matches!(item, Some(Ok(_)));
            return Poll::Ready(item);
        }

        let since = *self.waiting_since.get_or_insert(now);
        let inactive_at = self.inactivity_timeout.map(|timeout| since + timeout);
        let expiry = inactive_at.unwrap_or(Duration::MAX);
        let expiry = expiry.min(self.deadline.unwrap_or(Duration::MAX));
        if expiry <= now {
            self.is_finished = true;
            pipe.cancel(self.link.next_arrival());
            return Poll::Ready(Some(Err(if self.deadline == Some(expiry) {
                StreamError::Deadline
            } else {
                StreamError::Inactive((now - since).as_millis() as u64)
            })));
        }

        if expiry != Duration::MAX && (self.timer <= now || expiry < self.timer) {
            self.timer = expiry;
            wake_at(expiry, task);
        }
        Poll::Pending
    }
}

impl FrameReceiver for Receiver {
    fn recv(&mut self) -> impl Future<Output = Item> + Send {
        poll_fn(|_| self.poll_item())
    }

    fn set_inactivity_timeout(&mut self, timeout: Option<Duration>) {
        self.inactivity_timeout = timeout;
        self.waiting_since = None;
    }
}

impl Drop for Receiver {
    fn drop(&mut self) {
        let mut pipe = self.pipe.lock();
        pipe.reader = None;
        if !self.is_finished {
            pipe.cancel(self.link.next_arrival());
        }
    }
}

/// A request to open a stream.
#[derive(Debug)]
pub(super) struct OpenRequest {
    pub(super) incarnation: Incarnation,
    pub(super) endpoint: EndpointName,
    pub(super) context: Context,
    pub(super) body: Bytes,
}

/// The server's side of a stream that it has yet to accept.
#[derive(Debug)]
pub(super) struct Incoming {
    pub(super) request: OpenRequest,
    pub(super) tx: Sender,
    pub(super) rx: Receiver,
}

type Listener = (Incarnation, mpsc::UnboundedSender<Incoming>);

#[derive(Debug)]
pub(super) struct Network {
    names: Vec<NodeId>,
    links: Vec<Arc<Link>>,
    listeners: Mutex<Vec<Option<Listener>>>,
}

impl Network {
    pub(super) fn new(names: Vec<NodeId>) -> Arc<Self> {
        Arc::new(Self {
            links: (0..names.len().pow(2)).map(|_| Arc::default()).collect(),
            listeners: Mutex::new(vec![None; names.len()]),
            names,
        })
    }

    pub(super) fn index_of(&self, node: &NodeId) -> NodeIndex {
        let index = self.names.iter().position(|name| name == node);
        index.expect("a node of the scenario")
    }

    pub(super) fn link(&self, from: NodeIndex, to: NodeIndex) -> &Arc<Link> {
        &self.links[from * self.names.len() + to]
    }

    /// Returns when the frames that have been sent so far will have arrived.
    pub(super) fn last_arrival(&self) -> Duration {
        let arrivals = self.links.iter().map(|link| *link.last_arrival.lock());
        arrivals.max().unwrap_or_default()
    }

    /// Accepts streams for `node` until the returned channel is dropped.
    pub(super) fn listen(
        &self,
        node: NodeIndex,
        incarnation: Incarnation,
    ) -> mpsc::UnboundedReceiver<Incoming> {
        let (sender, receiver) = mpsc::unbounded_channel();
        self.listeners.lock()[node] = Some((incarnation, sender));
        receiver
    }

    /// Closes the connection at `node`. `peer` learns of it once the link delivers again.
    pub(super) fn disconnect(&self, node: NodeIndex, peer: NodeIndex) {
        let outbound = self.link(node, peer);
        let arrival = outbound.next_arrival();
        outbound.reset(arrival, now());
        self.link(peer, node).reset(now(), arrival);
    }

    /// Opens a stream and returns the server's reply.
    pub(super) async fn open(
        self: &Arc<Self>,
        from: NodeIndex,
        to: NodeIndex,
        request: OpenRequest,
    ) -> Result<(Bytes, Sender, Receiver), StreamError> {
        let (tx, server_rx) = self.new_pipe(from, to);
        let (server_tx, mut rx) = self.new_pipe(to, from);
        if !request.context.subscription {
            rx.inactivity_timeout = Some(STREAM_INACTIVITY_TIMEOUT);
            if !is_injected(InjectedBug::IgnoreDeadline) {
                rx.deadline = Some(now() + request.context.time_left);
            }
        }

        let incoming = Incoming {
            request,
            tx: server_tx,
            rx: server_rx,
        };
        let arrival = self.link(from, to).next_arrival();
        spawn(&Rc::default(), self.clone().deliver(arrival, to, incoming));

        match rx.recv().await {
            Some(Ok(reply)) => Ok((reply, tx, rx)),
            Some(Err(StreamError::Failed(error))) => Err(StreamError::Rejected(error)),
            Some(Err(error)) => Err(error),
            None => Err(StreamError::Broken("no reply".to_owned())),
        }
    }

    async fn deliver(self: Arc<Self>, arrival: Duration, to: NodeIndex, incoming: Incoming) {
        sleep_until(arrival).await;
        if incoming.tx.pipe.lock().is_closed {
            // The connection was reset in the meantime.
            return;
        }

        let node = self.names[to].clone();
        let requested = incoming.request.incarnation;
        let listener = self.listeners.lock()[to].clone();
        let error = match listener.filter(|(_, listener)| !listener.is_closed()) {
            Some((current, listener)) if current == requested => {
                return listener.send(incoming).expect("the listener is open");
            }
            Some((current, _)) => StreamError::Stale {
                node,
                requested,
                current,
            },
            None => StreamError::Connect {
                node,
                reason: "connection refused".to_owned(),
            },
        };
        incoming.tx.push(Some(Err(error)));
    }

    fn new_pipe(&self, from: NodeIndex, to: NodeIndex) -> (Sender, Receiver) {
        let pipe = Arc::default();
        let link = self.link(from, to).clone();
        link.pipes.lock().push(Arc::downgrade(&pipe));
        let receiver = Receiver {
            pipe: pipe.clone(),
            link: self.link(to, from).clone(),
            deadline: None,
            inactivity_timeout: None,
            waiting_since: None,
            timer: Duration::ZERO,
            is_finished: false,
        };
        (Sender { pipe, link }, receiver)
    }
}
