//! The sending side of transfers: announces slices as their blocks become ready, and holds the
//! blocks until the receiver has fetched them.
//!
//! A transfer has few slices in flight, and devices and connections serve slices in the order of
//! their arrival, so concurrent transfers share the bandwidth.

use std::collections::{BTreeMap, HashSet, VecDeque};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures::future::{BoxFuture, OptionFuture};
use futures::stream::{self, BoxStream, FuturesUnordered};
use futures::{FutureExt, Stream, StreamExt};
use starling_cluster::transport::stream::{Acceptor, Context, RpcError, StreamRx, StreamTx};
use starling_ids::NodeId;
use starling_kv_direct::{
    DirectError, Plan, PublishedSlice, RankOffer, ReadySlice, Sample, Slice, SliceTable,
    read_boot_id,
};
use starling_kv_transport::{BlockPosition, HeldBlocks, Pool, TransportKind};
use starling_platform::thread::spawn_blocking;
use tokio::sync::Notify;
use tokio::time::{Instant, MissedTickBehavior, timeout};

use super::admission::TransferKey;
use super::agent::{Admission, TransferAgentHandle};
use super::devices::{EngineDevices, RunningDevices, SendSlot};
use super::outcome::{OutcomeGuard, TransferOutcome};
use super::wire::{
    BlocksRequest, HEARTBEAT_INTERVAL, Offer, PEER_TIMEOUT, PathChoice, ProbePurpose, ProbeRequest,
    ReceiverMsg, SenderMsg, SequenceEvent,
};
use crate::transfer::encoding::encode;

/// Exceeds a device's wait for the engine's step.
const STUCK_TIMEOUT: Duration = Duration::from_secs(10);
/// Slices in flight per rank. With two, one is prepared while the other is fetched.
const WINDOW_PER_RANK: usize = 2;
/// Half of a stream's flow-control window.
const MAX_WINDOW: usize = 32;
/// Limits the work that a probe can ask for.
const MAX_PROBE_PAIRS: usize = 4_096;

/// What a [`BlockSource`] produces.
pub(crate) enum SourceItem {
    Blocks(Arc<dyn HeldBlocks>),
    Event(SequenceEvent),
    /// The blocks so far are those that were full when a migration began.
    EndOfInitialBlocks,
}

/// The blocks of one transfer, as they become ready. Dropping it cancels the work behind them.
pub(crate) struct BlockSource {
    pub(crate) items: BoxStream<'static, Result<SourceItem, TransferOutcome>>,
    /// Stops a migrating sequence.
    pub(crate) on_cutover: Option<Box<dyn FnOnce() + Send>>,
    /// Called if the receiver has fetched all blocks.
    pub(crate) on_complete: Option<Box<dyn FnOnce() + Send>>,
}

impl BlockSource {
    pub(crate) fn new(
        items: impl Stream<Item = Result<SourceItem, TransferOutcome>> + Send + 'static,
    ) -> Self {
        Self {
            items: items.boxed(),
            on_cutover: None,
            on_complete: None,
        }
    }
}

/// Serves the streams that receivers open to one cache.
pub(crate) struct Sender {
    pub(super) agent: Arc<TransferAgentHandle>,
    devices: Arc<EngineDevices>,
    /// Notified when a block of the host cache turns out to have changed since it was saved.
    pub(crate) corruption: Arc<Notify>,
}

impl Sender {
    pub(super) fn new(agent: &Arc<TransferAgentHandle>, devices: &Arc<EngineDevices>) -> Self {
        Self {
            agent: agent.clone(),
            devices: devices.clone(),
            corruption: Arc::default(),
        }
    }

    /// Replies with an offer, and ends the stream when that is no longer valid.
    pub(crate) async fn serve_connection(
        &self,
        peer: &NodeId,
        remote_digest: u64,
        acceptor: Acceptor,
    ) {
        let local_digest = self.devices.cache.layout_digest;
        if remote_digest != local_digest {
            return acceptor.reject(RpcError::invalid(format!(
                "KV layout mismatch (local {local_digest:016x}, remote {remote_digest:016x}): \
                 the engines differ in their model or KV cache settings"
            )));
        }

        let devices = match self.devices.running().await {
            Ok(devices) => devices,
            Err(error) => return acceptor.reject(RpcError::unavailable(error.to_string())),
        };

        let mut tcp = self.agent.tcp_offer.subscribe();
        let mut offer = Offer {
            id: devices.id(),
            boot_id: read_boot_id(),
            layout: devices.cache.layout.clone(),
            ranks: devices
                .handles
                .iter()
                .map(|device| device.offer.clone())
                .collect(),
            tcp: tcp
                .borrow_and_update()
                .clone()
                .filter(|_| devices.is_pool()),
        };
        if peer != self.agent.mesh.node() && !self.devices.transports.contains(&TransportKind::Shm)
        {
            offer.ranks.iter_mut().for_each(RankOffer::forbid_mapping);
        }

        if let Some((tx, _rx)) = acceptor.accept(encode(&offer)) {
            tokio::select! {
                biased;
                () = devices.any_stopped() => tx.end(),
                _ = tcp.changed(), if devices.is_pool() => tx.end(),
                _ = tx.cancelled() => {}
            }
        }
    }

    /// Sends a test pattern.
    pub(crate) async fn serve_probe(&self, request: ProbeRequest, acceptor: Acceptor) {
        let devices = match self.devices_of(request.choice).await {
            Ok(devices) if !devices.is_pool() && request.pairs.len() <= MAX_PROBE_PAIRS => devices,
            Ok(_) => {
                return acceptor.reject(RpcError::invalid("this cache cannot serve the probe"));
            }
            Err(error) => return acceptor.reject(error),
        };

        let plan = Plan::probe(&request.pairs, request.page_bytes);
        let slices = plan.slices(&Plan::probe_blocks(request.purpose.num_rounds()), 0);
        let mut transfer = self.new_transfer(devices, request.choice, plan);
        transfer
            .queue
            .extend(slices.into_iter().map(|slice| QueuedSlice {
                slice,
                blocks: None,
                sample: match request.purpose {
                    ProbePurpose::Verify => Sample::Pattern,
                    ProbePurpose::Measure { .. } => Sample::Part(rand::random()),
                },
            }));
        transfer
            .serve_stream(acceptor, BlockSource::new(stream::empty()))
            .await;
    }

    /// Checks `request` against the current offer and the limits.
    pub(crate) async fn admit(
        &self,
        request: &BlocksRequest,
        context: &Context,
    ) -> Result<OutboundTransfer, RpcError> {
        let devices = self.devices_of(request.choice).await?;
        let plan = devices.plan(&devices.cache.layout, &request.layout);
        let plan = plan.map_err(|error| RpcError::invalid(error.to_string()))?;

        let key = TransferKey {
            cache: devices.id(),
            receiver: request.receiver.clone(),
            request: context.request,
            choice: request.query.choice,
        };
        Ok(OutboundTransfer {
            admission: Some(self.agent.admit(key, context.attempt).await?),
            wanted: request.wanted.iter().copied().collect(),
            ..self.new_transfer(devices, request.choice, plan)
        })
    }

    async fn devices_of(&self, choice: PathChoice) -> Result<RunningDevices, RpcError> {
        let devices = self.devices.running().await.ok();
        let devices = devices.filter(|devices| devices.id() == choice.offer_id);
        devices.ok_or_else(|| RpcError::unavailable("the engine or a transfer actor has restarted"))
    }

    fn new_transfer(
        &self,
        devices: RunningDevices,
        choice: PathChoice,
        plan: Plan,
    ) -> OutboundTransfer {
        let preparer = SlicePreparer {
            devices,
            choice,
            plan,
            tcp_slices: self.agent.slices.clone(),
        };
        OutboundTransfer {
            preparer: Arc::new(preparer),
            corruption: self.corruption.clone(),
            admission: None,
            wanted: HashSet::new(),
            held: Vec::new(),
            queue: VecDeque::new(),
            preparing: FuturesUnordered::new(),
            announced: BTreeMap::new(),
            num_announced: 0,
        }
    }
}

struct QueuedSlice {
    slice: Slice,
    /// `None` for a probe.
    blocks: Option<Arc<dyn HeldBlocks>>,
    sample: Sample,
}

/// Keeps an announced slice intact and readable.
struct SliceGuard {
    blocks: Option<Arc<dyn HeldBlocks>>,
    _slot: Option<SendSlot>,
    _published: Option<PublishedSlice>,
}

type PreparedSlice = Result<(ReadySlice, SliceGuard), DirectError>;

/// An admitted transfer. Dropping it releases its blocks.
pub(crate) struct OutboundTransfer {
    preparer: Arc<SlicePreparer>,
    corruption: Arc<Notify>,
    /// `None` for a probe.
    admission: Option<Admission>,
    /// The blocks that have not been queued yet.
    wanted: HashSet<BlockPosition>,
    held: Vec<Weak<dyn HeldBlocks>>,
    queue: VecDeque<QueuedSlice>,
    preparing: FuturesUnordered<BoxFuture<'static, PreparedSlice>>,
    announced: BTreeMap<u64, (Slice, SliceGuard)>,
    num_announced: u64,
}

impl OutboundTransfer {
    /// Sends the blocks of `source`.
    pub(crate) async fn serve(self, acceptor: Acceptor, mut source: BlockSource) {
        let guard = OutcomeGuard::new("producer");
        let on_complete = source.on_complete.take();
        let outcome = self.serve_stream(acceptor, source).await;

        if let Some(on_complete) = on_complete.filter(|_| outcome == TransferOutcome::Complete) {
            on_complete();
        }
        guard.finish(outcome);
    }

    async fn serve_stream(mut self, acceptor: Acceptor, source: BlockSource) -> TransferOutcome {
        let Some((tx, mut rx)) = acceptor.accept(Bytes::new()) else {
            return TransferOutcome::Aborted;
        };

        let mut admission = self.admission.take();
        let superseded = admission
            .as_mut()
            .map(|admission| &mut admission.superseded);
        let result = tokio::select! {
            biased;
            Some(ended) = OptionFuture::from(superseded) => Err(match ended {
                Ok(()) => TransferOutcome::Superseded,
                // The agent has restarted.
                Err(_) => TransferOutcome::Failed,
            }),
            result = self.run(&tx, &mut rx, source) => result,
        };

        if let Err(outcome) = result {
            tx.fail(RpcError::unavailable(format!(
                "KV transfer ended: {}",
                outcome.label()
            )));
            self.check_unfetched_slices();
            return outcome;
        }
        tx.end();

        // A pool asks for as many blocks as the sender could have.
        if self.wanted.is_empty() || self.preparer.devices.is_pool() {
            TransferOutcome::Complete
        } else {
            TransferOutcome::Incomplete
        }
    }

    /// The receiver may have left because of a wrong checksum. Loads do not hash the host cache, so
    /// this is how the worker learns that its memory is at fault.
    fn check_unfetched_slices(self) {
        let Self {
            preparer,
            announced,
            corruption,
            ..
        } = self;
        let Some(pool) = preparer
            .devices
            .cache
            .pool
            .clone()
            .filter(|pool| pool.has_trailers)
        else {
            return;
        };

        spawn_blocking(move || {
            let slices = announced
                .values()
                .filter_map(|(slice, _)| preparer.plan.source_extents(slice).ok());
            if slices.flatten().any(|block| pool.is_corrupt(block)) {
                corruption.notify_one();
            }
        });
    }

    async fn run(
        &mut self,
        tx: &StreamTx,
        rx: &mut StreamRx,
        mut source: BlockSource,
    ) -> Result<(), TransferOutcome> {
        let mut items = source.items.fuse();
        let mut heartbeat =
            tokio::time::interval_at(Instant::now() + HEARTBEAT_INTERVAL, HEARTBEAT_INTERVAL);
        heartbeat.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut silent_for = Duration::ZERO;
        let mut is_catching_up = false;

        loop {
            self.fill_window();
            if self.num_in_flight() == 0 {
                if items.is_done() {
                    return send(tx, &SenderMsg::Done).await;
                }
                if std::mem::take(&mut is_catching_up) {
                    send(tx, &SenderMsg::Event(SequenceEvent::CaughtUp)).await?;
                }
            }

            tokio::select! {
                biased;
                _ = heartbeat.tick() => {
                    silent_for += HEARTBEAT_INTERVAL;
                    if silent_for >= PEER_TIMEOUT {
                        return Err(TransferOutcome::Expired);
                    }
                    self.held.retain(|held| held.upgrade().inspect(|held| held.keep_alive()).is_some());
                    send(tx, &SenderMsg::Heartbeat).await?;
                }
                message = rx.recv() => {
                    let message = message.and_then(Result::ok).ok_or(TransferOutcome::Aborted)?;
                    silent_for = Duration::ZERO;
                    match starling_codec::decode(&message).map_err(|_| TransferOutcome::Failed)? {
                        ReceiverMsg::Fetched(id) => self.release(id)?,
                        ReceiverMsg::Heartbeat => {}
                        ReceiverMsg::Cutover => source.on_cutover.take().map_or((), |stop| stop()),
                    }
                }
                Some(prepared) = self.preparing.next() => self.announce(tx, prepared).await?,
                item = items.next(), if !items.is_done() => match item.transpose()? {
                    Some(SourceItem::Blocks(blocks)) => self.enqueue(blocks)?,
                    Some(SourceItem::Event(event)) => send(tx, &SenderMsg::Event(event)).await?,
                    Some(SourceItem::EndOfInitialBlocks) => is_catching_up = true,
                    None => {}
                },
            }
        }
    }

    fn num_in_flight(&self) -> usize {
        self.preparing.len() + self.announced.len()
    }

    fn enqueue(&mut self, held: Arc<dyn HeldBlocks>) -> Result<(), TransferOutcome> {
        if !Arc::ptr_eq(held.cache(), &self.preparer.devices.cache) {
            return Err(TransferOutcome::Failed);
        }

        let mut blocks = held.blocks();
        blocks.retain(|block| self.wanted.remove(&block.position));
        let slices = self
            .preparer
            .plan
            .slices(&blocks, rand::random::<u16>().into());
        self.queue
            .extend(slices.into_iter().map(|slice| QueuedSlice {
                slice,
                blocks: Some(held.clone()),
                sample: Sample::Part(rand::random()),
            }));

        self.held.push(Arc::downgrade(&held));
        Ok(())
    }

    fn fill_window(&mut self) {
        let window = MAX_WINDOW.min(WINDOW_PER_RANK * self.preparer.devices.handles.len());
        while self.num_in_flight() < window
            && let Some(queued) = self.queue.pop_front()
        {
            self.preparing
                .push(self.preparer.clone().prepare(queued).boxed());
        }
    }

    async fn announce(
        &mut self,
        tx: &StreamTx,
        prepared: PreparedSlice,
    ) -> Result<(), TransferOutcome> {
        let (slice, guard) = match prepared {
            Ok(prepared) => prepared,
            Err(error) => {
                send(tx, &SenderMsg::Failed(error.to_string())).await?;
                return Err(TransferOutcome::Failed);
            }
        };

        let id = self.num_announced;
        self.num_announced += 1;
        self.announced.insert(id, (slice.slice.clone(), guard));
        send(tx, &SenderMsg::Ready { id, slice }).await
    }

    /// Releases a fetched slice. Fails if the engine may have reused its blocks.
    fn release(&mut self, id: u64) -> Result<(), TransferOutcome> {
        let (_, guard) = self.announced.remove(&id).ok_or(TransferOutcome::Failed)?;
        if guard.blocks.is_some_and(|blocks| !blocks.is_held()) {
            return Err(TransferOutcome::Expired);
        }
        Ok(())
    }
}

/// Computes the checksums of a transfer's slices, and puts them where its transport reads them.
struct SlicePreparer {
    devices: RunningDevices,
    choice: PathChoice,
    plan: Plan,
    tcp_slices: Arc<SliceTable>,
}

impl SlicePreparer {
    async fn prepare(self: Arc<Self>, queued: QueuedSlice) -> PreparedSlice {
        let Some(pool) = self.devices.cache.pool.clone() else {
            return self.prepare_on_device(queued).await;
        };
        let prepared = spawn_blocking(move || self.prepare_in_pool(&pool, queued));
        prepared.await.unwrap_or(Err(DirectError::Stopped))
    }

    fn prepare_in_pool(&self, pool: &Pool, queued: QueuedSlice) -> PreparedSlice {
        let QueuedSlice { slice, blocks, .. } = queued;
        let mut ready = ReadySlice::from_pool(pool, &self.plan, slice)?;

        let publish = || {
            self.tcp_slices
                .publish(pool, &self.plan, &mut ready, Arc::new(blocks.clone()))
        };
        let guard = SliceGuard {
            _published: self.choice.transport.is_tcp().then(publish).transpose()?,
            _slot: None,
            blocks,
        };
        Ok((ready, guard))
    }

    async fn prepare_on_device(self: Arc<Self>, queued: QueuedSlice) -> PreparedSlice {
        let QueuedSlice {
            slice,
            blocks,
            sample,
        } = queued;
        let device = self.devices.get(self.plan.pair(&slice)?.source)?.clone();
        let slot = if self.choice.transport == TransportKind::Ucx || device.offer.needs_packing() {
            Some(device.acquire_slot(self.choice.path_id).await?)
        } else {
            None
        };

        let step = blocks.as_ref().map_or(0, |blocks| blocks.step());
        let slot_index = slot.as_ref().map(|slot| slot.index);
        let guard = SliceGuard {
            blocks,
            _slot: slot,
            _published: None,
        };
        let prepared = device.run(STUCK_TIMEOUT, move |worker| {
            Ok((
                worker.send(&self.plan, slice, step, slot_index, sample)?,
                guard,
            ))
        });
        prepared.await
    }
}

async fn send(tx: &StreamTx, message: &SenderMsg) -> Result<(), TransferOutcome> {
    let sent = timeout(PEER_TIMEOUT, tx.send(encode(message))).await;
    sent.map_err(|_| TransferOutcome::Expired)?
        .map_err(|_| TransferOutcome::Aborted)
}
