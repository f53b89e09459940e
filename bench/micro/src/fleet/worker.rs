//! Emulated workers, which join the cluster and publish what real ones do, but run no request.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use parking_lot::Mutex;
use starling_cluster::discovery::{Instance, InstanceKind, Lifecycle};
use starling_cluster::mesh::Mesh;
use starling_cluster::transport::stream::{IncomingStream, StreamHandler, StreamTx};
use starling_ids::WorkerId;
use starling_kv::index::IndexUpdate;
use starling_protocol::endpoints;
use starling_protocol::load::{EngineLoad, LoadReport, StepRates, TierRates};
use starling_protocol::model::Capabilities;
use starling_protocol::status::WorkerStatus;
use starling_protocol::worker_events::{CacheUpdates, MAX_FRAME_UPDATES, WorkerEvent};
use tokio::sync::mpsc::{Receiver, Sender, channel};

use super::BoxError;
use super::cache::{CACHED_SESSIONS, DEVICE_SESSIONS, PROMPT_BLOCKS, Session, SessionCache};

const REPORT_INTERVAL: Duration = Duration::from_millis(200);
const MAX_QUEUED_TURNS: usize = 1_024;

/// An 8B model on one large GPU.
const RATES: StepRates = StepRates {
    prefill_ms_per_token: 0.05,
    decode_ms_per_sequence: 0.5,
    step_ms: 15.0,
};

pub(super) struct Worker {
    pub(super) id: WorkerId,
    state: Mutex<WorkerState>,
}

struct WorkerState {
    cache: SessionCache,
    report: LoadReport,
    subscribers: Vec<Sender<Vec<IndexUpdate>>>,
}

impl Worker {
    /// Registers a worker whose cache is full.
    pub(super) fn start(
        mesh: &Mesh,
        index: u16,
        capabilities: &Capabilities,
        cache: SessionCache,
    ) -> Result<Arc<Self>, BoxError> {
        let id = WorkerId {
            node: mesh.node().clone(),
            index,
        };
        let host_blocks = (CACHED_SESSIONS - DEVICE_SESSIONS) * PROMPT_BLOCKS;
        let report = LoadReport {
            worker: id.clone(),
            incarnation: mesh.local_record().incarnation,
            draining: false,
            load: EngineLoad::default(),
            rates: Some(RATES),
            heartbeat_age_ms: 0,
            admitted: 0,
            transfer_rate: None,
            tiers: Some(TierRates {
                host_ms: 0.04,
                max_blocks: host_blocks,
                exclusive_blocks: host_blocks,
                ..TierRates::default()
            }),
            cache_groups: None,
            direct_rates: Vec::new(),
            unreachable_sources: Vec::new(),
        };
        let state = Mutex::new(WorkerState {
            cache,
            report,
            subscribers: Vec::new(),
        });
        let worker = Arc::new(Self { id, state });

        let events = Arc::new(EventsHandler(worker.clone()));
        mesh.endpoints()
            .serve(endpoints::worker_events(index), events);
        let endpoint = endpoints::worker_generate(index);
        let instance = Instance {
            model: Some(capabilities.card.id.clone()),
            status: WorkerStatus::default().encode(),
            card: Some(mesh.blobs().put(rmp_serde::to_vec(capabilities)?)?),
            ..Instance::new(endpoint, InstanceKind::Worker, Lifecycle::Serving)
        };
        mesh.publish(|record| record.instances.push(instance))?;
        Ok(worker)
    }

    /// Starts a turn. Returns its cached blocks, and the number of turns admitted so far.
    pub(super) fn admit(&self, turn: Session) -> (u32, u64) {
        let mut state = self.state.lock();
        let (cached, updates) = state.cache.serve(turn);
        (state.subscribers).retain(|subscriber| subscriber.try_send(updates.clone()).is_ok());

        state.report.admitted += 1;
        state.report.load.running += 1;
        state.report.load.blocks_pinned += turn.blocks;
        (cached, state.report.admitted)
    }

    pub(super) fn finish(&self, turn: Session) {
        let load = &mut self.state.lock().report.load;
        load.running -= 1;
        load.blocks_pinned -= turn.blocks;
    }

    fn report(&self) -> WorkerEvent {
        let report = &mut self.state.lock().report;
        report.load.tokens_generated += 10 * u64::from(report.load.running);
        WorkerEvent::Load(report.clone())
    }

    fn subscribe(&self) -> (SessionCache, Receiver<Vec<IndexUpdate>>) {
        let (sender, receiver) = channel(MAX_QUEUED_TURNS);
        let mut state = self.state.lock();
        state.subscribers.push(sender);
        (state.cache.clone(), receiver)
    }

    async fn publish(&self, tx: StreamTx) -> Result<(), BoxError> {
        let (cache, mut changes) = self.subscribe();
        send(&tx, &self.report()).await?;
        let snapshot = tokio::task::spawn_blocking(move || cache.snapshot()).await?;
        send_updates(&tx, &snapshot, true).await?;
        drop(snapshot);

        let mut reports = tokio::time::interval(REPORT_INTERVAL);
        loop {
            tokio::select! {
                _ = reports.tick() => send(&tx, &self.report()).await?,
                updates = changes.recv() => {
                    send_updates(&tx, &updates.ok_or("the router fell behind")?, false).await?;
                }
            }
        }
    }
}

async fn send_updates(
    tx: &StreamTx,
    updates: &[IndexUpdate],
    is_snapshot: bool,
) -> Result<(), BoxError> {
    let mut frames = updates.chunks(MAX_FRAME_UPDATES).peekable();
    while let Some(frame) = frames.next() {
        let updates = CacheUpdates {
            updates: frame.to_vec(),
            ends_snapshot: is_snapshot && frames.peek().is_none(),
        };
        send(tx, &WorkerEvent::Cache(updates)).await?;
    }
    Ok(())
}

async fn send(tx: &StreamTx, event: &WorkerEvent) -> Result<(), BoxError> {
    Ok(tx.send(rmp_serde::to_vec(event)?.into()).await?)
}

struct EventsHandler(Arc<Worker>);

impl StreamHandler for EventsHandler {
    fn open(&self, incoming: IncomingStream) -> BoxFuture<'static, ()> {
        let worker = self.0.clone();
        Box::pin(async move {
            if let Some((tx, _rx)) = incoming.acceptor.accept(Bytes::new()) {
                // The router subscribes again.
                worker.publish(tx).await.ok();
            }
        })
    }
}
