//! Handlers for a worker's stream endpoints.

pub(crate) mod admin;
mod generate;
pub(crate) mod inbound_migration;
mod kv_events;
mod kv_transfer;
mod native_prefill;
pub(crate) mod request_spans;
mod response_stream;
pub(crate) mod structured_output;

use std::sync::Arc;

use futures::FutureExt;
use futures::future::BoxFuture;
use starling_cluster::transport::stream::{IncomingStream, StreamHandler};
use starling_ids::EndpointName;
use starling_protocol::endpoints;

use crate::worker::context::WorkerContext;

/// Registers a worker's stream endpoints. They stay registered across restarts.
pub(super) fn register_endpoints(worker: &Arc<WorkerContext>) {
    let index = worker.id.index;
    serve(worker, endpoints::worker_generate(index), generate::serve);
    serve(worker, endpoints::worker_events(index), kv_events::open);
    serve(worker, endpoints::worker_kv(index), kv_transfer::open_pool);
    serve(
        worker,
        endpoints::worker_direct_kv(index),
        kv_transfer::open_direct,
    );
    serve(
        worker,
        endpoints::worker_native_prefill(index),
        native_prefill::open,
    );
}

fn serve<Fut: Future<Output = ()> + Send + 'static>(
    worker: &Arc<WorkerContext>,
    endpoint: EndpointName,
    open: fn(Arc<WorkerContext>, IncomingStream) -> Fut,
) {
    let handler = WorkerHandler(worker.clone(), open);
    worker.mesh.endpoints().serve(endpoint, Arc::new(handler));
}

struct WorkerHandler<Fut>(
    Arc<WorkerContext>,
    fn(Arc<WorkerContext>, IncomingStream) -> Fut,
);

impl<Fut: Future<Output = ()> + Send + 'static> StreamHandler for WorkerHandler<Fut> {
    fn open(&self, incoming: IncomingStream) -> BoxFuture<'static, ()> {
        (self.1)(self.0.clone(), incoming).boxed()
    }
}
