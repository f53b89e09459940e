//! The transfer agent: one actor per node that owns all transport sessions and KV leases. A lease
//! keeps a transfer's blocks pinned on the sending worker (producer) and reserved on the receiving
//! worker (consumer).
//!
//! [`AgentMsg`] lists its operations. Block data never passes through the mailbox: transports copy
//! it directly between KV pools.
//!
//! If the agent fails, all leases end and requests recompute the missing blocks. Pinned and
//! reserved blocks return to their engines once the transports have stopped using them.

mod block_copy;
mod consumer_leases;
mod data_plane;
pub(super) mod layout_conversion;
pub(super) mod lease_guards;
pub(super) mod message;
pub(super) mod pool_handle;
mod producer_leases;
pub(super) mod sessions;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use consumer_leases::ConsumerLeases;
use data_plane::DataPlane;
use message::{AgentMsg, OpenProducer, TableId};
use pool_handle::{KvPoolHandle, TransferAgentHandle};
use producer_leases::ProducerLeases;
use ractor::{Actor, ActorProcessingErr, ActorRef};
use starling_cluster::supervision::TaskOwner;
use starling_cluster::transport::stream::RpcError;
use starling_kv_transport::{RegionId, TransferError};

/// Interval between lease expiry checks.
const SWEEP_INTERVAL: Duration = Duration::from_millis(100);

/// Maximum number of concurrent transfers and connection attempts.
const MAX_TASKS: usize = 16_384;

/// Why the agent fails and is restarted.
#[derive(Debug, thiserror::Error)]
enum AgentError {
    #[error("failed to start KV transports (--kv-port {port}): {error}")]
    Start { port: u16, error: TransferError },
    #[error("the KV listener exited")]
    ListenerExited,
}

pub(crate) struct TransferAgent;

/// The agent's state. Each KV pool with open leases has its own lease tables; the periodic sweep
/// removes empty ones.
pub(crate) struct AgentState {
    producers: HashMap<TableId, ProducerLeases>,
    consumers: HashMap<TableId, ConsumerLeases>,
    data_plane: DataPlane,
    tasks: TaskOwner,
    started: Instant,
}

impl AgentState {
    fn open_producer(
        &mut self,
        now: Duration,
        open: OpenProducer,
        region: Result<RegionId, TransferError>,
    ) {
        let layout = open.kv.pool.layout_digest;
        let lease = region
            .and_then(|id| self.data_plane.fabric.describe(id, layout))
            .map_err(|error| RpcError::unavailable(format!("failed to register KV pool: {error}")))
            .and_then(|memory| {
                self.producer_table(open.kv)
                    .open(now, *open.request, memory, open.permit)
            });
        open.reply.send(lease).ok();
    }

    fn producer_table(&mut self, kv: Arc<KvPoolHandle>) -> &mut ProducerLeases {
        let existing = self
            .producers
            .iter()
            .find(|(_, table)| Arc::ptr_eq(&table.kv, &kv));
        let id = existing.map_or_else(TableId::next, |(id, _)| *id);
        self.producers
            .entry(id)
            .or_insert_with(|| ProducerLeases::new(id, kv, self.data_plane.fabric.grants().clone()))
    }

    fn consumer_table(&mut self, kv: Arc<KvPoolHandle>) -> &mut ConsumerLeases {
        let existing = self
            .consumers
            .iter()
            .find(|(_, table)| Arc::ptr_eq(&table.kv, &kv));
        let id = existing.map_or_else(TableId::next, |(id, _)| *id);
        self.consumers
            .entry(id)
            .or_insert_with(|| ConsumerLeases::new(id, kv, self.tasks.spawner()))
    }

    fn sweep(&mut self, now: Duration) {
        self.producers.retain(|_, table| {
            table.sweep(now);
            table.len() > 0
        });
        self.consumers.retain(|_, table| {
            table.sweep(now);
            table.len() > 0
        });
        self.data_plane.sweep(Instant::now());
    }
}

impl Actor for TransferAgent {
    type Msg = AgentMsg;
    type State = AgentState;
    type Arguments = Arc<TransferAgentHandle>;

    async fn pre_start(
        &self,
        myself: ActorRef<AgentMsg>,
        shared: Arc<TransferAgentHandle>,
    ) -> Result<AgentState, ActorProcessingErr> {
        let port = shared.transports.port;
        let data_plane = DataPlane::start(&shared.mesh, &shared.transports)
            .map_err(|error| AgentError::Start { port, error })?;

        drop(myself.send_after(SWEEP_INTERVAL, || AgentMsg::Sweep));
        Ok(AgentState {
            producers: HashMap::new(),
            consumers: HashMap::new(),
            data_plane,
            tasks: TaskOwner::new(MAX_TASKS, &myself),
            started: Instant::now(),
        })
    }

    async fn handle(
        &self,
        myself: ActorRef<AgentMsg>,
        message: AgentMsg,
        state: &mut AgentState,
    ) -> Result<(), ActorProcessingErr> {
        let now = state.started.elapsed();

        // Failed replies leak nothing: a reply that opens a lease holds a guard, which closes the
        // lease when dropped.
        match message {
            AgentMsg::OpenProducer(open) => match state.data_plane.region_id(&open.kv) {
                Some(id) => state.open_producer(now, open, Ok(id)),
                None => state
                    .data_plane
                    .start_registration(open, &state.tasks.spawner(), myself),
            },
            AgentMsg::PoolRegistered { kv, result } => {
                let id = result.as_ref().ok().copied();
                for open in state.data_plane.finish_registration(&kv, id) {
                    state.open_producer(now, open, result.clone());
                }
            }
            AgentMsg::Producer {
                table,
                lease_id,
                op,
            } => {
                if let Some(table) = state.producers.get_mut(&table) {
                    table.handle(now, lease_id, op);
                }
            }
            AgentMsg::OpenConsumer {
                kv,
                spec,
                reserved,
                permit,
                reply,
            } => {
                let lease = state.consumer_table(kv).open(now, spec, reserved, permit);
                reply.send(lease).ok();
            }
            AgentMsg::Consumer {
                table,
                lease_id,
                op,
            } => {
                if let Some(table) = state.consumers.get_mut(&table) {
                    table.handle(now, lease_id, op);
                }
            }
            AgentMsg::Connect { peer, pool, reply } => {
                let attempt = state
                    .data_plane
                    .connect(peer, &pool, &state.tasks.spawner());
                reply.send(attempt).ok();
            }
            AgentMsg::SessionFailed(session) => state.data_plane.sessions.evict(&session),
            AgentMsg::Sweep if state.data_plane.fabric.has_failed() => {
                return Err(AgentError::ListenerExited.into());
            }
            AgentMsg::Sweep => {
                state.sweep(now);
                drop(myself.send_after(SWEEP_INTERVAL, || AgentMsg::Sweep));
            }
            #[cfg(test)]
            AgentMsg::CountLeases(reply) => {
                let producers = state.producers.values().map(ProducerLeases::len).sum();
                let consumers = state.consumers.values().map(ConsumerLeases::len).sum();
                reply.send((producers, consumers)).ok();
            }
        }

        Ok(())
    }
}
