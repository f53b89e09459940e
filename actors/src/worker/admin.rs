//! Control operations on workers: cache statistics, role changes, draining and fault injection.

use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use serde::Serialize;
use serde::de::DeserializeOwned;
use starling_cluster::mesh::Mesh;
use starling_cluster::transport::stream::Fault;
use starling_cluster::transport::stream::FaultKind;
use starling_engine::simulated::faults::Fault as EngineFault;
use starling_ids::NodeId;
use starling_protocol::endpoints;

use super::context::WorkerShared;

/// Registers the control operations for this node's workers.
pub(crate) fn register_admin_ops(mesh: &Mesh, workers: &[Arc<WorkerShared>]) {
    serve(mesh, endpoints::OP_CACHES, workers, |workers, _| {
        Ok(workers.iter().flat_map(|worker| worker.caches()).collect::<Vec<_>>())
    });
    serve(mesh, endpoints::OP_ROLE, workers, |workers, body| {
        let (worker, role) = decode(workers, body)?;
        let previous = worker.duty();
        worker.set_duty(role);
        Ok(previous)
    });
    serve(mesh, endpoints::OP_DRAIN, workers, |workers, body| {
        let (worker, ()) = decode(workers, body)?;
        worker.drain();
        Ok(worker.requests())
    });
    serve(mesh, endpoints::OP_FAULT, workers, |workers, body| {
        let invalid = |text: String| Fault::new(FaultKind::Invalid, text);
        let (worker, fault) = decode::<EngineFault>(workers, body)?;
        let name = fault.to_string();
        let fault = fault.checked().ok_or_else(|| invalid(format!("{name} is no fault")))?;
        let real = || invalid(format!("{} has a real engine; only simulated ones fail on command", worker.id()));
        worker.set_fault(fault).ok_or_else(real)
    });
}

fn serve<T: Serialize>(
    mesh: &Mesh,
    op: &'static str,
    workers: &[Arc<WorkerShared>],
    handler: impl Fn(&[Arc<WorkerShared>], &[u8]) -> Result<T, Fault> + Send + Sync + 'static,
) {
    let workers = workers.to_vec();
    let respond = move |_from: NodeId, body: Bytes| -> BoxFuture<'static, Result<Bytes, Fault>> {
        let response = handler(&workers, &body).and_then(|response| {
            rmp_serde::to_vec(&response).map_err(|error| Fault::new(FaultKind::Internal, error.to_string()))
        });
        Box::pin(std::future::ready(response.map(Bytes::from)))
    };
    mesh.serve_op(op, Arc::new(respond));
}

/// Decodes a `(worker index, argument)` request and looks up the worker.
fn decode<'a, T: DeserializeOwned>(workers: &'a [Arc<WorkerShared>], body: &[u8]) -> Result<(&'a WorkerShared, T), Fault> {
    let (index, argument): (u16, T) =
        rmp_serde::from_slice(body).map_err(|error| Fault::new(FaultKind::Invalid, error.to_string()))?;
    let worker = workers.iter().find(|worker| worker.id().index == index);
    let worker = worker.ok_or_else(|| Fault::new(FaultKind::NotFound, format!("no worker {index} here")))?;
    Ok((worker, argument))
}
