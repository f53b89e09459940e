//! From an outbox to a stream: one task per request and per subscriber, owned by the worker actor.
//!
//! Called by the doors once a stream is accepted. A slow client makes its own task wait for credit; what the
//! engine produces meanwhile waits in the outbox, which holds the request's whole budget. Whatever ends the task,
//! the sequences are cancelled unless they ended, and the client sees a typed end. While the worker wants to be rid of its
//! requests, clients that can are asked now and then to go elsewhere.

use std::time::Duration;

use bytes::Bytes;
use serde::Serialize;
use starling_cluster::transport::stream::Fault;
use starling_cluster::transport::stream::FaultKind;
use starling_cluster::transport::stream::StreamRx;
use starling_cluster::transport::stream::StreamTx;
use starling_protocol::generate::NO_DEADLINE;
use starling_protocol::generate::WayNote;
use tokio::sync::mpsc;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio::time::MissedTickBehavior;
use tokio::time::interval_at;
use tokio::time::sleep_until;

use crate::engine_handle::handle::CancelGuard;
use crate::engine_handle::migration::LiveEntry;
use crate::engine_handle::request::Delivery;
use crate::worker::context::InFlightGuard;
use crate::worker::context::WorkerShared;

/// How often a silent request stream shows that its worker is alive; well below the reader's inactivity limit.
const KEEP_ALIVE: Duration = Duration::from_secs(5);

/// What the client of a cut-off answer reads, whichever of the two it was.
const WORKER_ENDED: &str = "the worker ended before the answer did: it is shutting down, or it failed and starts again";

/// A sending half that ends with a typed fault when it is dropped without another end.
#[derive(Debug)]
pub(crate) struct TypedEnd(Option<StreamTx>);

impl TypedEnd {
    pub(crate) fn new(tx: StreamTx) -> Self {
        Self(Some(tx))
    }

    fn end(mut self, fault: Option<Fault>) {
        match (self.0.take(), fault) {
            (Some(tx), Some(fault)) => tx.fail(fault),
            (Some(tx), None) => tx.end(),
            (None, _) => {}
        }
    }
}

impl Drop for TypedEnd {
    fn drop(&mut self) {
        if let Some(tx) = self.0.take() {
            tx.fail(Fault::new(FaultKind::Unavailable, WORKER_ENDED));
        }
    }
}

/// How long after a client was asked to leave it is asked again; twice as long each time.
const LEAVE_AGAIN: Duration = Duration::from_secs(1);
const LEAVE_AGAIN_MAX: Duration = Duration::from_secs(16);

/// When to ask a client to leave.
#[derive(Debug)]
pub(crate) struct Wish {
    wanted: watch::Receiver<bool>,
    pause: Duration,
    next: Instant,
}

impl Wish {
    pub(crate) fn of(shared: &WorkerShared) -> Self {
        Self { wanted: shared.leave.subscribe(), pause: LEAVE_AGAIN, next: Instant::now() }
    }

    /// Waits until it is to be asked. Never, when it cannot leave. Cancelling the wait loses nothing.
    async fn due(wish: &mut Option<Self>) {
        let Some(wish) = wish else { return std::future::pending().await };
        if wish.wanted.wait_for(|wanted| *wanted).await.is_err() {
            return std::future::pending().await;
        }
        sleep_until(wish.next).await;
        wish.next = Instant::now() + wish.pause;
        wish.pause = (wish.pause * 2).min(LEAVE_AGAIN_MAX);
    }
}

/// A request's stream from accept to end.
pub(crate) struct RequestStream {
    pub(crate) outbox: mpsc::Receiver<Delivery>,
    pub(crate) tx: TypedEnd,
    /// Kept so that the opener's half is not cancelled; nothing is read from it.
    pub(crate) rx: StreamRx,
    pub(crate) cancel: CancelGuard,
    pub(crate) in_flight: InFlightGuard,
    pub(crate) deadline: Option<Instant>,
    /// While it can leave: who asks it to, and its entry among those that may.
    pub(crate) leave: Option<(Wish, LiveEntry)>,
}

/// Carries a request's frames until it ends, its client leaves, or its time is over.
pub(crate) async fn forward(stream: RequestStream) {
    let RequestStream { mut outbox, tx, rx, mut cancel, in_flight, deadline, leave } = stream;
    let (mut wish, live) = leave.unzip();
    let Some(sender) = tx.0.as_ref() else { return };
    let late = sleep_until(deadline.unwrap_or_else(|| Instant::now() + NO_DEADLINE));
    tokio::pin!(late);
    let mut keep_alive = interval_at(Instant::now() + KEEP_ALIVE, KEEP_ALIVE);
    keep_alive.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let end = loop {
        tokio::select! {
            biased;
            _ = sender.cancelled() => break None,
            () = &mut late => break Some(Fault::new(FaultKind::DeadlineExceeded, "the request's time is over")),
            delivery = outbox.recv() => match delivery {
                Some(Delivery::Frame(frame)) => {
                    if let Err(fault) = send(sender, &frame).await {
                        break fault;
                    }
                }
                Some(Delivery::End) => {
                    cancel.ended = true;
                    break None;
                }
                Some(Delivery::Fail(fault)) => {
                    cancel.ended = true;
                    break Some(fault);
                }
                Some(Delivery::Moved) => {
                    cancel.ended = true;
                    break send(sender, &WayNote::Moved).await.err().flatten();
                }
                Some(Delivery::From(answered)) => {
                    if let Err(fault) = send(sender, &WayNote::From(answered)).await {
                        break fault;
                    }
                }
                None => break Some(Fault::new(FaultKind::Unavailable, WORKER_ENDED)),
            },
            () = Wish::due(&mut wish) => {
                if let Ok(bytes) = rmp_serde::to_vec(&WayNote::Leave) {
                    // Asked again later when there is no credit.
                    sender.try_send(bytes.into()).ok();
                }
            }
            _ = keep_alive.tick() => {
                // The watchdog ends this stream if the engine hangs. Without flow-control credit the
                // keep-alive is unnecessary: the reader still has unread frames.
                sender.try_send(Bytes::new()).ok();
            }
        }
    };
    drop(live);
    // The sequences go first, then the count, then the client hears of it.
    drop(cancel);
    drop(in_flight);
    tx.end(end);
    drop(rx);
}

/// Sends one frame; the error says how the stream is to end.
async fn send(tx: &StreamTx, frame: &impl Serialize) -> Result<(), Option<Fault>> {
    let bytes = rmp_serde::to_vec(frame)
        .map_err(|error| Some(Fault::new(FaultKind::Internal, format!("a frame could not be encoded: {error}"))))?;
    // A failed send means that the client left or its time is over; both have been told already.
    tx.send(bytes.into()).await.map_err(|_| None)
}

