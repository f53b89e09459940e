//! Control operations on workers: cache statistics, role changes, draining, prefetching and fault
//! injection.

use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use serde::Serialize;
use serde::de::DeserializeOwned;
use starling_cluster::mesh::Mesh;
use starling_cluster::transport::stream::RpcError;
use starling_ids::NodeId;
use starling_protocol::endpoints;

use crate::transfer::encoding::encode;
use crate::worker::admin_endpoints;
use crate::worker::admin_endpoints::WorkerCommand;
use crate::worker::context::WorkerContext;
use crate::worker::prefetch::{commands, handlers, handover};
use crate::worker::state::{DrainStage, StateEvent};

/// Registers the control operations for this node's workers.
pub(crate) fn register_admin_ops(mesh: &Mesh, workers: &[Arc<WorkerContext>]) {
    let all = workers.to_vec();
    let cache_stats_handler =
        move |_from: NodeId, _body: Bytes| -> BoxFuture<'static, Result<Bytes, RpcError>> {
            let rows: Vec<_> = all.iter().flat_map(|worker| worker.cache_stats()).collect();
            Box::pin(std::future::ready(Ok(encode(&rows))))
        };
    mesh.serve_op(endpoints::OP_CACHES, Arc::new(cache_stats_handler));

    let all = workers.to_vec();
    let sample_handler =
        move |_from: NodeId, _body: Bytes| -> BoxFuture<'static, Result<Bytes, RpcError>> {
            let engines = all.iter().filter_map(|worker| worker.engine_handle.get());
            let hashes = engines.flat_map(|engine| engine.inventory.borrow().sample.clone());
            Box::pin(std::future::ready(Ok(encode(&Vec::from_iter(hashes)))))
        };
    mesh.serve_op(endpoints::OP_CACHE_SAMPLE, Arc::new(sample_handler));

    serve_async(&commands::prefetch(mesh), workers, handlers::prefetch);
    serve_async(&commands::pool_usage(mesh), workers, handlers::report_usage);
    serve_async(
        &commands::shared_prefixes(mesh),
        workers,
        handlers::list_shared,
    );

    serve(&admin_endpoints::set_role(mesh), workers, |worker, role| {
        let previous = worker.role();
        if role != previous && worker.is_single_phase() {
            return Err(RpcError::invalid(
                "the worker's engine runs only one phase; restart both with the new role",
            ));
        }
        worker.set_role(role);
        Ok(previous)
    });

    serve_async(
        &admin_endpoints::drain(mesh),
        workers,
        async |worker: Arc<WorkerContext>, ()| {
            worker.apply(StateEvent::Drain(DrainStage::Reversible));
            // A count of zero tells the operator that the engine is free.
            while worker.num_in_flight() == 0
                && let Some(window) = worker.continuation_window()
            {
                tokio::time::sleep(window).await;
            }
            Ok(worker.num_in_flight())
        },
    );

    serve(&admin_endpoints::undrain(mesh), workers, |worker, ()| {
        let message =
            "the worker is draining because its node is stopping or the planner is removing it";
        worker.apply(StateEvent::Undrain);
        (!worker.is_draining())
            .then_some(())
            .ok_or_else(|| RpcError::invalid(message))
    });

    let drain_for_removal = admin_endpoints::drain_for_removal(mesh);
    serve(&drain_for_removal, workers, |worker, ()| {
        worker.apply(StateEvent::DrainForRemoval);
        let is_pending = handover::is_pending(worker) || worker.continuation_window().is_some();
        Ok(worker.num_in_flight() + u64::from(is_pending))
    });

    let inject_fault = admin_endpoints::inject_fault(mesh);
    serve(&inject_fault, workers, |worker, fault| {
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
    });
}

fn serve_async<Arg, Resp, Fut>(
    command: &WorkerCommand<Arg, Resp>,
    workers: &[Arc<WorkerContext>],
    handler: impl Fn(Arc<WorkerContext>, Arg) -> Fut + Send + Sync + 'static,
) where
    Arg: Serialize + DeserializeOwned + Send + 'static,
    Resp: Serialize + DeserializeOwned + Send + 'static,
    Fut: Future<Output = Result<Resp, RpcError>> + Send + 'static,
{
    let workers = workers.to_vec();
    command.serve_unlisted(move |(index, argument)| {
        let worker = workers.iter().find(|worker| worker.id().index == index);
        let response = worker.map(|worker| handler(worker.clone(), argument));
        let missing = move || format!("worker {index} does not exist on this node");
        async move {
            response
                .ok_or_else(|| RpcError::not_found(missing()))?
                .await
        }
    });
}

fn serve<Arg, Resp>(
    command: &WorkerCommand<Arg, Resp>,
    workers: &[Arc<WorkerContext>],
    handler: fn(&WorkerContext, Arg) -> Result<Resp, RpcError>,
) where
    Arg: Serialize + DeserializeOwned + Send + 'static,
    Resp: Serialize + DeserializeOwned + Send + 'static,
{
    serve_async(command, workers, move |worker, argument| {
        std::future::ready(handler(&worker, argument))
    });
}
