//! Model-based and fuzz tests of the multiplexer over an in-memory link.
//!
//! For a longer run, use `STARLING_FUZZ_SECONDS=600 cargo test -p starling-cluster
//! link::tests::model`. Failures print their seed.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context as TaskContext, Poll, Waker};
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use starling_ids::{Incarnation, RequestId};

use super::harness::{endpoint, id};
use crate::error::{RpcError, StreamError};
use crate::limits;
use crate::limits::STREAM_WINDOW_FRAMES;
use crate::supervision::{TaskOwner, TaskSpawner};
use crate::transport::link::mux::write_queue::WriteBatch;
use crate::transport::link::mux::{LinkExit, Mux, OpenError};
use crate::transport::stream::{
    Context, Endpoints, IncomingStream, OpenedStream, StreamHandler, StreamRx, StreamTx,
    TrySendError,
};
use crate::transport::wire::{
    CloseReason, Decoder, FailReason, Frame, Hello, OpenHeader, PeerKind, encode, fuzz_seeds,
};

/// Queues incoming streams for the test to accept or reject.
#[derive(Default, Clone)]
struct QueueingHandler(Arc<Mutex<VecDeque<IncomingStream>>>);

impl StreamHandler for QueueingHandler {
    fn open(&self, incoming: IncomingStream) -> BoxFuture<'static, ()> {
        self.0.lock().unwrap().push_back(incoming);
        Box::pin(async {})
    }
}

struct TestPeer {
    mux: Arc<Mux>,
    handler: QueueingHandler,
    decoder: Decoder,
    /// Inbound bytes in flight.
    wire: VecDeque<u8>,
    _tasks: TaskOwner,
}

fn new_peer(is_dialer: bool) -> TestPeer {
    let handler = QueueingHandler::default();
    let endpoints = Endpoints::default();
    let tasks = TaskSpawner::closed(1000);
    let owner = TaskOwner::open(&tasks);
    endpoints.serve(endpoint("t/t/queue"), Arc::new(handler.clone()));
    let hello = Hello::new(PeerKind::Node, id("peer"), Incarnation(1), "test".into());
    let mux = Mux::new(&hello, is_dialer, endpoints, tasks);
    TestPeer {
        mux,
        handler,
        decoder: Decoder::default(),
        wire: VecDeque::new(),
        _tasks: owner,
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum SenderExit {
    End,
    Fail,
    Dropped,
}

/// Expected state of one direction of a stream.
#[derive(Debug, Default)]
struct FlowModel {
    sent: Vec<(u32, usize)>,
    finish: Option<SenderExit>,
    read: usize,
    receiver_dropped: bool,
    finished: bool,
}

/// One direction of a stream.
struct Flow {
    tx: Option<StreamTx>,
    rx: Option<StreamRx>,
    model: FlowModel,
}

type OpenFuture = Pin<Box<dyn Future<Output = Result<OpenedStream, OpenError>>>>;

struct PendingOpen {
    tag: u32,
    side: usize,
    opening: OpenFuture,
}

struct AcceptedStream {
    tag: u32,
    tx: StreamTx,
    rx: StreamRx,
}

struct Simulation<'a> {
    rng: &'a mut fuzz_seeds::FuzzRng,
    peers: [TestPeer; 2],
    pending: Vec<PendingOpen>,
    accepted: Vec<AcceptedStream>,
    rejected: Vec<u32>,
    /// Two entries per stream, one for each direction.
    flows: Vec<Flow>,
    next_tag: u32,
    next_number: u32,
}

fn poll<T>(future: &mut (impl Future<Output = T> + Unpin + ?Sized)) -> Poll<T> {
    Pin::new(future).poll(&mut TaskContext::from_waker(Waker::noop()))
}

fn payload(number: u32, len: usize) -> Bytes {
    let mut bytes = vec![0; len.max(4)];
    bytes[..4].copy_from_slice(&number.to_be_bytes());
    bytes.into()
}

impl Simulation<'_> {
    fn step(&mut self) {
        match self.rng.below(100) {
            0..8 => self.open(),
            8..16 => self.respond(),
            16..46 => self.send(),
            46..70 => self.read(),
            70..74 => self.finish(),
            74..77 => self.drop_receiver(),
            77..79 => self.cancel_open(),
            _ => {
                let side = self.rng.below(2);
                let max_bytes = 1 << self.rng.below(18);
                self.transfer(side, max_bytes);
            }
        }
        self.poll_opens();
    }

    fn open(&mut self) {
        if self.pending.len() + self.flows.len() > 60 {
            return;
        }
        let side = self.rng.below(2);
        let tag = self.next_tag;
        self.next_tag += 1;
        let mux = self.peers[side].mux.clone();
        let context = Context::new(RequestId(1), Duration::from_secs(3600));
        let header = OpenHeader {
            endpoint: endpoint("t/t/queue"),
            context,
        };
        let mut opening: OpenFuture =
            Box::pin(async move { mux.open(header, payload(tag, 4)).await });
        assert!(poll(&mut opening).is_pending());
        self.pending.push(PendingOpen { tag, side, opening });
    }

    fn respond(&mut self) {
        let side = self.rng.below(2);
        let Some(incoming) = self.peers[side].handler.0.lock().unwrap().pop_front() else {
            return;
        };
        let tag = u32::from_be_bytes(incoming.body[..4].try_into().unwrap());
        match self.rng.below(6) {
            0 => {
                self.rejected.push(tag);
                incoming.acceptor.reject(RpcError::overloaded("full"));
            }
            1 => {
                self.rejected.push(tag);
                drop(incoming);
            }
            _ => {
                if let Some((tx, rx)) = incoming.acceptor.accept(payload(tag, 4)) {
                    self.accepted.push(AcceptedStream { tag, tx, rx });
                }
            }
        }
    }

    /// Polls the pending opens and adds two `Flow`s, one per direction, for each accepted stream.
    fn poll_opens(&mut self) {
        let mut index = 0;
        while index < self.pending.len() {
            let Poll::Ready(result) = poll(&mut self.pending[index].opening) else {
                index += 1;
                continue;
            };

            let PendingOpen { tag, .. } = self.pending.remove(index);
            match result {
                Ok(OpenedStream { reply, tx, rx }) => {
                    assert_eq!(reply, payload(tag, 4));
                    let server = self
                        .accepted
                        .iter()
                        .position(|server| server.tag == tag)
                        .expect("stream should have been accepted");
                    let server = self.accepted.remove(server);

                    self.flows.push(Flow {
                        tx: Some(tx),
                        rx: Some(server.rx),
                        model: FlowModel::default(),
                    });
                    self.flows.push(Flow {
                        tx: Some(server.tx),
                        rx: Some(rx),
                        model: FlowModel::default(),
                    });
                }
                Err(OpenError::Stream(StreamError::Rejected(_))) => {
                    assert!(self.rejected.contains(&tag), "unexpected rejection");
                }
                Err(other) => panic!("{other:?}"),
            }
        }
    }

    fn pick_flow(&mut self) -> Option<usize> {
        (!self.flows.is_empty()).then(|| self.rng.below(self.flows.len()))
    }

    fn send(&mut self) {
        let Some(index) = self.pick_flow() else {
            return;
        };
        let flow = &mut self.flows[index];
        let Some(tx) = &flow.tx else { return };

        for _ in 0..1 + self.rng.below(8) {
            let len = match self.rng.below(40) {
                0 => self.rng.below(2 << 20),
                1 => self.rng.below(100_000),
                2..6 => self.rng.below(20_000),
                _ => self.rng.below(60),
            };

            self.next_number += 1;
            match tx.try_send(payload(self.next_number, len)) {
                Ok(()) => flow.model.sent.push((self.next_number, len.max(4))),
                Err(TrySendError::Full(_)) => {}
                Err(TrySendError::Failed(error)) => {
                    assert_eq!(error, StreamError::Cancelled);
                    assert!(flow.model.receiver_dropped, "unexpected cancellation");
                }
            }

            let unread = &flow.model.sent[flow.model.read..];
            if !flow.model.receiver_dropped {
                assert!(
                    unread.len() <= STREAM_WINDOW_FRAMES,
                    "more frames than the window"
                );
                let bytes: usize = unread
                    .iter()
                    .map(|(_, len)| len.min(&(limits::STREAM_WINDOW_BYTES / 4 * 3)))
                    .sum();
                assert!(
                    bytes <= limits::STREAM_WINDOW_BYTES,
                    "more bytes than the window"
                );
            }
        }
    }

    fn read(&mut self) {
        let Some(index) = self.pick_flow() else {
            return;
        };
        for _ in 0..1 + self.rng.below(20) {
            if !read_one(&mut self.flows[index]) {
                return;
            }
        }
    }

    fn finish(&mut self) {
        let Some(index) = self.pick_flow() else {
            return;
        };
        let flow = &mut self.flows[index];
        let Some(tx) = flow.tx.take() else { return };
        let finish = *self
            .rng
            .choose(&[SenderExit::End, SenderExit::Fail, SenderExit::Dropped]);
        flow.model.finish = Some(finish);
        match finish {
            SenderExit::End => tx.end(),
            SenderExit::Fail => tx.fail(RpcError::internal("injected")),
            SenderExit::Dropped => drop(tx),
        }
    }

    fn drop_receiver(&mut self) {
        let Some(index) = self.pick_flow() else {
            return;
        };
        self.flows[index].rx = None;
        self.flows[index].model.receiver_dropped = true;
    }

    fn cancel_open(&mut self) {
        if !self.pending.is_empty() {
            let index = self.rng.below(self.pending.len());
            let canceled = self.pending.swap_remove(index);
            // Drop the server's halves too, if it has already accepted the stream.
            self.accepted.retain(|server| server.tag != canceled.tag);
            assert!(canceled.side < 2);
        }
    }

    /// Delivers up to `max_bytes` to the other peer, ignoring frame boundaries.
    fn transfer(&mut self, from: usize, max_bytes: usize) {
        let mut batch = WriteBatch::default();
        self.peers[from].mux.write_queue.fill_batch(&mut batch);
        let bytes = batch_bytes(&batch);
        self.peers[from].mux.on_written(&mut batch);
        let to = &mut self.peers[1 - from];
        to.wire.extend(bytes);
        let chunk: Vec<u8> = to.wire.drain(..max_bytes.min(to.wire.len())).collect();
        to.decoder.buffer().extend_from_slice(&chunk);
        assert_eq!(
            to.mux.process_frames(&mut to.decoder),
            Ok(None),
            "unexpected protocol error"
        );
    }

    async fn run_until_idle(&mut self) {
        for _ in 0..3 {
            // Let the handler tasks run.
            for _ in 0..20 {
                tokio::task::yield_now().await;
            }
            while self
                .peers
                .iter()
                .any(|peer| !peer.wire.is_empty() || has_pending_writes(&peer.mux))
            {
                for side in 0..2 {
                    self.transfer(side, usize::MAX);
                }
                for _ in 0..20 {
                    tokio::task::yield_now().await;
                }
            }
            self.poll_opens();
        }
    }

    /// Checks that all frames and stream ends are delivered and that nothing leaks.
    async fn drain_and_verify(mut self) {
        self.run_until_idle().await;
        for flow in &mut self.flows {
            while read_one(flow) {}
        }

        self.run_until_idle().await;
        for flow in &mut self.flows {
            while read_one(flow) {}
            let FlowModel {
                sent,
                finish,
                read,
                receiver_dropped,
                finished,
            } = &flow.model;
            if !receiver_dropped {
                assert!(
                    *read == sent.len() || flow.tx.is_some(),
                    "{} of {} arrived",
                    read,
                    sent.len()
                );
                assert_eq!(*finished, finish.is_some());
            } else if let (Some(tx), false) = (&flow.tx, *finished) {
                assert_eq!(tx.is_cancelled(), Some(StreamError::Cancelled));
            }
        }

        self.flows.clear();
        self.pending.clear();
        self.accepted.clear();
        self.peers
            .iter()
            .for_each(|peer| peer.handler.0.lock().unwrap().clear());
        self.run_until_idle().await;
        self.peers
            .iter()
            .for_each(|peer| peer.handler.0.lock().unwrap().clear());
        self.run_until_idle().await;

        for peer in &self.peers {
            assert_eq!(peer.mux.activity().0, 0, "streams leaked");
            assert_eq!(
                peer.mux.write_capacity.available_permits(),
                limits::LINK_QUEUE_BYTES,
                "write capacity leaked"
            );

            peer.mux.close(CloseReason::Leaving);
            peer.mux.terminate(&LinkExit {
                reason: "over".into(),
                graceful: true,
            });
        }
    }
}

fn has_pending_writes(mux: &Mux) -> bool {
    mux.write_queue
        .poll_ready(&TaskContext::from_waker(Waker::noop()))
        .is_ready()
}

fn batch_bytes(batch: &WriteBatch) -> Vec<u8> {
    let mut slices = Vec::with_capacity(10_000);
    batch.slices(0, &mut slices);
    slices
        .iter()
        .flat_map(|slice| slice.iter().copied())
        .collect()
}

/// Reads one item and checks it against the model. Returns whether it was a data frame.
fn read_one(flow: &mut Flow) -> bool {
    let Some(rx) = &mut flow.rx else { return false };
    let model = &mut flow.model;
    let Poll::Ready(item) = poll(&mut Box::pin(rx.recv())) else {
        return false;
    };

    let all_read = model.read == model.sent.len();
    match item {
        Some(Ok(frame)) => {
            let (number, len) = model.sent[model.read];
            assert_eq!(
                frame,
                payload(number, len),
                "frames must arrive intact and in order"
            );
            model.read += 1;
            return true;
        }
        None if model.finished => return false,
        None => assert_eq!((model.finish, all_read), (Some(SenderExit::End), true)),
        Some(Err(StreamError::Failed(error))) => {
            assert_eq!(error.message, "injected");
            assert_eq!((model.finish, all_read), (Some(SenderExit::Fail), true));
        }
        Some(Err(StreamError::Broken(_))) => {
            assert_eq!((model.finish, all_read), (Some(SenderExit::Dropped), true))
        }
        Some(Err(other)) => panic!("{other}"),
    }

    model.finished = true;
    false
}

fn runtime() -> tokio::runtime::Runtime {
    tokio::runtime::Builder::new_current_thread()
        .enable_all()
        .build()
        .unwrap()
}

#[test]
fn random_stream_lifecycles_match_model() {
    fuzz_seeds::run_seeds("stream lifecycles", 60, |rng| {
        runtime().block_on(async {
            let steps = 50 + rng.below(600);
            let mut simulation = Simulation {
                rng,
                peers: [new_peer(true), new_peer(false)],
                pending: Vec::new(),
                accepted: Vec::new(),
                rejected: Vec::new(),
                flows: Vec::new(),
                next_tag: 0,
                next_number: 0,
            };
            for _ in 0..steps {
                // Disable cooperative scheduling, which would cause spurious `Pending` results with
                // the no-op waker.
                tokio::task::unconstrained(async { simulation.step() }).await;
                tokio::task::yield_now().await;
            }
            tokio::task::unconstrained(simulation.drain_and_verify()).await;
        });
    });
}

/// Generates a frame, biased toward existing stream IDs.
fn random_frame(rng: &mut fuzz_seeds::FuzzRng) -> Frame {
    let stream = match rng.below(10) {
        0 => rng.next() as u32,
        _ => rng.below(12) as u32,
    };
    let len = if rng.below(50) == 0 {
        rng.below(1 << 20)
    } else {
        rng.below(100)
    };
    let context = Context::new(RequestId(1), Duration::from_millis(rng.next() % 1_000_000));
    let error = RpcError::invalid("hostile");

    match rng.below(40) {
        0..8 => {
            let endpoint_name = *rng.choose(&["t/t/queue", "t/t/queue", "t/t/missing"]);
            let header = OpenHeader {
                endpoint: endpoint(endpoint_name),
                context,
            };
            Frame::Open {
                stream,
                header: Box::new(header),
                body: payload(7, len),
            }
        }
        8..12 => Frame::Accept {
            stream,
            reply: payload(1, len),
        },
        12..14 => Frame::Reject {
            stream,
            error: Box::new(error),
        },
        14..26 => Frame::Data {
            stream,
            payload: payload(2, len),
        },
        26..29 => Frame::Credit {
            stream,
            amount: rng.next() as u32,
        },
        29..32 => Frame::Cancel { stream },
        32..34 => Frame::End { stream },
        34 => Frame::Fail {
            stream,
            reason: Box::new(FailReason::Error(error)),
        },
        35 => Frame::Fail {
            stream,
            reason: Box::new(FailReason::Dropped("gone".into())),
        },
        36 => Frame::Ping(rng.next()),
        37 => Frame::Pong(rng.next()),
        38 if rng.below(20) == 0 => Frame::Goodbye(CloseReason::Leaving),
        _ if rng.below(20) == 0 => {
            let hello = Hello::new(PeerKind::Node, id("x"), Incarnation(1), "hostile".into());
            Frame::Hello(Box::new(hello))
        }
        _ => Frame::Pong(0),
    }
}

/// Feeds arbitrary frames to a node that is opening, accepting and sending, with a peer that may
/// not be reading.
#[test]
fn hostile_frames_never_panic_or_exceed_limits() {
    fuzz_seeds::run_seeds("hostile frames", 100, |rng| {
        runtime().block_on(tokio::task::unconstrained(async {
            let is_dialer = rng.below(2) == 0;
            let mut victim = new_peer(is_dialer);
            let mut halves: Vec<(StreamTx, StreamRx)> = Vec::new();
            let mut opening: Vec<OpenFuture> = Vec::new();
            let peer_reads = rng.below(3) > 0;

            for _ in 0..rng.below(2000) {
                encode(&random_frame(rng), victim.decoder.buffer());
                match victim.mux.process_frames(&mut victim.decoder) {
                    Ok(None) => {}
                    Ok(Some(_)) | Err(_) => break,
                }

                match rng.below(12) {
                    0 if opening.len() < 10 => {
                        let mux = victim.mux.clone();
                        let context = Context::new(RequestId(1), Duration::from_secs(3600));
                        let header = OpenHeader {
                            endpoint: endpoint("t/t/x"),
                            context,
                        };
                        let mut open_future: OpenFuture =
                            Box::pin(async move { mux.open(header, payload(1, 4)).await });
                        if poll(&mut open_future).is_pending() {
                            opening.push(open_future);
                        }
                    }
                    1 => tokio::task::yield_now().await,
                    2 => {
                        let incoming = victim.handler.0.lock().unwrap().pop_front();
                        halves.extend(
                            incoming.and_then(|incoming| incoming.acceptor.accept(Bytes::new())),
                        );
                    }
                    3 if !halves.is_empty() => drop(halves.swap_remove(rng.below(halves.len()))),
                    4 if !halves.is_empty() => {
                        let index = rng.below(halves.len());
                        drop(halves[index].0.try_send(payload(3, rng.below(100_000))));
                        drop(poll(&mut Box::pin(halves[index].1.recv())));
                    }
                    5 if !opening.is_empty() => {
                        let index = rng.below(opening.len());
                        if let Poll::Ready(result) = poll(&mut opening[index]) {
                            drop(opening.swap_remove(index));
                            halves.extend(result.ok().map(|opened| (opened.tx, opened.rx)));
                        }
                    }
                    _ => {}
                }

                if peer_reads {
                    let mut batch = WriteBatch::default();
                    victim.mux.write_queue.fill_batch(&mut batch);
                    drop(batch_bytes(&batch));
                    victim.mux.on_written(&mut batch);
                }
                assert_within_limits(&victim);
            }

            victim.mux.terminate(&LinkExit {
                reason: "over".into(),
                graceful: false,
            });
            for (tx, mut rx) in halves {
                assert!(tx.try_send(Bytes::new()).is_err());
                while let Some(Ok(_)) = rx.recv().await {}
            }
            assert_eq!(victim.mux.activity().0, 0);
        }));
    });
}

fn assert_within_limits(victim: &TestPeer) {
    let table = victim.mux.table();
    assert!(table.streams.len() <= limits::MAX_STREAMS_PER_LINK);
    let unread: usize = table
        .streams
        .values()
        .filter_map(|entry| entry.queue.as_ref())
        .map(|queue| queue.unread_bytes())
        .sum();
    assert!(unread <= limits::LINK_UNREAD_BYTES);
}
