//! The events endpoint: streams updates of the KV index and load reports to indexers.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use starling_cluster::transport::stream::{IncomingStream, RpcError, StreamRx, StreamTx};
use starling_kv::index::IndexUpdate;
use starling_protocol::load::LoadReport;
use starling_protocol::worker_events::{CacheUpdates, MAX_FRAME_UPDATES, WorkerEvent};
use tokio::sync::{oneshot, watch};
use tokio::time::{Instant, MissedTickBehavior, interval_at, timeout};

use crate::transfer::encoding::encode;
use crate::worker::context::WorkerContext;
use crate::worker::engine_handle::command::{EngineCommand, Subscription};
use crate::worker::engine_handle::handle::EngineHandle;
use crate::worker::errors::{overloaded, restarting};

/// The worker handles subscriptions only between steps.
const SUBSCRIBE_TIMEOUT: Duration = Duration::from_secs(20);
/// Interval between load reports while the load is unchanged.
const LOAD_REPORT_INTERVAL: Duration = Duration::from_millis(200);
/// A subscriber that has fallen behind gets the updates of this many steps together.
const MAX_MERGED_STEPS: usize = 64;

pub(super) async fn open(worker: Arc<WorkerContext>, incoming: IncomingStream) {
    let (engine, subscription) = match subscribe(&worker).await {
        Ok(subscribed) => subscribed,
        Err(error) => return incoming.acceptor.reject(error),
    };

    if let Some((tx, rx)) = incoming.acceptor.accept(Bytes::new()) {
        // If the worker has stopped, the stream breaks and the indexer resubscribes.
        let tasks = engine.tasks.clone();
        tasks.spawn(forward_events(worker, engine, subscription, tx, rx));
    }
}

async fn subscribe(worker: &WorkerContext) -> Result<(Arc<EngineHandle>, Subscription), RpcError> {
    let engine = worker.engine_handle.get().ok_or_else(restarting)?;
    let (reply, response) = oneshot::channel();
    engine.mailbox.try_send(EngineCommand::Subscribe(reply))?;
    let Ok(Ok(subscription)) = timeout(SUBSCRIBE_TIMEOUT, response).await else {
        return Err(restarting());
    };
    let subscription = subscription.ok_or_else(|| overloaded("too many subscribers"))?;
    Ok((engine, subscription))
}

/// Forwards updates and load reports until the subscriber disconnects or lags, or the engine stops.
async fn forward_events(
    worker: Arc<WorkerContext>,
    engine: Arc<EngineHandle>,
    subscription: Subscription,
    tx: StreamTx,
    _rx: StreamRx,
) {
    let Subscription {
        snapshot,
        mut updates,
    } = subscription;
    let mut is_open = send_updates(&tx, &snapshot, true).await;
    drop(snapshot);

    let mut load = engine.load.clone();
    load.mark_changed();
    let mut heartbeat = interval_at(Instant::now() + LOAD_REPORT_INTERVAL, LOAD_REPORT_INTERVAL);
    heartbeat.set_missed_tick_behavior(MissedTickBehavior::Delay);
    let mut steps = Vec::new();

    while is_open {
        let report = tokio::select! {
            biased;
            _ = tx.cancelled() => break,
            count = updates.recv_many(&mut steps, MAX_MERGED_STEPS) => {
                if count == 0 {
                    let reason = "KV event queue overflowed or the worker is restarting; subscribe again";
                    return tx.fail(RpcError::unavailable(reason));
                }
                is_open = send_updates(&tx, &std::mem::take(&mut steps).concat(), false).await;
                continue;
            }
            changed = load.changed() => match changed {
                Ok(()) => encode_load_report(&mut load, &engine, &worker),
                Err(_) => return tx.fail(RpcError::unavailable("the worker is being restarted")),
            },
            _ = heartbeat.tick() => encode_load_report(&mut load, &engine, &worker),
        };
        is_open = tx.send(report).await.is_ok();
    }
    tx.end();
}

/// Sends at least one frame. Returns false if the stream has ended.
async fn send_updates(tx: &StreamTx, mut updates: &[IndexUpdate], is_snapshot: bool) -> bool {
    loop {
        let (first, rest) = updates.split_at(updates.len().min(MAX_FRAME_UPDATES));
        let event = WorkerEvent::Cache(CacheUpdates {
            updates: first.to_vec(),
            ends_snapshot: is_snapshot && rest.is_empty(),
        });
        let is_sent = tx.send(encode(&event)).await.is_ok();
        if !is_sent || rest.is_empty() {
            return is_sent;
        }
        updates = rest;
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
