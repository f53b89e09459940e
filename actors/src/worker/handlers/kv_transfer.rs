//! The KV transfer endpoint, where another worker (the consumer) requests a lease: temporary read
//! access to pinned KV blocks.

use std::sync::Arc;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::BoxFuture;
use starling_cluster::transport::stream::{IncomingStream, RpcError, StreamHandler};
use starling_metrics::Metric;

use crate::transfer::{KvTransferRequest, ProducerTask, serve_lease};
use crate::worker::context::{InFlightGuard, WorkerContext};
use crate::worker::errors::{check_admitting, restarting};
use crate::worker::structured_output::compile_grammar;

pub(crate) struct KvTransferHandler(pub(crate) Arc<WorkerContext>);

impl StreamHandler for KvTransferHandler {
    fn open(&self, incoming: IncomingStream) -> BoxFuture<'static, ()> {
        let worker = self.0.clone();
        async move {
            let IncomingStream { context, body, acceptor, .. } = incoming;
            match admit(&worker, &body).await {
                Err(error) => {
                    let outcome = error.kind.label();
                    metrics::counter!(Metric::TransferLeasesClosed.name(), "side" => "rejected", "outcome" => outcome).increment(1);
                    acceptor.reject(error);
                }
                Ok((task, in_flight, reply)) => {
                    // If the consumer has disconnected, dropping the task closes the lease.
                    let Some((tx, rx)) = acceptor.accept(reply) else { return };
                    let tasks = task.kv.engine.tasks.clone();
                    // If the worker has stopped, the dropped guards close the lease.
                    tasks.spawn(async move {
                        serve_lease(task, tx, rx, context).await;
                        drop(in_flight);
                    });
                }
            }
        }
        .boxed()
    }
}

async fn admit(
    worker: &Arc<WorkerContext>,
    body: &[u8],
) -> Result<(ProducerTask, Option<InFlightGuard>, Bytes), RpcError> {
    let request: KvTransferRequest = starling_codec::decode(body).map_err(|error| {
        RpcError::invalid(format!("failed to decode KV transfer request: {error}"))
    })?;
    let engine = worker.engine_handle.get().ok_or_else(restarting)?;
    let kv = worker
        .kv_pool_of(&engine)
        .ok_or_else(|| RpcError::unavailable("KV transfer is unavailable on this worker"))?;

    let is_resumed =
        request.migrating_attempt.is_none() && !request.spec.partial_outputs.is_empty();
    // Only remote prefill is limited to one choice.
    let is_valid = !is_resumed && (!request.run_prefill || request.spec.choices == 1);
    let Some(capabilities) = worker.capabilities_for(&request.spec).filter(|_| is_valid) else {
        return Err(RpcError::invalid(
            "KV transfer requires a matching model, a new or migrating request, and n=1 for prefill",
        ));
    };

    // Count prefills and migrations as in flight, so that a drain waits until the consumer has
    // their blocks.
    let mut in_flight = (request.run_prefill || request.migrating_attempt.is_some())
        .then(|| InFlightGuard::new(worker));
    if request.run_prefill {
        check_admitting(worker)?;
        compile_grammar(worker, request.spec.structured_output.as_ref()).await?;
    }

    match &mut in_flight {
        Some(in_flight) if request.run_prefill => in_flight.record_prompt(&request.spec, false),
        _ => worker.recent_prompts.lock().forget(&request.spec),
    }

    let (task, reply) = ProducerTask::open(kv, request, &capabilities.card).await?;
    Ok((task, in_flight, reply))
}
