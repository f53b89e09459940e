//! Drives the production lease state machines, in place of the transfer agent and its tasks.
//!
//! Blocks are copied between the engines' KV memory. Like an RDMA read, a copy cannot be canceled
//! and does not check that the source is still pinned, so only leases and checksums protect it.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::convert::Infallible;
use std::rc::Rc;
use std::sync::Arc;
use std::time::Duration;

use starling_cluster::transport::stream::{Context, RpcError};
use starling_engine::backend::KvMemory;
use starling_ids::{AttemptId, TokenId, WorkerId};
use starling_kv::hash::block_hashes;
use starling_kv_transport::{GrantToken, page_checksum};
use starling_protocol::disagg::KvSource;
use starling_protocol::endpoints;
use tokio::sync::{mpsc, oneshot};

use super::engine::model_card;
use super::executor::{
    FaultWindow, Interval, TaskSet, chance, instant, now, random_index, sleep, sleep_until, timeout,
};
use super::history::{InjectedBug, is_injected, record};
use super::mesh::SimulatedMesh;
use super::network::{Incoming, Sender, decode, encode};
use crate::client::environment::{Environment, FrameReceiver};
use crate::engine_handle::block_guards::BlockGuard;
use crate::engine_handle::command::{EngineCommand, PinRequest};
use crate::engine_handle::handle::{CancelGuard, EngineHandle};
use crate::engine_handle::migration::{MigrationUpdate, OutboundMigration};
use crate::engine_handle::request::{EngineRequest, RequestOutput};
use crate::transfer::lease::consumer::{
    BlockCopy, ConsumerCore, ConsumerEffect, ConsumerLeaseSpec,
};
use crate::transfer::lease::producer::{LeaseOp, LeaseRequest, ProducerCore, ProducerEffect};
use crate::transfer::lease::{ConsumerLeaseId, LeaseLimits, ProducerLeaseId};
use crate::transfer::producer::checksum_blocks;
use crate::transfer::wire::{ConsumerMsg, ProducerMsg};
use crate::transfer::{KvTransferRequest, LeaseOutcome, PullEvent, TransferPeer};
use crate::worker::disagg::remote_prefill::{PullPlan, PulledPrefix};
use crate::worker::handlers::generate::choice_inputs;
use crate::worker::remote_kv::EngineRequestView;

pub(super) const BLOCK_BYTES: u64 = 512;
/// Slow enough that faults hit transfers in progress, and faster than recomputing.
pub(super) const BYTES_PER_MS: u64 = 256;

const LAYOUT_DIGEST: u64 = 1;
const SWEEP_INTERVAL: Duration = Duration::from_millis(100);
const OPEN_TIMEOUT: Duration = Duration::from_millis(1_500);
const COPY_TIMEOUT: Duration = Duration::from_millis(1_500);

/// The KV memory of each worker's latest engine.
pub(super) type KvPools = Rc<RefCell<BTreeMap<WorkerId, KvMemory>>>;

pub(super) struct AgentArgs {
    pub(super) id: TransferPeer,
    pub(super) mesh: SimulatedMesh,
    pub(super) engine: Arc<EngineHandle>,
    pub(super) tasks: Rc<TaskSet>,
    pub(super) pools: KvPools,
    pub(super) corruption: Rc<FaultWindow>,
}

pub(super) struct TransferAgent {
    args: AgentArgs,
    producer: RefCell<ProducerCore>,
    /// Dropping a lease's sender stops the task that serves it.
    producer_tasks: RefCell<BTreeMap<ProducerLeaseId, oneshot::Sender<Infallible>>>,
    consumer: RefCell<ConsumerCore>,
    consumer_entries: RefCell<BTreeMap<ConsumerLeaseId, ConsumerEntry>>,
}

struct ConsumerEntry {
    reserved: BlockGuard,
    events: mpsc::UnboundedSender<ConsumerEvent>,
    settled: oneshot::Sender<(BlockGuard, LeaseOutcome)>,
}

enum ConsumerEvent {
    Progress,
    Renew,
    Ended,
}

/// Closes a producer lease on drop.
struct ProducerGuard<'a>(&'a TransferAgent, ProducerLeaseId);

impl Drop for ProducerGuard<'_> {
    fn drop(&mut self) {
        self.0
            .update_producer(|core| core.close(self.1, LeaseOutcome::PeerLost));
    }
}

/// Closes a consumer lease on drop.
struct ConsumerGuard<'a>(&'a TransferAgent, ConsumerLeaseId);

impl Drop for ConsumerGuard<'_> {
    fn drop(&mut self) {
        if !is_injected(InjectedBug::LeakLease) {
            self.0
                .update_consumer(|core| core.close(self.1, LeaseOutcome::Aborted));
        }
    }
}

impl TransferAgent {
    pub(super) fn new(args: AgentArgs) -> Rc<Self> {
        let limits = LeaseLimits::default();
        let producer = ProducerCore::new(args.id.clone(), LAYOUT_DIGEST, BLOCK_BYTES, limits);
        Rc::new(Self {
            args,
            producer: RefCell::new(producer),
            producer_tasks: RefCell::default(),
            consumer: RefCell::new(ConsumerCore::new(limits)),
            consumer_entries: RefCell::default(),
        })
    }

    pub(super) fn num_leases(&self) -> usize {
        self.producer.borrow().num_leases() + self.consumer.borrow().num_leases()
    }

    fn pool(&self, worker: &WorkerId) -> KvMemory {
        self.args.pools.borrow()[worker].clone()
    }

    /// Serves the producer's side of a lease until it ends.
    pub(super) async fn serve_lease(self: Rc<Self>, incoming: Incoming) {
        let Incoming {
            request: open,
            tx,
            mut rx,
        } = incoming;

        let request: KvTransferRequest = decode(&open.body);
        let lease_request = request.lease_request.clone();
        let opened = self.producer.borrow_mut().open(now(), lease_request);
        let (lease_id, effects) = match opened {
            Ok(opened) => opened,
            Err(rejection) => return tx.fail(RpcError::unavailable(rejection.to_string())),
        };

        self.update_producer(|_| effects);
        let _guard = ProducerGuard(&self, lease_id);
        let (running, mut ended) = oneshot::channel();
        self.producer_tasks.borrow_mut().insert(lease_id, running);
        tx.send(encode(&lease_id));

        let supply = async {
            match request.run_prefill {
                true => self.prefill(&request, &open.context, lease_id, &tx).await?,
                false => self.grant_prefix(&request, lease_id, &tx).await?,
            }
            std::future::pending::<Option<Infallible>>().await
        };
        let mut supply = Box::pin(supply);

        let mut heartbeat = Interval::new(LeaseLimits::default().ttl / 4);
        let mut sweep = Interval::new(SWEEP_INTERVAL);
        loop {
            tokio::select! {
                biased;
                _ = &mut ended => return,
                message = rx.recv() => {
                    let Some(Ok(message)) = message else { return };
                    let ConsumerMsg { attempt, op, .. } = decode(&message);
                    self.update_producer(|core| {
                        core.apply_op(now(), lease_id, attempt, op).unwrap_or_default()
                    });
                }
                _ = &mut supply => return,
                () = heartbeat.tick() => tx.send(encode(&ProducerMsg::Heartbeat)),
                () = sweep.tick() => self.update_producer(|core| core.tick(now())),
            }
        }
    }

    async fn grant_prefix(
        &self,
        request: &KvTransferRequest,
        lease_id: ProducerLeaseId,
        tx: &Sender,
    ) -> Option<()> {
        let card = model_card();
        let tokens: Arc<[TokenId]> = request.spec.prompt.as_slice().into();
        let seed = request.spec.hash_seed(card.hash_seed);
        let mut hashes = block_hashes(seed, &tokens, card.block_size as usize);
        hashes.truncate(request.max_blocks as usize);

        let (reply, pins) = oneshot::channel();
        let pin = PinRequest {
            hashes,
            tokens,
            reply,
        };
        let commands = &self.args.engine.commands;
        commands
            .try_send(EngineCommand::PinPrefix(Box::new(pin)))
            .ok()?;

        self.grant(lease_id, 0, pins.await.ok()?, tx);
        tx.send(encode(&ProducerMsg::EndOfBlocks));
        Some(())
    }

    /// Prefills the prompt, granting blocks as they fill, and hands the sequence over after its
    /// first token. Returns `None` if the engine rejects it.
    async fn prefill(
        &self,
        request: &KvTransferRequest,
        context: &Context,
        lease_id: ProducerLeaseId,
        tx: &Sender,
    ) -> Option<()> {
        let engine = &self.args.engine;
        let key = engine.allocate_request_id();
        let _cancel = CancelGuard {
            engine: engine.clone(),
            key,
            finished: false,
        };

        let spec = request.spec.clone();
        let seed = spec.hash_seed(model_card().hash_seed);
        let (sender, mut outbox) = mpsc::channel(4);
        let (mut prefill, admission) =
            EngineRequest::new(key, seed, choice_inputs(&spec), spec, context, sender);
        prefill.phases.push(starling_engine::DisaggPhase::Prefill);

        let mut next_block = request.first_block as usize;
        let max_blocks = request.max_blocks as usize;
        let (sender, mut updates) = mpsc::channel(max_blocks - next_block + 2);
        let migration = OutboundMigration {
            key,
            choice: 0,
            next_block,
            max_blocks,
            cutover: None,
            updates: sender,
            started: false,
        };

        for command in [
            EngineCommand::Submit(Box::new(prefill)),
            EngineCommand::MigrateOut(Box::new(migration)),
        ] {
            engine.commands.try_send(command).ok()?;
        }
        admission.await.ok()?.ok()?;

        loop {
            let update = tokio::select! {
                biased;
                Some(output) = outbox.recv() => {
                    match output {
                        RequestOutput::Frame(frame) => tx.send(encode(&ProducerMsg::Frame(frame))),
                        RequestOutput::End | RequestOutput::MigratedOut => {}
                        RequestOutput::Fail(_) | RequestOutput::MigratedIn(_) => return None,
                    }
                    continue;
                }
                update = updates.recv() => update,
            };

            let last_message = match update {
                Some(MigrationUpdate::FullBlocks { pins, .. }) => {
                    next_block += self.grant(lease_id, next_block, pins, tx);
                    continue;
                }
                Some(MigrationUpdate::Cutover {
                    pins,
                    tokens,
                    num_computed_tokens,
                    ..
                }) => {
                    self.grant(lease_id, next_block, pins, tx);
                    ProducerMsg::Cutover {
                        tokens,
                        num_computed_tokens: num_computed_tokens as u32,
                        cutover_delay_us: None,
                        paused_for_us: 0,
                    }
                }
                Some(MigrationUpdate::Finished) | None => ProducerMsg::EndOfBlocks,
            };

            tx.send(encode(&last_message));
            return Some(());
        }
    }

    /// Adds pinned blocks to a lease and offers them to the consumer. Returns their number.
    fn grant(
        &self,
        lease_id: ProducerLeaseId,
        first_block: usize,
        pins: BlockGuard,
        tx: &Sender,
    ) -> usize {
        let pins = pins.into_block_ids();
        let granted = checksum_blocks(&self.pool(&self.args.id.worker), first_block, &pins, true);
        let granted = granted.expect("the blocks are in the pool");
        self.update_producer(|core| core.add_pins(lease_id, &pins));
        tx.send(encode(&ProducerMsg::Blocks(GrantToken([0; 16]), granted)));
        pins.len()
    }

    fn update_producer(&self, input: impl FnOnce(&mut ProducerCore) -> Vec<ProducerEffect>) {
        let effects = input(&mut self.producer.borrow_mut());
        let mut has_failed = false;
        for effect in effects {
            match effect {
                ProducerEffect::Ended {
                    lease_id, outcome, ..
                } => {
                    let worker = &self.args.id.worker;
                    record(format_args!("producer lease {outcome:?}"), worker);
                    has_failed = outcome != LeaseOutcome::Complete;
                    self.producer_tasks.borrow_mut().remove(&lease_id);
                }
                ProducerEffect::Release { .. }
                    if has_failed && is_injected(InjectedBug::LeakBlocks) => {}
                ProducerEffect::Release { block_ids, .. } => {
                    self.args.engine.release_queue.push(&block_ids);
                }
            }
        }
    }

    /// Runs the consumer's side of a lease, and adds what it received to `pulled`.
    pub(super) async fn pull(
        self: &Rc<Self>,
        request: &EngineRequestView<'_>,
        source: &KvSource,
        plan: PullPlan,
        pulled: &mut PulledPrefix,
    ) -> LeaseOutcome {
        let producer = TransferPeer {
            worker: source.worker.clone(),
            incarnation: source.incarnation,
        };
        let spec = ConsumerLeaseSpec {
            producer: producer.clone(),
            first_block: plan.blocks.start as u32,
            reserved: plan.reserved.block_ids().to_vec(),
            block_bytes: BLOCK_BYTES,
        };
        let lease_id = self.consumer.borrow_mut().open(now(), spec);
        let _guard = ConsumerGuard(self, lease_id);

        let (events, event_rx) = mpsc::unbounded_channel();
        let (settled, settled_rx) = oneshot::channel();
        let entry = ConsumerEntry {
            reserved: plan.reserved,
            events,
            settled,
        };
        self.consumer_entries.borrow_mut().insert(lease_id, entry);

        let transfer = KvTransferRequest {
            lease_request: LeaseRequest {
                consumer: self.args.id.clone(),
                lease_id,
                producer,
                request: request.context.request,
                attempt: AttemptId(request.context.attempt.0 + 1),
                layout_digest: LAYOUT_DIGEST,
                block_bytes: BLOCK_BYTES,
                choice: Some(0),
                kv_layout: None,
                numerics_digest: None,
            },
            spec: request.spec.clone(),
            run_prefill: source.compute,
            max_blocks: plan.blocks.end as u32,
            priority: request.context.priority,
            migrating_attempt: None,
            first_block: plan.blocks.start as u32,
        };

        let receive = self.receive_blocks(request, &transfer, event_rx, pulled);
        let outcome = match timeout(plan.timeout.unwrap_or(Duration::MAX), receive).await {
            Some(result) => result.err().unwrap_or(LeaseOutcome::Complete),
            None => LeaseOutcome::TimedOut,
        };

        self.update_consumer(|core| core.close(lease_id, outcome));
        let (received, outcome) = settled_rx.await.expect("every lease settles");
        pulled.received = Some(received);
        outcome
    }

    async fn receive_blocks(
        self: &Rc<Self>,
        request: &EngineRequestView<'_>,
        transfer: &KvTransferRequest,
        mut events: mpsc::UnboundedReceiver<ConsumerEvent>,
        pulled: &mut PulledPrefix,
    ) -> Result<(), LeaseOutcome> {
        let lease_id = transfer.lease_request.lease_id;
        let producer = &transfer.lease_request.producer;

        let opening = async {
            let node = &producer.worker.node;
            let endpoint = endpoints::worker_kv(producer.worker.index);
            let context = request.context.clone();
            let mesh = &self.args.mesh;
            mesh.open(
                node,
                producer.incarnation,
                &endpoint,
                context,
                encode(transfer),
            )
            .await
        };
        let opened = timeout(OPEN_TIMEOUT, opening).await;
        let opened = opened.ok_or(LeaseOutcome::PeerLost)?;
        let mut stream = opened.map_err(|_| LeaseOutcome::Aborted)?;

        let remote_id = decode(&stream.reply);
        let expired = |_| LeaseOutcome::Expired;
        let core = &self.consumer;
        let accepted = core.borrow_mut().on_accepted(now(), lease_id, remote_id);
        accepted.map_err(expired)?;

        let send = |op| {
            stream.tx.send(encode(&ConsumerMsg {
                lease_id: remote_id,
                attempt: transfer.lease_request.attempt,
                op,
            }));
        };

        let wanted = transfer.first_block..transfer.max_blocks;
        let mut sweep = Interval::new(SWEEP_INTERVAL);
        let mut num_granted = 0;
        let mut is_all_granted = false;
        let num_verified = || {
            core.borrow()
                .progress(lease_id)
                .map_or(0, |(count, _)| count)
        };

        while !is_all_granted || num_verified() < num_granted {
            let message = tokio::select! {
                biased;
                message = stream.rx.recv() => message.and_then(Result::ok),
                event = events.recv() => {
                    match event {
                        Some(ConsumerEvent::Progress) => {}
                        Some(ConsumerEvent::Renew) => send(LeaseOp::Renew),
                        Some(ConsumerEvent::Ended) | None => return Err(LeaseOutcome::Failed),
                    }
                    continue;
                }
                () = sweep.tick() => {
                    self.update_consumer(|core| core.tick(now()));
                    continue;
                }
            };

            match decode(&message.ok_or(LeaseOutcome::PeerLost)?) {
                ProducerMsg::Blocks(grant, blocks) => {
                    let indices = blocks.iter().map(|block| block.index);
                    num_granted += indices.filter(|index| wanted.contains(index)).count();
                    core.borrow_mut()
                        .on_granted(now(), lease_id, remote_id, grant, &blocks)
                        .map_err(expired)?;
                    self.start_copies(producer);
                }
                ProducerMsg::Frame(frame) => pulled.record_event(request, PullEvent::Frame(frame)),
                ProducerMsg::Heartbeat => {
                    let renewed = core.borrow_mut().on_heartbeat(now(), lease_id);
                    renewed.map_err(expired)?;
                }
                ProducerMsg::Cutover {
                    tokens,
                    num_computed_tokens,
                    ..
                } => {
                    is_all_granted = true;
                    let cutover = PullEvent::Cutover {
                        tokens,
                        num_computed_tokens: num_computed_tokens as usize,
                        paused_at: instant(),
                    };
                    pulled.record_event(request, cutover);
                }
                ProducerMsg::EndOfBlocks | ProducerMsg::Finished => is_all_granted = true,
            }
        }

        send(LeaseOp::Complete);
        Ok(())
    }

    fn start_copies(self: &Rc<Self>, producer: &TransferPeer) {
        while let Some((lease_id, _, copies)) = self.consumer.borrow_mut().next_transfer(producer) {
            let agent = self.clone();
            let producer = producer.clone();
            self.args.tasks.spawn(async move {
                let result = agent.copy_blocks(&producer.worker, &copies).await;
                agent.update_consumer(|core| {
                    core.on_transfer_finished(now(), lease_id, &copies, result)
                });
                agent.notify(lease_id, ConsumerEvent::Progress);
                agent.start_copies(&producer);
            });
        }
    }

    async fn copy_blocks(
        &self,
        producer: &WorkerId,
        copies: &[BlockCopy],
    ) -> Result<(), LeaseOutcome> {
        let mesh = &self.args.mesh;
        let from = mesh.network.index_of(&producer.node);
        let arrival = sleep_until(mesh.network.link(from, mesh.node).next_arrival());
        let arrived = timeout(COPY_TIMEOUT, arrival).await;
        arrived.ok_or(LeaseOutcome::Failed)?;

        let bytes = copies.len() as u64 * BLOCK_BYTES;
        sleep(Duration::from_millis(bytes / BYTES_PER_MS)).await;

        let source = self.pool(producer).region;
        let destination = self.pool(&self.args.id.worker).region;
        let mut block = [0; BLOCK_BYTES as usize];
        for copy in copies {
            let offset = u64::from(copy.granted.block_id.0) * BLOCK_BYTES;
            source.read(offset, &mut block).expect("in bounds");
            if self.args.corruption.is_active() && chance(50) {
                block[random_index(BLOCK_BYTES as usize)] ^= 0xff;
            }

            let offset = u64::from(copy.destination.0) * BLOCK_BYTES;
            destination.write(offset, &block).expect("in bounds");
            if Some(page_checksum(&block)) != copy.granted.checksum {
                return Err(LeaseOutcome::Corrupt);
            }
        }

        Ok(())
    }

    fn update_consumer(&self, input: impl FnOnce(&mut ConsumerCore) -> Vec<ConsumerEffect>) {
        let effects = input(&mut self.consumer.borrow_mut());
        for effect in effects {
            match effect {
                ConsumerEffect::Renew { lease_id } => self.notify(lease_id, ConsumerEvent::Renew),
                ConsumerEffect::Ended { lease_id, .. } => {
                    self.notify(lease_id, ConsumerEvent::Ended);
                }
                ConsumerEffect::Settled {
                    lease_id,
                    outcome,
                    received,
                    ..
                } => {
                    record(
                        format_args!("consumer lease {outcome:?}"),
                        &self.args.id.worker,
                    );

                    let entry = self.consumer_entries.borrow_mut().remove(&lease_id);
                    let mut entry = entry.expect("a lease settles once");
                    let received = entry.reserved.split_front(received.len());
                    // If the request was canceled, the dropped guard releases the blocks.
                    entry.settled.send((received, outcome)).ok();
                }
            }
        }
    }

    fn notify(&self, lease_id: ConsumerLeaseId, event: ConsumerEvent) {
        if let Some(entry) = self.consumer_entries.borrow().get(&lease_id) {
            entry.events.send(event).ok();
        }
    }
}
