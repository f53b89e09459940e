//! Handles [`WorkersMessage`]s: cache statistics, role changes, draining and fault injection.

use std::sync::Arc;

use starling_cluster::control::EncodedReply;
use starling_cluster::transport::stream::RpcError;
use starling_engine::simulated::faults::InjectedFault;
use starling_protocol::disagg::WorkerRole;

use crate::worker::context::WorkerContext;
use crate::worker::messages::WorkersMessage;
use crate::worker::prefetch::handover;
use crate::worker::state::{DrainStage, StateEvent};

pub(crate) async fn handle(
    workers: &[Arc<WorkerContext>],
    message: WorkersMessage,
) -> Result<EncodedReply, RpcError> {
    match message {
        WorkersMessage::CacheStats(reply) => {
            let rows = workers.iter().flat_map(|worker| worker.cache_stats());
            reply.with_compact(&Vec::from_iter(rows))
        }
        WorkersMessage::CacheSample(reply) => {
            let engines = workers
                .iter()
                .filter_map(|worker| worker.engine_handle.get());
            let hashes = engines.flat_map(|engine| engine.inventory.borrow().sample.clone());
            reply.with(&Vec::from_iter(hashes))
        }
        WorkersMessage::SetRole(index, role, reply) => {
            reply.with(&set_role(find_worker(workers, index)?, role)?)
        }
        WorkersMessage::Drain(index, reply) => {
            let num_in_flight = drain(find_worker(workers, index)?).await;
            reply.with(&num_in_flight)
        }
        WorkersMessage::Undrain(index, reply) => {
            undrain(find_worker(workers, index)?)?;
            reply.with(&())
        }
        WorkersMessage::DrainForRemoval(index, reply) => {
            reply.with(&drain_for_removal(find_worker(workers, index)?))
        }
        WorkersMessage::InjectFault(index, fault, reply) => {
            reply.with(&inject_fault(find_worker(workers, index)?, fault)?)
        }
    }
}

fn find_worker(
    workers: &[Arc<WorkerContext>],
    index: u16,
) -> Result<&Arc<WorkerContext>, RpcError> {
    let worker = workers.iter().find(|worker| worker.id().index == index);
    worker.ok_or_else(|| RpcError::not_found(format!("worker {index} does not exist on this node")))
}

fn set_role(worker: &WorkerContext, role: WorkerRole) -> Result<WorkerRole, RpcError> {
    let previous = worker.role();
    if role != previous && worker.is_single_phase() {
        return Err(RpcError::invalid(
            "the worker's engine runs only one phase; restart both with the new role",
        ));
    }
    worker.set_role(role);
    Ok(previous)
}

async fn drain(worker: &WorkerContext) -> u64 {
    worker.apply(StateEvent::Drain(DrainStage::Reversible));
    // A count of zero tells the operator that the engine is free.
    while worker.num_in_flight() == 0
        && let Some(window) = worker.continuation_window()
    {
        tokio::time::sleep(window).await;
    }
    worker.num_in_flight()
}

fn undrain(worker: &WorkerContext) -> Result<(), RpcError> {
    worker.apply(StateEvent::Undrain);
    if worker.is_draining() {
        return Err(RpcError::invalid(
            "the worker is draining because its node is stopping or the planner is removing it",
        ));
    }
    Ok(())
}

fn drain_for_removal(worker: &WorkerContext) -> u64 {
    worker.apply(StateEvent::DrainForRemoval);
    let is_pending = handover::is_pending(worker) || worker.continuation_window().is_some();
    worker.num_in_flight() + u64::from(is_pending)
}

fn inject_fault(worker: &WorkerContext, fault: InjectedFault) -> Result<InjectedFault, RpcError> {
    if !worker.allow_fault_injection {
        return Err(RpcError::invalid(format!(
            "fault injection is disabled; start node {} with --enable-debug-commands",
            worker.id().node
        )));
    }

    let invalid = RpcError::invalid(format!("invalid fault: {fault}"));
    let fault = fault.validated().ok_or(invalid)?;
    worker.set_fault(fault).ok_or_else(|| {
        RpcError::invalid(format!(
            "worker {} does not support fault injection; use the simulated engine",
            worker.id()
        ))
    })
}
