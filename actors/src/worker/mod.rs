//! Computes: owns one engine, admits requests to it, delivers its tokens, publishes its events and load.
//!
//! Parent: `workers` supervisor. Children: none; the engine thread and the stream tasks belong to its state.
//! Mailbox: news of its own engine thread and a changed lifecycle, a handful in a life; requests never pass it:
//! they go through the bounded command channel of [`Port`].
//! Owns: the engine and its KV blocks, the streams of the requests it took, its entry in the directory.
//! Never: blocks on a client, nor keeps a block or a count in anything but a guard of its state.
//! If it dies: its streams end with a typed fault, its KV blocks are lost, indexers see their subscription end
//! and take a new inventory; it is started again with an empty engine.

mod errors;
pub mod context;
pub(crate) mod admin;
pub mod commands;
pub mod config;
mod disagg;
mod migration;
mod handlers;
mod engine_loop;
mod structured_output;
mod request_table;
mod kv_event_publisher;
#[cfg(test)]
mod tests;

use std::sync::Arc;
use std::sync::OnceLock;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering;
use std::sync::mpsc::sync_channel;
use std::time::Duration;

use ractor::Actor;
use ractor::ActorProcessingErr;
use ractor::ActorRef;
use starling_cluster::discovery::Lifecycle;
use starling_cluster::supervision::TaskOwner;
use starling_protocol::disagg::KvLink;
use starling_protocol::endpoints;
use starling_protocol::load::EngineLoad;
use starling_protocol::load::LoadReport;
use starling_protocol::model::ModelVersion;
use tokio::sync::watch;

use context::WorkerShared;
use crate::engine_handle::blocks::Returns;
use crate::engine_handle::command::COMMANDS_MAX;
use crate::engine_handle::handle::Cancels;
use crate::engine_handle::handle::Port;
use crate::handle_slot::Seated;
use crate::transfer::KvFace;
use crate::transfer::Party;
use engine_loop::EngineArgs;
use engine_loop::EngineNews;
use engine_loop::thread::EngineThread;
use handlers::generate::GenerateDoor;
use handlers::kv_events::EventsDoor;
use handlers::kv_transfer::KvDoor;

/// Streams of one worker, requests and subscribers together.
const STREAMS_MAX: usize = 16_384;

/// Registers a worker's stream endpoints. They stay registered across restarts.
pub(crate) fn register_endpoints(shared: &Arc<WorkerShared>) {
    let registry = shared.mesh.endpoints();
    let index = shared.id.index;
    registry.serve(endpoints::worker_generate(index), Arc::new(GenerateDoor(shared.clone())));
    registry.serve(endpoints::worker_events(index), Arc::new(EventsDoor(shared.clone())));
    registry.serve(endpoints::worker_kv(index), Arc::new(KvDoor(shared.clone())));
}

/// What a worker is told.
#[derive(Debug)]
pub(crate) enum WorkerMsg {
    /// Its engine thread has news.
    Engine(EngineNews),
    /// The engine thread has stopped making progress.
    Stalled,
}

impl ractor::Message for WorkerMsg {}

/// The actor.
pub(crate) struct Worker;

/// What one life owns. The order matters: the face goes first, then the engine with all its outboxes, then the
/// streams, which have seen the outboxes close or are ended by their guards.
pub(crate) struct WorkerState {
    _seated: Seated<Port>,
    _connector: Option<Seated<KvFace>>,
    port: Arc<Port>,
    _engine: EngineThread,
    _tasks: TaskOwner,
    _entry: WarmingEntry,
}

/// Takes a dead worker out of routing at once: its entry says warming until its engine is built again.
struct WarmingEntry(Arc<WorkerShared>);

impl Drop for WarmingEntry {
    fn drop(&mut self) {
        if *self.0.lifecycle.borrow() == Lifecycle::Serving {
            self.0.publish(Lifecycle::Warming, None);
        }
    }
}

impl Actor for Worker {
    type Msg = WorkerMsg;
    type State = WorkerState;
    type Arguments = Arc<WorkerShared>;

    async fn pre_start(
        &self,
        myself: ActorRef<WorkerMsg>,
        shared: Arc<WorkerShared>,
    ) -> Result<WorkerState, ActorProcessingErr> {
        shared.epoch.fetch_add(1, Ordering::Relaxed);
        if !shared.draining.load(Ordering::SeqCst) {
            shared.publish(Lifecycle::Warming, None);
        }
        let tasks = TaskOwner::new(STREAMS_MAX, &myself);
        let (commands, inbox) = sync_channel(COMMANDS_MAX);
        let (load_sender, load) = watch::channel(first_report(&shared));
        let (tiers_told, tiers_seen) = watch::channel(None);
        let port = Arc::new(Port {
            commands: commands.clone(),
            cancels: Arc::new(Cancels::default()),
            load,
            tiers: tiers_seen,
            watchdog: Arc::default(),
            limits: Arc::new(OnceLock::new()),
            returns: Returns::new(commands.clone()),
            arrivals: Arc::default(),
            tasks: tasks.tasks(),
            next_key: AtomicU64::new(0),
            lives: Arc::default(),
        });
        port.tasks.spawn(report_stall(port.clone(), shared.stall_timeout, myself.clone()));
        let args = EngineArgs {
            worker: shared.id.clone(),
            incarnation: shared.incarnation,
            model: shared.model.clone(),
            commands: inbox,
            cancels: port.cancels.clone(),
            load: load_sender,
            watchdog: port.watchdog.clone(),
            limits: port.limits.clone(),
            tiers: shared.tiers.clone(),
            tiers_told,
            epoch: shared.epoch.load(Ordering::Relaxed),
            silent: shared.silent,
            faults: shared.faults.clone(),
            returns: port.returns.clone(),
            arrivals: port.arrivals.clone(),
            // An actor that has ended needs no news.
            tell: Box::new(move |news| drop(myself.send_message(WorkerMsg::Engine(news)))),
        };
        let engine = EngineThread::start(args, commands, shared.engine_slots.clone())?;
        let entry = WarmingEntry(shared.clone());
        Ok(WorkerState { _seated: shared.seat.sit(port.clone()), _connector: None, port, _engine: engine, _tasks: tasks, _entry: entry })
    }

    async fn handle(
        &self,
        _myself: ActorRef<WorkerMsg>,
        message: WorkerMsg,
        state: &mut WorkerState,
    ) -> Result<(), ActorProcessingErr> {
        let shared = &state._entry.0;
        match message {
            WorkerMsg::Engine(EngineNews::KvPool(pool)) => {
                let party = Party { worker: shared.id.clone(), incarnation: shared.incarnation };
                let connector = KvFace::new(party, *pool, state.port.clone(), shared.agent.clone());
                state._connector = Some(shared.kv.sit(Arc::new(connector)));
                Ok(())
            }
            WorkerMsg::Engine(EngineNews::Ready(capabilities)) => {
                if !shared.draining.load(Ordering::SeqCst) {
                    shared.publish(Lifecycle::Serving, Some(&capabilities));
                }
                let card = &capabilities.card;
                tracing::info!(
                    worker = %shared.id,
                    model = %card.id,
                    version = %ModelVersion::of(card),
                    checkpoint = card.checkpoint,
                    tokenizer = card.bundle_digest.get(..12),
                    context_length = card.context_length,
                    "worker is serving"
                );
                Ok(())
            }
            WorkerMsg::Engine(EngineNews::Away(reason)) => {
                // Out of routing until it is back; what it had taken has ended with a fault.
                if *shared.lifecycle.borrow() == Lifecycle::Serving {
                    shared.publish(Lifecycle::Warming, None);
                }
                tracing::info!(worker = %shared.id, reason, "worker waits for its engine");
                Ok(())
            }
            WorkerMsg::Stalled => {
                shared.model.recover_from_stall();
                let timeout = shared.stall_timeout;
                Err(format!("the engine made no progress within --engine-stall-timeout-secs ({timeout:?})").into())
            }
            WorkerMsg::Engine(EngineNews::Ended(reason)) => Err(format!("the engine ended: {reason}").into()),
        }
    }
}

async fn report_stall(port: Arc<Port>, timeout: Duration, worker: ActorRef<WorkerMsg>) {
    port.watchdog.wait_for_stall(timeout, &port.commands).await;
    // Fails only if the worker has already stopped.
    worker.send_message(WorkerMsg::Stalled).ok();
}

fn first_report(shared: &WorkerShared) -> LoadReport {
    LoadReport {
        worker: shared.id.clone(),
        incarnation: shared.incarnation,
        draining: false,
        load: EngineLoad::default(),
        rates: None,
        turn_age_ms: 0,
        admitted: 0,
        link: KvLink::default(),
        tiers: None,
    }
}
