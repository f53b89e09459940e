//! The endpoint at which decode workers connect to this worker's engine and have it prefill.

use std::sync::Arc;

use futures::FutureExt;
use futures::future::BoxFuture;
use starling_cluster::transport::stream::{Context, IncomingStream, RpcError, StreamHandler};
use starling_engine::stall::CHECK_INTERVAL;
use starling_engine::{BlockSink, DisaggPhase};
use starling_protocol::generate::GenerateSpec;

use crate::engine_handle::handle::EngineHandle;
use crate::transfer::direct::pool::{self, PromptBlocks};
use crate::transfer::direct::{DirectRequest, DirectTransfers};
use crate::transfer::prefill::Prefill;
use crate::worker::context::{InFlightGuard, WorkerContext};
use crate::worker::errors::{check_admitting, overloaded, restarting};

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
            let mut in_flight = InFlightGuard::new(&worker);
            in_flight.record_prompt(&request.spec, false);
            let time_left = context.time_left;
            let submit = |sink| submit_prefill(&worker, &direct, &request.spec, context, sink);

            // Dropping the transfer makes the decode worker compute the prompt.
            tokio::select! {
                () = sender.serve_prefill(&request, submit, acceptor) => {}
                () = engine_stalled(&worker) => {}
                () = tokio::time::sleep(time_left) => {}
            }
        }
        Err(error) => acceptor.reject(RpcError::invalid(format!(
            "failed to decode direct KV transfer request: {error}"
        ))),
    }
}

fn submit_prefill(
    worker: &WorkerContext,
    direct: &DirectTransfers,
    spec: &GenerateSpec,
    context: Context,
    sink: BlockSink,
) -> Result<Prefill, RpcError> {
    let is_new = spec.choices == 1 && spec.partial_outputs.is_empty();
    let capabilities = worker.capabilities_for(spec).filter(|_| is_new);
    let capabilities = capabilities.ok_or_else(|| {
        RpcError::invalid("a remote prefill requires a matching model, a new request and n=1")
    })?;
    check_admitting(worker)?;

    let kv = worker.kv_pool.get().ok_or_else(restarting)?;
    let card = &capabilities.card;
    let seed = spec.hash_seed(card.hash_seed);
    let submit = |spec, phase| {
        let prefill = Prefill::submit(&kv.engine, &worker.id, spec, seed, context, phase);
        prefill.ok_or_else(|| overloaded("engine command queue is full"))
    };

    if kv.pool.is_host_cache {
        return submit(spec, DisaggPhase::DirectPrefill(sink));
    }
    let prefill_spec = pool::prefill_spec(spec);
    let prefill = submit(&prefill_spec, DisaggPhase::Prefill)?;
    let blocks = PromptBlocks::new(direct.cache.clone(), card.block_size, spec);
    if !blocks.export(&kv.engine, prefill.key(), sink) {
        return Err(overloaded("too many pending commands or transfers"));
    }
    Ok(prefill)
}

async fn engine_stalled(worker: &WorkerContext) {
    let engine = worker.engine_handle.get();
    let is_stalled = |engine: &EngineHandle| engine.watchdog.should_abandon_transfers();
    while !engine.as_deref().is_some_and(is_stalled) {
        tokio::time::sleep(CHECK_INTERVAL).await;
    }
}
