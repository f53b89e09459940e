//! The events endpoint: streams KV cache events and load reports to indexers.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use starling_cluster::transport::stream::{IncomingStream, RpcError, StreamRx, StreamTx};
use starling_protocol::load::LoadReport;
use starling_protocol::worker_events::WorkerEvent;
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, MissedTickBehavior, interval_at, timeout};

use crate::encoding::encode;
use crate::engine_handle::command::{EngineCommand, SubscriberChannel, SubscriberId};
use crate::engine_handle::handle::EngineHandle;
use crate::worker::context::WorkerContext;
use crate::worker::errors::{overloaded, restarting};

/// The worker handles subscriptions only between steps.
const SUBSCRIBE_TIMEOUT: Duration = Duration::from_secs(20);

pub(super) async fn open(worker: Arc<WorkerContext>, incoming: IncomingStream) {
    let (engine, (id, queue)) = match subscribe(&worker, &incoming.body).await {
        Ok(subscription) => subscription,
        Err(error) => return incoming.acceptor.reject(error),
    };

    if let Some((tx, rx)) = incoming.acceptor.accept(Bytes::new()) {
        // If the worker has stopped, the stream breaks and the indexer resubscribes.
        let tasks = engine.tasks.clone();
        tasks.spawn(forward_events(worker, engine, id, queue, tx, rx));
    }
}

async fn subscribe(
    worker: &WorkerContext,
    body: &[u8],
) -> Result<(Arc<EngineHandle>, SubscriberChannel), RpcError> {
    // Missing or malformed options default to starting with a snapshot.
    let options = starling_codec::decode(body).unwrap_or_default();
    let engine = worker.engine_handle.get().ok_or_else(restarting)?;
    let (reply, response) = oneshot::channel();
    engine
        .mailbox
        .try_send(EngineCommand::Subscribe(options, reply))?;
    let Ok(Ok(queue)) = timeout(SUBSCRIBE_TIMEOUT, response).await else {
        return Err(restarting());
    };
    let queue = queue.ok_or_else(|| overloaded("too many subscribers"))?;
    Ok((engine, queue))
}

/// Interval between load reports while the load is unchanged.
const LOAD_REPORT_INTERVAL: Duration = Duration::from_millis(200);

/// Forwards KV events and load reports until the subscriber disconnects or lags, or the engine
/// stops.
async fn forward_events(
    worker: Arc<WorkerContext>,
    engine: Arc<EngineHandle>,
    id: SubscriberId,
    mut queue: mpsc::Receiver<Bytes>,
    tx: StreamTx,
    mut rx: StreamRx,
) {
    let mut listening = true;
    let mut load = engine.load.clone();
    load.mark_changed();
    let mut heartbeat = interval_at(Instant::now() + LOAD_REPORT_INTERVAL, LOAD_REPORT_INTERVAL);
    heartbeat.set_missed_tick_behavior(MissedTickBehavior::Delay);

    let failure = loop {
        let frame = tokio::select! {
            biased;
            _ = tx.cancelled() => break None,
            frame = queue.recv() => match frame {
                Some(frame) => frame,
                None => {
                    let reason = "KV event queue overflowed or the worker is restarting; subscribe again";
                    break Some(RpcError::unavailable(reason));
                }
            },
            incoming = rx.recv(), if listening => {
                match incoming {
                    Some(Ok(frame)) => handle_resync_request(&engine, id, &frame),
                    // The subscriber closed its sending half. `tx.cancelled()` detects a
                    // disconnect.
                    _ => listening = false,
                }
                continue;
            }
            changed = load.changed() => match changed {
                Ok(()) => encode_load_report(&mut load, &engine, &worker),
                Err(_) => break Some(RpcError::unavailable("the worker is being restarted")),
            },
            _ = heartbeat.tick() => encode_load_report(&mut load, &engine, &worker),
        };
        if tx.send(frame).await.is_err() {
            break None;
        }
    };

    match failure {
        Some(error) => tx.fail(error),
        None => tx.end(),
    }
    drop(rx);
}

/// Handles a request to resend block hashes. A subscriber sends one for the hash buckets in which
/// its index disagrees with the worker's periodic checksums (digests).
fn handle_resync_request(engine: &EngineHandle, id: SubscriberId, frame: &[u8]) {
    match starling_codec::decode(frame) {
        // If the channel is full, the next digest mismatch triggers a retry.
        Ok(request) => {
            let command = EngineCommand::ResyncBuckets(id, request);
            engine.mailbox.try_send(command).ok();
        }
        Err(error) => tracing::debug!(%error, "ignoring unknown subscriber request"),
    }
}

fn encode_load_report(
    load: &mut watch::Receiver<LoadReport>,
    engine: &Arc<EngineHandle>,
    worker: &WorkerContext,
) -> Bytes {
    let mut report = load.borrow_and_update().clone();
    report.transfer_rate = worker.kv_pool_of(engine).map(|kv| kv.link_estimate());
    if let Some(kv) = worker.kv_pool_of(engine) {
        report.unreachable_sources = kv.endpoint.paths.unreachable();
    }
    if let Some(direct) = worker.direct.get() {
        report.direct_rates = direct.paths.rates();
    }
    report.draining = worker.is_draining();
    encode(&WorkerEvent::Load(report))
}
