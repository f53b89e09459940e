//! Fills a new worker's cache with the prefixes that its peers' requests share, such as system
//! prompts and tool definitions, before it takes traffic.

use std::sync::Arc;
use std::time::{Duration, Instant};

use itertools::Itertools;
use starling_cluster::discovery::Snapshot;
use tokio::time::timeout;

use super::commands::{self, PrefetchReason, PrefetchRequest};
use super::load::prefetch;
use super::peers::{query_peers, sample_peers};
use crate::worker::context::WorkerContext;
use crate::worker::kv_pool::KvPoolHandle;

const MAX_PEERS: usize = 8;

/// The longest that the worker's start is delayed, once its pool can transfer.
const TIMEOUT: Duration = Duration::from_secs(5);

/// How much of [`TIMEOUT`] a node that has just started may take to discover its peers.
const DISCOVERY_TIMEOUT: Duration = Duration::from_secs(1);

/// The warm-up fills at most this fraction of the pool. The rest is for sessions.
const POOL_FRACTION: u64 = 4;

/// Returns the warm-up, or `None` if the worker has no KV pool or no peers. A node that
/// `expects_peers` has seeds, and so may not know its peers yet.
pub(crate) fn prepare(
    worker: &Arc<WorkerContext>,
    expects_peers: bool,
) -> Option<impl Future<Output = ()> + use<>> {
    let kv = worker.kv_pool.get()?;
    let may_have_peers =
        !knows_peers(&worker.mesh.snapshot(), expects_peers) || !sample_peers(worker, 1).is_empty();
    may_have_peers.then(|| load_shared(worker.clone(), kv, expects_peers))
}

fn knows_peers(snapshot: &Snapshot, expects_peers: bool) -> bool {
    let is_isolated = expects_peers && snapshot.nodes.len() < 2;
    !is_isolated && snapshot.nodes.iter().all(|node| node.record.version > 0)
}

async fn load_shared(worker: Arc<WorkerContext>, kv: Arc<KvPoolHandle>, expects_peers: bool) {
    kv.endpoint.paths.wait_for_devices().await;

    let deadline = Instant::now() + TIMEOUT;
    let mut directory = worker.mesh.watch();
    let discovery = directory.wait_for(|snapshot| knows_peers(snapshot, expects_peers));
    drop(timeout(DISCOVERY_TIMEOUT, discovery).await);

    let peers = sample_peers(&worker, MAX_PEERS);
    let lists = query_peers(&worker.mesh, peers, commands::shared_prefixes).await;

    // Every peer's first prefix comes before any second one.
    let ranked = lists.iter().flat_map(|(source, prefixes)| {
        let prefixes = prefixes.iter().enumerate();
        prefixes.map(move |(rank, prefix)| (rank, source, prefix))
    });

    let block_size = kv.pool.groups.block_size;
    let max_blocks =
        kv.pool.memory.region.len() as u64 / kv.pool.memory.block_bytes / POOL_FRACTION;
    let mut num_blocks = 0;
    for (_, source, prefix) in ranked.sorted_by_key(|(rank, ..)| *rank) {
        let time_left = deadline.saturating_duration_since(Instant::now());
        if time_left.is_zero() || num_blocks >= max_blocks {
            break;
        }

        let request = PrefetchRequest {
            prefix: prefix.to_prefix((max_blocks - num_blocks) as usize * block_size + 1),
            source: source.clone(),
            reason: PrefetchReason::Warmup,
            time_left,
        };
        num_blocks += prefetch(&worker, &kv, request).await.unwrap_or(0);
    }

    if num_blocks > 0 {
        tracing::info!(worker = %worker.id, blocks = num_blocks, "loaded shared prefixes from peers");
    }
}
