//! Fills a new worker's cache with the prefixes that its peers' requests share, such as system
//! prompts and tool definitions, before it takes traffic.

use std::sync::Arc;
use std::time::Duration;

use itertools::Itertools;
use tokio::time::timeout;

use super::commands::{self, PrefetchReason, PrefetchRequest};
use super::load::{pool_usage, prefetch};
use super::peers::{query_peers, sample_peers};
use crate::transfer::{KvPoolHandle, TransferPeer};
use crate::worker::context::WorkerContext;

const MAX_PEERS: usize = 8;

/// The longest that the worker's start is delayed.
const TIMEOUT: Duration = Duration::from_secs(5);

/// The warm-up ends once it has filled this fraction of the pool. The rest is for sessions.
const POOL_FRACTION: u64 = 4;

/// Returns the warm-up, or `None` if the worker has no KV pool or no peers.
pub(crate) fn prepare(worker: &Arc<WorkerContext>) -> Option<impl Future<Output = ()> + use<>> {
    let kv = worker.kv_pool.get()?;
    let peers = sample_peers(worker, MAX_PEERS);
    let worker = worker.clone();

    (!peers.is_empty()).then_some(async move {
        if timeout(TIMEOUT, load_shared(&worker, &kv, peers)).await.is_err() {
            tracing::info!(worker = %worker.id, "cache warm-up timed out; serving with what has arrived");
        }
    })
}

async fn load_shared(worker: &WorkerContext, kv: &Arc<KvPoolHandle>, peers: Vec<TransferPeer>) {
    let lists = query_peers(&worker.mesh, peers, commands::shared_prefixes).await;

    // Every peer's first prefix comes before any second one.
    let ranked = lists.into_iter().flat_map(|(source, prefixes)| {
        let request = move |prefix| PrefetchRequest {
            prefix,
            source: source.clone(),
            reason: PrefetchReason::Warmup,
        };
        prefixes.into_iter().map(request).enumerate()
    });

    let mut num_blocks = 0;
    for (_, request) in ranked.sorted_by_key(|(rank, _)| *rank) {
        num_blocks += prefetch(worker, kv, request).await.unwrap_or(0);

        let usage = pool_usage(kv);
        if num_blocks >= (usage.unused + usage.cached) / POOL_FRACTION {
            break;
        }
    }

    if num_blocks > 0 {
        tracing::info!(worker = %worker.id, blocks = num_blocks, "loaded shared prefixes from peers");
    }
}
