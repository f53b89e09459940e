//! Serves the prefetch [`commands`] for the workers of a node.

use std::sync::Arc;

use serde::Serialize;
use serde::de::DeserializeOwned;
use starling_cluster::mesh::Mesh;
use starling_cluster::transport::stream::RpcError;

use super::commands::{self, WorkerCommand};
use super::handlers;
use crate::worker::context::WorkerContext;

/// Serves the commands for `workers`, in place of the node's earlier ones.
pub(crate) fn serve_prefetch(mesh: &Mesh, workers: &[Arc<WorkerContext>]) {
    serve(&commands::prefetch(mesh), workers, handlers::prefetch);
    serve(&commands::pool_usage(mesh), workers, handlers::report_usage);
    serve(
        &commands::shared_prefixes(mesh),
        workers,
        handlers::list_shared,
    );
}

fn serve<Arg, Resp, Fut>(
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
        let missing =
            move || RpcError::not_found(format!("worker {index} does not exist on this node"));
        async move { response.ok_or_else(missing)?.await }
    });
}
