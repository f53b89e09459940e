//! Steps the production [`EngineLoop`] on virtual time, in place of the engine thread, and models
//! the handlers of the generate and events endpoints.

use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::mpsc::sync_channel;
use std::time::Duration;

use bytes::Bytes;
use starling_cluster::supervision::TaskSpawner;
use starling_cluster::transport::stream::{Context, RpcError};
use starling_ids::{BlockHash, TokenId};
use starling_kv::groups::CacheGroups;
use starling_protocol::disagg::{KvSource, KvTransferRate};
use starling_protocol::generate::{Admission, AdmissionAck, GenerateSpec, WorkerRequest};
use starling_protocol::load::{EngineLoad, LoadReport};
use starling_protocol::worker_events::WorkerEvent;
use tokio::sync::{mpsc, oneshot, watch};

use super::engine::{EngineType, LossyModel, model_card};
use super::executor::{FaultWindow, Interval, Process, TaskSet, chance, instant, random, sleep};
use super::history::{InjectedBug, Invariant, is_injected, record, record_violation};
use super::mesh::SimulatedMesh;
use super::network::{Incoming, Sender, decode, encode};
use super::transfer::{AgentArgs, BLOCK_BYTES, BYTES_PER_MS, KvPools, TransferAgent};
use crate::client::environment::{FrameReceiver, FrameSender};
use crate::engine_handle::block_guards::BlockReleaser;
use crate::engine_handle::command::{EngineCommand, MAX_QUEUED_COMMANDS};
use crate::engine_handle::handle::{CancelGuard, EngineHandle};
use crate::engine_handle::request::{EngineRequest, EngineRequestId, RequestOutput};
use crate::transfer::TransferPeer;
use crate::worker::disagg::remote_prefill::{is_eligible, prepare_pull, submit_to_engine};
use crate::worker::engine_loop::{EngineArgs, EngineLoop};
use crate::worker::errors::{admission_error, overloaded, restarting};
use crate::worker::handlers::generate::{choice_inputs, outbox_capacity};
use crate::worker::handlers::kv_events::LOAD_REPORT_INTERVAL;
use crate::worker::remote_kv::EngineRequestView;

const KEEP_ALIVE_INTERVAL: Duration = Duration::from_secs(5);

/// Longer than in production, because these reports would dominate the simulation's run time.
const IDLE_LOAD_REPORT_INTERVAL: Duration = Duration::from_secs(1);

const TRANSFER_RATE: KvTransferRate = KvTransferRate {
    block_bytes: BLOCK_BYTES,
    bytes_per_ms: BYTES_PER_MS as f64,
};

/// The faults of one worker's data, which persist across restarts.
#[derive(Debug, Default)]
pub(super) struct DataFaults {
    pub(super) engine_event_loss: Arc<FaultWindow>,
    pub(super) event_frames: FaultWindow,
    pub(super) block_corruption: Rc<FaultWindow>,
    pub(super) engine_errors: FaultWindow,
}

pub(super) struct WorkerArgs {
    pub(super) id: TransferPeer,
    /// Starts at 1 and increases with each restart within a process.
    pub(super) epoch: u64,
    pub(super) engine_type: &'static EngineType,
    pub(super) mesh: SimulatedMesh,
    pub(super) faults: Rc<DataFaults>,
    pub(super) pools: KvPools,
}

/// The state of an idle engine.
#[derive(Debug)]
pub(super) struct EngineState {
    pub(super) load: EngineLoad,
    pub(super) cached: Vec<BlockHash>,
}

pub(super) struct Worker {
    pub(super) args: WorkerArgs,
    pub(super) tasks: Rc<TaskSet>,
    pub(super) transfers: Rc<TransferAgent>,
    model: Arc<LossyModel>,
    engine: Arc<EngineHandle>,
    inspections: mpsc::UnboundedSender<oneshot::Sender<EngineState>>,
}

impl Worker {
    pub(super) fn start(process: &Rc<Process>, args: WorkerArgs) -> Rc<Self> {
        let model = Arc::new(LossyModel {
            engine_type: args.engine_type,
            event_loss: args.faults.engine_event_loss.clone(),
        });

        let (commands, inbox) = sync_channel(MAX_QUEUED_COMMANDS);
        let (load_sender, load) = watch::channel(LoadReport {
            worker: args.id.worker.clone(),
            incarnation: args.id.incarnation,
            draining: false,
            load: EngineLoad::default(),
            rates: None,
            heartbeat_age_ms: 0,
            admitted: 0,
            transfer_rate: Some(TRANSFER_RATE),
            tiers: None,
            cache_groups: None,
            direct_rates: Vec::new(),
        });
        let (tier_stats_tx, tier_stats) = watch::channel(None);

        let engine = Arc::new(EngineHandle {
            release_queue: BlockReleaser::new(commands.clone()),
            commands,
            cancels: Arc::default(),
            load,
            tier_stats,
            watchdog: Arc::default(),
            limits: Arc::default(),
            pending_migrations: Arc::default(),
            tasks: TaskSpawner::closed(0),
            response_streams: Default::default(),
            next_request_id: Default::default(),
            active_requests: Arc::default(),
        });

        let engine_args = EngineArgs {
            worker: args.id.worker.clone(),
            incarnation: args.id.incarnation,
            model: model.clone(),
            commands: inbox,
            cancels: engine.cancels.clone(),
            load: load_sender,
            watchdog: engine.watchdog.clone(),
            limits: engine.limits.clone(),
            tiers: Default::default(),
            tier_stats_tx,
            epoch: args.epoch,
            kv_events_disabled: false,
            faults: None,
            release_queue: engine.release_queue.clone(),
            pending_migrations: engine.pending_migrations.clone(),
            notify: Box::new(|_| {}),
        };

        let tasks = Rc::new(TaskSet::new(process));
        let (inspections, inspection_rx) = mpsc::unbounded_channel();
        let transfers = TransferAgent::new(AgentArgs {
            id: args.id.clone(),
            mesh: args.mesh.clone(),
            engine: engine.clone(),
            tasks: tasks.clone(),
            pools: args.pools.clone(),
            corruption: args.faults.block_corruption.clone(),
        });
        let worker = Rc::new(Self {
            transfers,
            args,
            tasks,
            model,
            engine,
            inspections,
        });

        let run = worker.clone().run_engine(engine_args, inspection_rx);
        worker.tasks.spawn(run);
        worker
    }

    /// Resolves once the engine is idle. Does not wake it, which could hide a missing wake-up.
    pub(super) async fn inspect(&self) -> Option<EngineState> {
        let (reply, state) = oneshot::channel();
        self.inspections.send(reply).ok()?;
        state.await.ok()
    }

    async fn run_engine(
        self: Rc<Self>,
        args: EngineArgs,
        mut inspections: mpsc::UnboundedReceiver<oneshot::Sender<EngineState>>,
    ) {
        let id = &args.worker;
        let mut engine_loop = EngineLoop::new(&args);
        let memory = engine_loop
            .engine()
            .kv()
            .and_then(|kv| kv.memory())
            .expect("a KV pool");
        assert_eq!(memory.block_bytes, BLOCK_BYTES);
        self.args.pools.borrow_mut().insert(id.clone(), memory);

        let stop = AtomicBool::new(false);
        while engine_loop.drain_commands(&stop) {
            let step_start = instant();
            engine_loop.advance_migrations(step_start);
            let output = match engine_loop.start_step(step_start) {
                Ok(output) => output,
                Err(error) => {
                    return record_violation(Invariant::NoPanic, format!("{id}: {error}"));
                }
            };

            let is_idle = output.idle;
            sleep(output.simulated_time).await;
            engine_loop.finish_step(output, step_start);
            if !is_idle {
                continue;
            }

            let mut timer = sleep(engine_loop.idle_timeout(instant()).unwrap_or(Duration::MAX));
            loop {
                tokio::select! {
                    biased;
                    command = self.tasks.process.wait_for(|| args.commands.try_recv().ok()) => {
                        break engine_loop.apply(command);
                    }
                    () = &mut timer => break,
                    Some(reply) = inspections.recv() => {
                        let engine = engine_loop.engine();
                        let cached = engine.inventory().device.into_iter().map(|(_, hash)| hash).collect();
                        reply.send(EngineState { load: engine.load(), cached }).ok();
                    }
                }
            }
        }
    }

    pub(super) async fn serve_generate(self: Rc<Self>, incoming: Incoming) {
        let context = &incoming.request.context;
        let tx = incoming.tx;
        let mut expiry = sleep(context.time_left);

        let mut request: WorkerRequest = decode(&incoming.request.body);
        if let Some(output) = request.spec.partial_outputs.first_mut()
            && is_injected(InjectedBug::RepeatToken)
        {
            output.tokens.pop();
        }

        let (sender, mut outbox) = mpsc::channel(outbox_capacity(&request.spec));
        let mut cancel = CancelGuard {
            engine: self.engine.clone(),
            key: self.engine.allocate_request_id(),
            finished: false,
        };
        let admission = match self.admit(request, context, cancel.key, sender).await {
            Ok(admission) => admission,
            Err(error) => {
                record("worker rejected a request", &error);
                return tx.fail(error);
            }
        };
        tx.send(encode(&AdmissionAck {
            worker: self.args.id.worker.clone(),
            incarnation: self.args.id.incarnation,
            admission,
        }));

        let mut keep_alive = Interval::new(KEEP_ALIVE_INTERVAL);
        let failure = loop {
            let output = tokio::select! {
                biased;
                () = tx.cancelled() => return,
                () = &mut expiry => break Some(RpcError::deadline_exceeded("deadline exceeded")),
                output = outbox.recv() => output,
                () = keep_alive.tick() => {
                    tx.send(Bytes::new());
                    continue;
                }
            };
            cancel.finished = matches!(output, Some(RequestOutput::End | RequestOutput::Fail(_)));
            match output {
                Some(RequestOutput::Frame(_))
                    if self.args.faults.engine_errors.is_active() && chance(70) =>
                {
                    break Some(RpcError::unavailable("the engine reported an error"));
                }
                Some(RequestOutput::Frame(frame)) => tx.send(encode(&frame)),
                Some(RequestOutput::End) => break None,
                Some(RequestOutput::Fail(error)) => break Some(error),
                Some(output) => unreachable!("requests do not migrate: {output:?}"),
                None => break Some(restarting()),
            }
        };

        match failure {
            Some(error) => tx.fail(error),
            None => tx.end(),
        }
    }

    async fn admit(
        self: &Rc<Self>,
        request: WorkerRequest,
        context: &Context,
        key: EngineRequestId,
        outbox: mpsc::Sender<RequestOutput>,
    ) -> Result<Admission, RpcError> {
        let spec = request.spec;
        let limits = &self.args.engine_type.limits;
        if self.engine.load.borrow().load.waiting >= limits.max_waiting {
            return Err(overloaded("the queue is full"));
        }

        let id = context.request.0;
        let worker = &self.args.id.worker;
        let outputs = &spec.partial_outputs;
        let kind = match outputs.iter().any(|output| !output.tokens.is_empty()) {
            true => "worker resumed a request",
            false => "worker received a request",
        };
        record(kind, format_args!("{id} on {worker}, {:?}", request.source));

        if let Some(source) = request.source
            && is_eligible(&*self.model, &spec, limits.kv_blocks)
        {
            let context = context.clone();
            let pull = self.clone().pull_prefix(source, spec, context, key, outbox);
            self.tasks.spawn(pull);
            return Ok(Admission::Pending);
        }

        let seed = spec.hash_seed(model_card().hash_seed);
        let (request, admission) =
            EngineRequest::new(key, seed, choice_inputs(&spec), spec, context, outbox);
        self.send(EngineCommand::Submit(Box::new(request)));
        let admitted = admission.await.map_err(|_| restarting())?;
        admitted
            .map(Admission::At)
            .map_err(|error| admission_error(&error))
    }

    async fn pull_prefix(
        self: Rc<Self>,
        source: KvSource,
        spec: GenerateSpec,
        context: Context,
        key: EngineRequestId,
        outbox: mpsc::Sender<RequestOutput>,
    ) {
        let request = EngineRequestView {
            model: &*self.model,
            engine: &self.engine,
            spec: &spec,
            context: &context,
            seed: spec.hash_seed(model_card().hash_seed),
            key,
            outbox: &outbox,
        };

        let prompt: Arc<[TokenId]> = spec.prompt.as_slice().into();
        let pull = async {
            let groups = CacheGroups::dense(model_card().block_size as usize);
            let (mut pulled, plan) =
                prepare_pull(&request, &source, &prompt, &groups, TRANSFER_RATE).await;
            if let Some(plan) = plan {
                let transfers = &self.transfers;
                let outcome = transfers.pull(&request, &source, plan, &mut pulled).await;
                let kind = if source.compute { "prefill" } else { "pull" };
                let id = context.request.0;
                record(format_args!("remote {kind} {outcome:?}"), id);
            }
            pulled
        };

        let pulled = tokio::select! {
            biased;
            () = outbox.closed() => return,
            pulled = pull => pulled,
        };
        if let Err(error) = submit_to_engine(&request, prompt, pulled).await {
            outbox.try_send(RequestOutput::Fail(error)).ok();
        }
    }

    pub(super) async fn serve_events(self: Rc<Self>, incoming: Incoming) {
        let Incoming {
            request,
            tx,
            mut rx,
        } = incoming;

        let (reply, subscribed) = oneshot::channel();
        self.send(EngineCommand::Subscribe(decode(&request.body), reply));
        let Ok(Some((subscriber, mut queue))) = subscribed.await else {
            return tx.fail(restarting());
        };
        tx.send(Bytes::new());

        let mut load = self.engine.load.clone();
        load.mark_changed();
        let mut heartbeat = sleep(LOAD_REPORT_INTERVAL);
        let mut delayed = None;
        loop {
            tokio::select! {
                biased;
                () = tx.cancelled() => return,
                frame = queue.recv() => {
                    let Some(frame) = frame else { return };
                    self.forward_event(&tx, frame, &mut delayed);
                    continue;
                }
                request = rx.recv() => {
                    let Some(Ok(request)) = request else { return };
                    self.send(EngineCommand::ResyncBuckets(subscriber, decode(&request)));
                    continue;
                }
                Ok(()) = load.changed() => {}
                () = &mut heartbeat => {}
            }

            let report = load.borrow_and_update().clone();
            heartbeat = sleep(match report.load.running + report.load.waiting {
                0 => IDLE_LOAD_REPORT_INTERVAL,
                _ => LOAD_REPORT_INTERVAL,
            });
            tx.send(encode(&WorkerEvent::Load(report)));
        }
    }

    /// Sends a frame of the event stream, subject to faults. `delayed` follows the next frame.
    fn forward_event(&self, tx: &Sender, frame: Bytes, delayed: &mut Option<Bytes>) {
        let previous = delayed.take();
        let is_affected = self.args.faults.event_frames.is_active()
            && matches!(decode(&frame), WorkerEvent::Events(_));
        let worker = &self.args.id.worker;
        match is_affected.then(|| random(0..5)) {
            Some(0) => record("event batch dropped", worker),
            Some(1) => {
                record("event batch duplicated", worker);
                tx.send(frame.clone());
                tx.send(frame);
            }
            Some(2) => {
                record("event batch reordered", worker);
                *delayed = Some(frame);
            }
            _ => tx.send(frame),
        }
        if let Some(frame) = previous {
            tx.send(frame);
        }
    }

    fn send(&self, command: EngineCommand) {
        // If the engine has failed, the dropped command closes its reply channel.
        self.engine.commands.try_send(command).ok();
    }
}
