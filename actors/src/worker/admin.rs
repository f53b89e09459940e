//! Control operations on workers: cache statistics, role changes, draining and fault injection.

use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use serde::Serialize;
use serde::de::DeserializeOwned;
use starling_cluster::mesh::Mesh;
use starling_cluster::transport::stream::Fault;
use starling_cluster::transport::stream::FaultKind;
use starling_ids::NodeId;
use starling_protocol::endpoints;

use super::context::WorkerShared;
use super::commands;
use super::commands::WorkerCommand;

/// Registers the control operations for this node's workers.
pub(crate) fn register_admin_ops(mesh: &Mesh, workers: &[Arc<WorkerShared>]) {
    let all = workers.to_vec();
    let caches = move |_from: NodeId, _body: Bytes| -> BoxFuture<'static, Result<Bytes, Fault>> {
        let rows: Vec<_> = all.iter().flat_map(|worker| worker.caches()).collect();
        let response = rmp_serde::to_vec(&rows).map_err(|error| Fault::new(FaultKind::Internal, error.to_string()));
        Box::pin(std::future::ready(response.map(Bytes::from)))
    };
    mesh.serve_op(endpoints::OP_CACHES, Arc::new(caches));
    serve(&commands::set_role(mesh), workers, |worker, role| {
        let previous = worker.duty();
        worker.set_duty(role);
        Ok(previous)
    });
    serve(&commands::drain(mesh), workers, |worker, ()| {
        worker.drain();
        Ok(worker.requests())
    });
    serve(&commands::inject_fault(mesh), workers, |worker, fault| {
        let invalid = |text: String| Fault::new(FaultKind::Invalid, text);
        let name = fault.to_string();
        let fault = fault.checked().ok_or_else(|| invalid(format!("{name} is no fault")))?;
        let real = || invalid(format!("{} has a real engine; only simulated ones fail on command", worker.id()));
        worker.set_fault(fault).ok_or_else(real)
    });
}

fn serve<Arg, Resp>(command: &WorkerCommand<Arg, Resp>, workers: &[Arc<WorkerShared>], handler: fn(&WorkerShared, Arg) -> Result<Resp, Fault>)
where
    Arg: Serialize + DeserializeOwned + Send + 'static,
    Resp: Serialize + DeserializeOwned + Send + 'static,
{
    let workers = workers.to_vec();
    command.serve_unlisted(move |(index, argument)| {
        let worker = workers.iter().find(|worker| worker.id().index == index);
        let worker = worker.ok_or_else(|| Fault::new(FaultKind::NotFound, format!("no worker {index} here")));
        std::future::ready(worker.and_then(|worker| handler(worker, argument)))
    });
}
