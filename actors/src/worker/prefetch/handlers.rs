//! Serves the [commands](super::commands).

use std::sync::Arc;

use starling_cluster::transport::stream::RpcError;
use starling_platform::thread::spawn_blocking;
use starling_protocol::generate::GenerateSpec;
use tokio::sync::oneshot;

use super::commands::{PoolUsage, PrefetchRequest};
use super::load::{self, pool_usage};
use crate::worker::context::WorkerContext;
use crate::worker::engine_handle::command::EngineCommand;
use crate::worker::errors::{check_admitting, restarting};
use crate::worker::kv_pool::KvPoolHandle;
use crate::worker::kv_pool::recent_prompts::shared_prefixes;

pub(crate) async fn prefetch(
    worker: Arc<WorkerContext>,
    request: PrefetchRequest,
) -> Result<u64, RpcError> {
    let kv = admitting_pool(&worker)?;
    let tasks = kv.engine.tasks.clone();

    // The load goes on if the caller stops waiting, and ends with the worker.
    let (reply, loaded) = oneshot::channel();
    tasks.spawn(async move { drop(reply.send(load::prefetch(&worker, &kv, request).await)) });
    loaded.await.map_err(|_| restarting())?
}

pub(crate) async fn report_usage(
    worker: Arc<WorkerContext>,
    (): (),
) -> Result<PoolUsage, RpcError> {
    let kv = admitting_pool(&worker)?;

    // A hung worker must not offer its room.
    let (waiter, stepped) = oneshot::channel();
    kv.engine
        .mailbox
        .try_send(EngineCommand::AwaitStep(waiter))?;
    stepped.await.map_err(|_| restarting())?;
    Ok(pool_usage(&kv))
}

pub(crate) async fn list_shared(
    worker: Arc<WorkerContext>,
    (): (),
) -> Result<Vec<GenerateSpec>, RpcError> {
    let Some(kv) = worker.kv_pool.get() else {
        return Ok(Vec::new());
    };

    let prompts = kv.recent_prompts.lock().prompts();
    // Sorting compares millions of tokens.
    let shared = spawn_blocking(move || shared_prefixes(prompts)).await;
    shared.map_err(|error| RpcError::internal(error.to_string()))
}

fn admitting_pool(worker: &WorkerContext) -> Result<Arc<KvPoolHandle>, RpcError> {
    check_admitting(worker)?;
    let kv = worker.kv_pool.get();
    kv.ok_or_else(|| RpcError::unavailable("KV transfer is unavailable on this worker"))
}
