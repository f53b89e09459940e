//! The events endpoint: streams KV cache events and load reports to indexers.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use starling_cluster::transport::stream::Fault;
use starling_cluster::transport::stream::FaultKind;
use starling_cluster::transport::stream::Incoming;
use starling_cluster::transport::stream::StreamHandler;
use starling_cluster::transport::stream::StreamRx;
use starling_cluster::transport::stream::StreamTx;
use starling_protocol::load::LoadReport;
use starling_protocol::worker_events::WorkerNews;
use tokio::sync::mpsc;
use tokio::sync::oneshot;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio::time::MissedTickBehavior;
use tokio::time::interval_at;
use tokio::time::timeout;

use crate::engine_handle::command::Command;
use crate::engine_handle::command::Subscribed;
use crate::engine_handle::command::SubscriberId;
use crate::engine_handle::handle::Port;
use crate::worker::context::WorkerShared;
use crate::worker::errors::overloaded;
use crate::worker::errors::restarting;
use crate::worker::kv_event_publisher::encode;

/// Longest wait for the engine thread's verdict; it comes between two steps.
const VERDICT_MAX: Duration = Duration::from_secs(20);

/// Takes subscribers.
pub(crate) struct EventsDoor(pub(crate) Arc<WorkerShared>);

impl StreamHandler for EventsDoor {
    fn open(&self, incoming: Incoming) -> BoxFuture<'static, ()> {
        let shared = self.0.clone();
        async move {
            match subscribe(&shared, &incoming.body).await {
                Err(fault) => incoming.acceptor.reject(fault),
                Ok((port, (id, queue))) => {
                    let Some((tx, rx)) = incoming.acceptor.accept(Bytes::new()) else { return };
                    let tasks = port.tasks.clone();
                    // Refused when the worker died just now: the stream breaks and is subscribed to again.
                    tasks.spawn(publish(Subscription { id, queue, tx, rx, port, shared }));
                }
            }
        }
        .boxed()
    }
}

async fn subscribe(shared: &WorkerShared, body: &[u8]) -> Result<(Arc<Port>, Subscribed), Fault> {
    // An older router says nothing, a newer one more than is known here: both have events at least.
    let wants = rmp_serde::from_slice(body).unwrap_or_default();
    let port = shared.seat.now().ok_or_else(restarting)?;
    let (reply, answer) = oneshot::channel();
    port.commands.try_send(Command::Subscribe(wants, reply)).map_err(|_| restarting())?;
    let queue = timeout(VERDICT_MAX, answer).await.map_err(|_| restarting())?.map_err(|_| restarting())?;
    let queue = queue.ok_or_else(|| overloaded("too many subscribers"))?;
    Ok((port, queue))
}

/// How often a subscriber hears of the load even if it stays as it is.
pub(crate) const REPORT_EVERY: Duration = Duration::from_millis(200);

/// One subscriber's stream.
pub(crate) struct Subscription {
    pub(crate) id: SubscriberId,
    pub(crate) queue: mpsc::Receiver<Bytes>,
    pub(crate) tx: StreamTx,
    pub(crate) rx: StreamRx,
    pub(crate) port: Arc<Port>,
    pub(crate) shared: Arc<WorkerShared>,
}

/// Carries events and load reports until the subscriber leaves, falls behind, or the engine ends.
pub(crate) async fn publish(subscription: Subscription) {
    let Subscription { id, mut queue, tx, mut rx, port, shared } = subscription;
    let mut listening = true;
    let mut load = port.load.clone();
    load.mark_changed();
    let mut heartbeat = interval_at(Instant::now() + REPORT_EVERY, REPORT_EVERY);
    heartbeat.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let end = loop {
        let frame = tokio::select! {
            biased;
            _ = tx.cancelled() => break None,
            frame = queue.recv() => match frame {
                Some(frame) => frame,
                None => {
                    let why = "the event queue was cut: it was full, or the worker restarts; subscribe again";
                    break Some(Fault::new(FaultKind::Unavailable, why));
                }
            },
            asked = rx.recv(), if listening => {
                match asked {
                    Some(Ok(frame)) => ask(&port, id, &frame),
                    // It has nothing to ask, or is gone, which shows above.
                    _ => listening = false,
                }
                continue;
            }
            changed = load.changed() => match changed {
                Ok(()) => report(&mut load, &port, &shared),
                Err(_) => break Some(Fault::new(FaultKind::Unavailable, "the worker is being restarted")),
            },
            _ = heartbeat.tick() => report(&mut load, &port, &shared),
        };
        if tx.send(frame).await.is_err() {
            break None;
        }
    };
    match end {
        Some(fault) => tx.fail(fault),
        None => tx.end(),
    }
    drop(rx);
}

/// A subscriber found that what it knows differs.
fn ask(port: &Port, id: SubscriberId, frame: &[u8]) {
    match rmp_serde::from_slice(frame) {
        // A full channel is no loss: the next digests differ as well.
        Ok(ask) => drop(port.commands.try_send(Command::Buckets(id, ask))),
        Err(error) => tracing::debug!(%error, "a question of a newer release"),
    }
}

fn report(load: &mut watch::Receiver<LoadReport>, port: &Arc<Port>, shared: &WorkerShared) -> Bytes {
    let mut report = load.borrow_and_update().clone();
    report.turn_age_ms = u64::try_from(port.watchdog.silence().as_millis()).unwrap_or(u64::MAX);
    if let Some(kv) = shared.connector(port) {
        report.link = kv.link();
    }
    report.draining = shared.draining.load(Ordering::Relaxed);
    encode(&WorkerNews::Load(report)).unwrap_or_default()
}
