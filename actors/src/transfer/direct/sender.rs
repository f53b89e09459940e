//! The sending side of direct transfers: announces slices as their blocks are computed, and holds
//! the blocks until the receiver has fetched them.

use std::collections::{HashMap, HashSet, VecDeque};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::{self, BoxStream, FuturesUnordered};
use futures::{FutureExt, StreamExt};
use starling_cluster::transport::stream::{Acceptor, RpcError, StreamRx, StreamTx};
use starling_engine::BlockSink;
use starling_kv_direct::{DirectError, Plan, ReadySlice, Sample, Slice};
use starling_kv_transport::{BlockPosition, HeldBlocks, read_boot_id};
use starling_metrics::Metric;
use starling_protocol::disagg::DirectPath;
use starling_protocol::generate::GenerateFrame;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};

use super::devices::{EngineDevices, RunningDevices, SendSlot};
use super::wire::{
    DirectPrefillRequest, Fetched, Offer, PathChoice, ProbePurpose, ProbeRequest, SenderMsg, encode,
};
use crate::transfer::lease::LeaseOutcome;
use crate::transfer::prefill::Prefill;

/// How often the peer and the engine are told that the transfer is alive.
pub(super) const HEARTBEAT_INTERVAL: Duration = Duration::from_millis(250);
/// How long slices may be outstanding without one being fetched. Exceeds the timeouts of a device.
pub(super) const PROGRESS_TIMEOUT: Duration = Duration::from_secs(10);
/// Slices in flight per rank. With two, one is prepared while the other is fetched.
const WINDOW_PER_RANK: usize = 2;
/// Half of a stream's flow-control window, so that the receiver never waits to acknowledge.
const MAX_WINDOW: usize = 32;
/// Limits the work that a probe can ask for.
const MAX_PROBE_PAIRS: usize = 4_096;

/// Serves the streams that receivers open to one engine.
pub(crate) struct DirectSender {
    devices: Arc<EngineDevices>,
}

impl DirectSender {
    pub(super) fn new(devices: Arc<EngineDevices>) -> Self {
        Self { devices }
    }

    /// Replies with an offer, and ends the stream when that is no longer valid.
    pub(crate) async fn serve_connection(&self, layout_digest: u64, acceptor: Acceptor) {
        if layout_digest != self.devices.cache.layout_digest {
            return acceptor.reject(RpcError::invalid(
                "the engines differ in their weights or KV cache settings",
            ));
        }
        let devices = match self.devices.running().await {
            Ok(devices) => devices,
            Err(error) => return acceptor.reject(RpcError::unavailable(error.to_string())),
        };

        let offer = Offer {
            id: devices.id(),
            boot_id: read_boot_id(),
            layout: devices.cache.layout.clone(),
            ranks: devices
                .handles
                .iter()
                .map(|device| device.offer.clone())
                .collect(),
        };
        if let Some((tx, _rx)) = acceptor.accept(encode(&offer)) {
            tokio::select! {
                () = devices.any_stopped() => tx.end(),
                _ = tx.cancelled() => {}
            }
        }
    }

    /// Sends a test pattern.
    pub(crate) async fn serve_probe(&self, request: ProbeRequest, acceptor: Acceptor) {
        let devices = match self.devices_of(request.choice).await {
            Ok(devices) if request.pairs.len() <= MAX_PROBE_PAIRS => devices,
            Ok(_) => return acceptor.reject(RpcError::invalid("too many pairs of ranks")),
            Err(error) => return acceptor.reject(error),
        };

        let plan = Plan::probe(&request.pairs, request.page_bytes);
        let slices = plan.slices(&Plan::probe_blocks(request.purpose.num_rounds()), 0);
        let mut transfer = OutboundTransfer::new(devices, request.choice, plan);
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
        transfer.serve(acceptor, stream::empty().boxed()).await;
    }

    /// Starts a prefill with `submit`, and sends its blocks.
    pub(crate) async fn serve_prefill(
        &self,
        request: &DirectPrefillRequest,
        submit: impl FnOnce(BlockSink) -> Result<Prefill, RpcError>,
        acceptor: Acceptor,
    ) {
        // Bounded by the blocks of one prompt.
        let (sink, mut blocks) = mpsc::unbounded_channel();
        let sink = BlockSink::new(move |blocks| drop(sink.send(blocks)));

        let started = self.devices_of(request.choice).await.and_then(|devices| {
            let plan = Plan::new(&devices.cache.layout, &request.layout);
            let plan = plan.map_err(|error| RpcError::invalid(error.to_string()))?;
            let transfer = OutboundTransfer::new(devices, request.choice, plan);
            Ok((transfer, submit(sink)?))
        });
        let (mut transfer, prefill) = match started {
            Ok(started) => started,
            Err(error) => return acceptor.reject(error),
        };
        transfer.wanted.extend(&request.wanted);

        let blocks = stream::poll_fn(move |context| blocks.poll_recv(context));
        let frames = stream::try_unfold(prefill, |mut prefill| async move {
            let frame = prefill.next_frame().await?;
            Ok(frame.map(|frame| (Input::Frame(frame), prefill)))
        });
        let inputs = stream::select(blocks.map(|blocks| Ok(Input::Blocks(blocks))), frames);

        let outcome = transfer.serve(acceptor, inputs.boxed()).await.label();
        metrics::counter!(Metric::TransferLeasesClosed.name(), "side" => "producer", "outcome" => outcome)
            .increment(1);
    }

    async fn devices_of(&self, choice: PathChoice) -> Result<RunningDevices, RpcError> {
        let devices = self.devices.running().await.ok();
        let devices = devices.filter(|devices| devices.id() == choice.offer_id);
        devices.ok_or_else(|| RpcError::unavailable("the engine or a transfer actor has restarted"))
    }
}

/// What a prefill produces.
enum Input {
    Blocks(Arc<dyn HeldBlocks>),
    Frame(GenerateFrame),
}

struct QueuedSlice {
    slice: Slice,
    /// `None` for a probe.
    blocks: Option<Arc<dyn HeldBlocks>>,
    sample: Sample,
}

/// Keeps an announced slice intact.
struct SliceGuard {
    blocks: Option<Arc<dyn HeldBlocks>>,
    _slot: Option<SendSlot>,
}

struct OutboundTransfer {
    devices: RunningDevices,
    choice: PathChoice,
    plan: Arc<Plan>,
    /// The blocks that have not been queued yet.
    wanted: HashSet<BlockPosition>,
    held: Vec<Weak<dyn HeldBlocks>>,
    queue: VecDeque<QueuedSlice>,
    preparing: FuturesUnordered<BoxFuture<'static, Result<(ReadySlice, SliceGuard), DirectError>>>,
    announced: HashMap<u64, SliceGuard>,
    num_announced: u64,
}

impl OutboundTransfer {
    fn new(devices: RunningDevices, choice: PathChoice, plan: Plan) -> Self {
        Self {
            devices,
            choice,
            plan: Arc::new(plan),
            wanted: HashSet::new(),
            held: Vec::new(),
            queue: VecDeque::new(),
            preparing: FuturesUnordered::new(),
            announced: HashMap::new(),
            num_announced: 0,
        }
    }

    async fn serve(
        mut self,
        acceptor: Acceptor,
        inputs: BoxStream<'_, Result<Input, LeaseOutcome>>,
    ) -> LeaseOutcome {
        let Some((tx, mut rx)) = acceptor.accept(Bytes::new()) else {
            return LeaseOutcome::Aborted;
        };

        match self.run(&tx, &mut rx, inputs).await {
            Ok(()) => {
                tx.end();
                if self.wanted.is_empty() {
                    LeaseOutcome::Complete
                } else {
                    LeaseOutcome::Incomplete
                }
            }
            Err(outcome) => {
                tx.fail(RpcError::unavailable(format!(
                    "KV transfer ended: {}",
                    outcome.label()
                )));
                outcome
            }
        }
    }

    async fn run(
        &mut self,
        tx: &StreamTx,
        rx: &mut StreamRx,
        inputs: BoxStream<'_, Result<Input, LeaseOutcome>>,
    ) -> Result<(), LeaseOutcome> {
        let mut inputs = inputs.fuse();
        let mut heartbeat =
            tokio::time::interval_at(Instant::now() + HEARTBEAT_INTERVAL, HEARTBEAT_INTERVAL);
        heartbeat.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        let mut last_progress = Instant::now();

        loop {
            self.fill_window();
            if self.num_in_flight() == 0 {
                if inputs.is_done() {
                    return send(tx, &SenderMsg::Done).await;
                }
                last_progress = Instant::now();
            }

            tokio::select! {
                biased;
                _ = heartbeat.tick() => {
                    if last_progress.elapsed() >= PROGRESS_TIMEOUT {
                        return Err(LeaseOutcome::Expired);
                    }
                    self.held.retain(|held| held.upgrade().inspect(|held| held.keep_alive()).is_some());
                    send(tx, &SenderMsg::Heartbeat).await?;
                }
                message = rx.recv() => {
                    let message = message.and_then(Result::ok).ok_or(LeaseOutcome::Aborted)?;
                    self.release(&message)?;
                    last_progress = Instant::now();
                }
                Some(prepared) = self.preparing.next() => self.announce(tx, prepared).await?,
                input = inputs.next(), if !inputs.is_done() => match input.transpose()? {
                    Some(Input::Blocks(blocks)) => self.enqueue(blocks)?,
                    Some(Input::Frame(frame)) => send(tx, &SenderMsg::Frame(frame)).await?,
                    None => {}
                },
            }
        }
    }

    fn num_in_flight(&self) -> usize {
        self.preparing.len() + self.announced.len()
    }

    fn enqueue(&mut self, held: Arc<dyn HeldBlocks>) -> Result<(), LeaseOutcome> {
        if !Arc::ptr_eq(held.cache(), &self.devices.cache) {
            return Err(LeaseOutcome::Failed);
        }

        let mut blocks = held.blocks();
        blocks.retain(|block| self.wanted.remove(&block.position));
        let slices = self.plan.slices(&blocks, rand::random::<u16>().into());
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
        let window = MAX_WINDOW.min(WINDOW_PER_RANK * self.devices.handles.len());
        while self.num_in_flight() < window
            && let Some(queued) = self.queue.pop_front()
        {
            let prepared = prepare(self.devices.clone(), self.choice, self.plan.clone(), queued);
            self.preparing.push(prepared.boxed());
        }
    }

    async fn announce(
        &mut self,
        tx: &StreamTx,
        prepared: Result<(ReadySlice, SliceGuard), DirectError>,
    ) -> Result<(), LeaseOutcome> {
        let (slice, guard) = match prepared {
            Ok(prepared) => prepared,
            Err(error) => {
                send(tx, &SenderMsg::Failed(error.to_string())).await?;
                return Err(LeaseOutcome::Failed);
            }
        };

        let id = self.num_announced;
        self.num_announced += 1;
        self.announced.insert(id, guard);
        send(tx, &SenderMsg::Ready { id, slice }).await
    }

    /// Handles a [`Fetched`] message. Fails if the engine may have reused the slice's blocks.
    fn release(&mut self, message: &[u8]) -> Result<(), LeaseOutcome> {
        let fetched = starling_codec::decode::<Fetched>(message).ok();
        let guard = fetched.and_then(|fetched| self.announced.remove(&fetched.id));
        let blocks = guard.ok_or(LeaseOutcome::Failed)?.blocks;

        if blocks.is_some_and(|blocks| !blocks.is_held()) {
            return Err(LeaseOutcome::Expired);
        }
        Ok(())
    }
}

async fn prepare(
    devices: RunningDevices,
    choice: PathChoice,
    plan: Arc<Plan>,
    queued: QueuedSlice,
) -> Result<(ReadySlice, SliceGuard), DirectError> {
    let QueuedSlice {
        slice,
        blocks,
        sample,
    } = queued;
    let device = devices.get(plan.pair(&slice)?.source)?;
    let slot = match choice.path {
        DirectPath::Ipc => None,
        DirectPath::Ucx => Some(device.acquire_slot(choice.path_id).await?),
    };

    let step = blocks.as_ref().map_or(0, |blocks| blocks.step());
    let prepared = device.run(move |worker| {
        let ready = worker.send(
            &plan,
            slice,
            step,
            slot.as_ref().map(|slot| slot.index),
            sample,
        )?;
        Ok((
            ready,
            SliceGuard {
                blocks,
                _slot: slot,
            },
        ))
    });
    prepared.await
}

async fn send(tx: &StreamTx, message: &SenderMsg) -> Result<(), LeaseOutcome> {
    let sent = timeout(PROGRESS_TIMEOUT, tx.send(encode(message))).await;
    sent.map_err(|_| LeaseOutcome::Expired)?
        .map_err(|_| LeaseOutcome::Aborted)
}
