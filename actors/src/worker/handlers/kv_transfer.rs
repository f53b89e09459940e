//! The endpoints at which other workers connect to this worker's caches and ask for blocks.

use std::sync::Arc;
use std::time::Duration;

use starling_cluster::transport::stream::{Acceptor, Context, IncomingStream, RpcError};
use starling_engine::DisaggPhase;
use starling_engine::interface::stall::CHECK_INTERVAL;
use starling_kv::hash::HashSeed;
use starling_metrics::Metric;

use crate::transfer::{
    BlockQuery, BlockSource, BlocksRequest, CacheEndpoint, OutboundTransfer, Purpose,
    TransferRequest,
};
use crate::worker::context::{InFlightGuard, WorkerContext};
use crate::worker::errors::{adapter_error, check_admitting, overloaded};
use crate::worker::handlers::structured_output::compile_grammar;
use crate::worker::kv_pool::prefill::{self, Prefill};
use crate::worker::kv_pool::{self, KvPoolHandle};

/// After this long without progress, a peer is better off computing the blocks that it waits for.
const ENGINE_STALL_TIMEOUT: Duration = Duration::from_secs(10);

/// Serves the worker's pool.
pub(super) async fn open_pool(worker: Arc<WorkerContext>, incoming: IncomingStream) {
    let endpoint = worker.kv_pool.get().map(|kv| kv.endpoint.clone());
    open(worker, endpoint, incoming);
}

/// Serves an external engine's own cache.
pub(super) async fn open_direct(worker: Arc<WorkerContext>, incoming: IncomingStream) {
    let endpoint = worker.direct.get();
    open(worker, endpoint, incoming);
}

fn open(
    worker: Arc<WorkerContext>,
    endpoint: Option<Arc<CacheEndpoint>>,
    incoming: IncomingStream,
) {
    let Some((kv, endpoint)) = worker.kv_pool.get().zip(endpoint) else {
        let error = RpcError::unavailable("KV transfer is unavailable on this worker");
        return incoming.acceptor.reject(error);
    };

    // If the cache is gone, dropping the task rejects the stream.
    let tasks = endpoint.tasks.clone();
    let cache = ServedCache {
        worker,
        kv,
        endpoint,
    };
    tasks.spawn(cache.serve(incoming));
}

struct ServedCache {
    worker: Arc<WorkerContext>,
    kv: Arc<KvPoolHandle>,
    endpoint: Arc<CacheEndpoint>,
}

impl ServedCache {
    async fn serve(self, incoming: IncomingStream) {
        let IncomingStream {
            peer,
            context,
            body,
            acceptor,
        } = incoming;
        let sender = &self.endpoint.sender;

        match starling_codec::decode(&body) {
            Ok(TransferRequest::Connect(digest)) => sender.serve_connection(&peer, digest, acceptor).await,
            Ok(TransferRequest::Probe(request)) => sender.serve_probe(request, acceptor).await,
            // Dropping the transfer makes the receiver compute the blocks.
            Ok(TransferRequest::Blocks(request)) => tokio::select! {
                biased;
                () = self.serve_blocks(&request, &context, acceptor) => {}
                () = self.engine_stalled() => {}
                () = tokio::time::sleep(context.time_left) => {}
            },
            // The error is dropped, because it may quote the prompt.
            Err(_) => acceptor.reject(RpcError::invalid(
                "failed to decode a KV transfer request; check that both nodes run the same release",
            )),
        }
    }

    async fn serve_blocks(&self, request: &BlocksRequest, context: &Context, acceptor: Acceptor) {
        // A drain waits until the receiver has the blocks of a prefill or a migration.
        let query = &request.query;
        let mut in_flight = (!matches!(query.purpose, Purpose::Pull | Purpose::Move))
            .then(|| InFlightGuard::new(&self.worker));

        let (transfer, source) = match self.admit(request, context, in_flight.as_ref()).await {
            Ok(admitted) => admitted,
            Err(error) => {
                let outcome = error.kind.label();
                metrics::counter!(Metric::TransferLeasesClosed.name(), "side" => "rejected", "outcome" => outcome).increment(1);
                return acceptor.reject(error);
            }
        };

        match &mut in_flight {
            Some(in_flight) if query.purpose == Purpose::Prefill => {
                in_flight.record_prompt(&query.spec, false)
            }
            _ => self.kv.recent_prompts.lock().forget(&query.spec),
        }
        transfer.serve(acceptor, source).await;
    }

    async fn admit(
        &self,
        request: &BlocksRequest,
        context: &Context,
        in_flight: Option<&InFlightGuard>,
    ) -> Result<(OutboundTransfer, BlockSource), RpcError> {
        let BlockQuery { purpose, spec, .. } = &request.query;
        let is_valid = match purpose {
            Purpose::Pull | Purpose::Move => self.is_pool() && spec.partial_outputs.is_empty(),
            Purpose::Prefill => spec.choices == 1 && spec.partial_outputs.is_empty(),
            Purpose::Migration(_) => self.is_pool(),
        };
        let Some(capabilities) = self.worker.capabilities_for(spec).filter(|_| is_valid) else {
            return Err(RpcError::invalid(
                "KV transfer requires a matching model, a new or migrating request, and n=1 for prefill",
            ));
        };
        let seed = spec.hash_seed(capabilities.card.hash_seed);

        if *purpose == Purpose::Prefill {
            check_admitting(&self.worker)?;
            if let Some(loading) =
                in_flight.and_then(|guard| guard.lease_adapter(spec, context.priority))
            {
                loading.await.map_err(adapter_error)?;
            }
            compile_grammar(&self.worker.model, spec.structured_output.as_ref()).await?;
        }

        let transfer = self.endpoint.sender.admit(request, context).await?;
        Ok((transfer, self.start_source(&request.query, seed, context)?))
    }

    fn start_source(
        &self,
        query: &BlockQuery,
        seed: HashSeed,
        context: &Context,
    ) -> Result<BlockSource, RpcError> {
        let Self { worker, kv, .. } = self;
        let submit = |phase| {
            Prefill::submit(
                &kv.engine,
                &worker.id,
                &query.spec,
                seed,
                context.clone(),
                phase,
            )
        };

        let source = match query.purpose {
            Purpose::Pull | Purpose::Move => kv_pool::cached_blocks(kv.clone(), query, seed),
            Purpose::Prefill if self.is_pool() => submit(DisaggPhase::Prefill)
                .and_then(|prefill| kv_pool::prefilled_blocks(kv, query, prefill)),
            Purpose::Prefill => prefill::engine_blocks(submit),
            Purpose::Migration(attempt) => {
                kv_pool::migrating_blocks(kv, query, context.request, attempt)
            }
        };
        source.ok_or_else(|| overloaded("engine command queue is full"))
    }

    fn is_pool(&self) -> bool {
        self.endpoint.cache.pool.is_some()
    }

    async fn engine_stalled(&self) {
        while self.kv.engine.time_since_progress() < ENGINE_STALL_TIMEOUT {
            tokio::time::sleep(CHECK_INTERVAL).await;
        }
    }
}
