//! The endpoint at which decode workers connect to this worker's engine and have it prefill.

use std::sync::Arc;

use futures::FutureExt;
use futures::future::BoxFuture;
use starling_cluster::transport::stream::{IncomingStream, RpcError, StreamHandler};
use starling_protocol::generate::GenerateSpec;

use crate::transfer::direct::{DirectRequest, DirectTransfers};
use crate::transfer::prefill::Prefill;
use crate::worker::context::{InFlightGuard, WorkerContext};
use crate::worker::errors::{draining, overloaded, restarting};

pub(crate) struct DirectTransferHandler(pub(crate) Arc<WorkerContext>);

impl StreamHandler for DirectTransferHandler {
    fn open(&self, incoming: IncomingStream) -> BoxFuture<'static, ()> {
        match self.0.direct.get() {
            // If the engine has disconnected, dropping the task rejects the stream.
            Some(direct) => drop(direct.tasks.spawn(serve(
                self.0.clone(),
                direct.clone(),
                incoming,
            ))),
            None => incoming.acceptor.reject(RpcError::unavailable(
                "direct KV transfer is unavailable on this worker",
            )),
        }
        std::future::ready(()).boxed()
    }
}

async fn serve(worker: Arc<WorkerContext>, direct: Arc<DirectTransfers>, incoming: IncomingStream) {
    let IncomingStream {
        context,
        body,
        acceptor,
        ..
    } = incoming;
    let sender = &direct.sender;

    match starling_codec::decode(&body) {
        Ok(DirectRequest::Connect { layout_digest }) => {
            sender.serve_connection(layout_digest, acceptor).await
        }
        Ok(DirectRequest::Probe(request)) => sender.serve_probe(request, acceptor).await,
        Ok(DirectRequest::Prefill(request)) => {
            // A drain waits until the decode worker has the blocks.
            let _in_flight = InFlightGuard::new(&worker);
            let time_left = context.time_left;
            let spec = &request.spec;

            let submit = |phase| {
                check_prefill(&worker, spec)?;
                let engine = worker.engine_handle.get().ok_or_else(restarting)?;
                let seed = spec.hash_seed(worker.model.card().hash_seed);
                let prefill = Prefill::submit(&engine, &worker.id, spec, seed, context, phase);
                prefill.ok_or_else(|| overloaded("engine command queue is full"))
            };
            tokio::time::timeout(time_left, sender.serve_prefill(&request, submit, acceptor))
                .await
                .ok();
        }
        Err(error) => acceptor.reject(RpcError::invalid(format!(
            "failed to decode direct KV transfer request: {error}"
        ))),
    }
}

fn check_prefill(worker: &WorkerContext, spec: &GenerateSpec) -> Result<(), RpcError> {
    if spec.choices != 1 || !spec.partial_outputs.is_empty() || !worker.serves(spec) {
        return Err(RpcError::invalid(
            "a remote prefill requires a matching model, a new request and n=1",
        ));
    }
    if !worker.admits_requests() {
        return Err(draining(worker));
    }
    Ok(())
}
