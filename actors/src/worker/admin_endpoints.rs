//! Typed endpoints through which the planner and the admin API control a single worker.

use std::time::Duration;

use serde::Serialize;
use serde::de::DeserializeOwned;
use starling_cluster::mesh::Mesh;
use starling_cluster::transport::stream::RpcError;
use starling_engine::simulated::faults::InjectedFault;
use starling_ids::WorkerId;
use starling_protocol::disagg::WorkerRole;
use starling_protocol::endpoints;
use starling_sdk::{CallError, DirectoryError, Endpoint};

/// An endpoint of a worker node. Its requests are `(worker index, argument)`.
pub type WorkerCommand<Arg, Resp> = Endpoint<(u16, Arg), Resp>;

/// Changes a worker's role. Responds with the previous role.
pub fn set_role(mesh: &Mesh) -> WorkerCommand<WorkerRole, WorkerRole> {
    Endpoint::new(mesh, endpoints::worker_command("set_role"))
}

/// Drains a worker. Responds with its number of in-flight requests.
pub fn drain(mesh: &Mesh) -> WorkerCommand<(), u64> {
    Endpoint::new(mesh, endpoints::worker_command("drain"))
}

/// Ends a [`drain`].
pub fn undrain(mesh: &Mesh) -> WorkerCommand<(), ()> {
    Endpoint::new(mesh, endpoints::worker_command("undrain"))
}

/// Like [`drain`], but also marks the worker's status as scaling down, so that any planner can
/// complete the removal. An unfinished handover of the cache counts as one request.
pub fn drain_for_removal(mesh: &Mesh) -> WorkerCommand<(), u64> {
    Endpoint::new(mesh, endpoints::worker_command("drain_for_removal"))
}

pub(crate) fn sleep(mesh: &Mesh) -> WorkerCommand<bool, bool> {
    Endpoint::new(mesh, endpoints::worker_command("sleep"))
}

/// Asks an engine to sleep or to wake. Returns whether it will, which needs shared devices.
pub async fn set_asleep(mesh: &Mesh, worker: &WorkerId, is_asleep: bool) -> Result<bool, RpcError> {
    send(sleep(mesh), worker, is_asleep, Duration::from_secs(2)).await
}

/// Injects a fault into a simulated engine. Responds with the previous fault.
pub fn inject_fault(mesh: &Mesh) -> WorkerCommand<InjectedFault, InjectedFault> {
    Endpoint::new(mesh, endpoints::worker_command("inject_fault"))
}

/// Sends `command` to `worker` once and waits up to `timeout` for the response.
pub async fn send<Arg, Resp>(
    command: WorkerCommand<Arg, Resp>,
    worker: &WorkerId,
    argument: Arg,
    timeout: Duration,
) -> Result<Resp, RpcError>
where
    Arg: Serialize,
    Resp: DeserializeOwned + Send + 'static,
{
    let client = command.client().on_node(&worker.node).deadline(timeout);
    let response = client.unary(&(worker.index, argument)).await;
    response.map_err(|error| match error {
        CallError::Directory(DirectoryError::Down(node)) => {
            RpcError::not_found(format!("node {node} is not a member"))
        }
        error => error.into(),
    })
}
