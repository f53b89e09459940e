//! Loads a prefix into a worker's KV pool, from a peer or from its own offload tiers.

use std::sync::Arc;
use std::time::Instant;

use starling_cluster::transport::stream::{Context, RpcError};
use starling_ids::{BlockHash, RequestId, TokenId};
use starling_kv::hash::{HashSeed, block_hashes};
use starling_metrics::Metric;
use starling_protocol::generate::GenerateSpec;
use tokio::time::timeout;

use super::commands::{LOAD_TIMEOUT, PoolUsage, PrefetchReason, PrefetchRequest};
use crate::transfer::{Purpose, TransferOutcome, TransferPeer};
use crate::worker::context::WorkerContext;
use crate::worker::engine_handle::block_guards::BlockGuard;
use crate::worker::engine_handle::command::{BlockImport, EngineCommand};
use crate::worker::errors::{overloaded, restarting};
use crate::worker::kv_pool::{KvPoolHandle, PullRequest, onboard_blocks, pull_blocks};

/// The blocks that hold a prompt, except for its last token, which an engine always computes.
pub(super) struct PrefixBlocks {
    seed: HashSeed,
    tokens: Arc<[TokenId]>,
    /// Those of the full blocks, then those of a hybrid model's checkpoint.
    hashes: Vec<BlockHash>,
    num_full: usize,
}

impl PrefixBlocks {
    /// Returns `None` if `prefix` is for other weights than the worker has.
    pub(super) fn new(
        worker: &WorkerContext,
        kv: &KvPoolHandle,
        prefix: &GenerateSpec,
    ) -> Option<Self> {
        let groups = &kv.pool.groups;
        let seed = prefix.hash_seed(worker.capabilities_for(prefix)?.card.hash_seed);
        let reusable = &prefix.prompt[..prefix.prompt.len().saturating_sub(1)];

        let mut hashes = block_hashes(seed, reusable, groups.block_size);
        let num_full = hashes.len();
        groups.append_checkpoint(&mut hashes);
        Some(Self {
            seed,
            tokens: prefix.prompt.as_slice().into(),
            hashes,
            num_full,
        })
    }

    pub(super) fn len(&self) -> usize {
        self.hashes.len()
    }

    /// Pins the leading blocks that are in the pool.
    pub(super) async fn pin(&self, kv: &KvPoolHandle) -> Result<BlockGuard, RpcError> {
        let pinned = kv
            .engine
            .pin_prefix(self.hashes.clone(), self.tokens.clone());
        pinned.await.map_err(|_| restarting())
    }
}

/// What a load has obtained.
struct Loaded {
    /// The leading blocks that were in the pool already.
    cached: BlockGuard,
    received: Option<BlockGuard>,
    outcome: TransferOutcome,
}

pub(super) fn pool_usage(kv: &KvPoolHandle) -> PoolUsage {
    let tiers = *kv.engine.tier_stats.borrow();
    if let Some(tiers) = tiers.filter(|_| kv.pool.is_host_cache) {
        return PoolUsage {
            unused: tiers.host.max_blocks.saturating_sub(tiers.host.blocks),
            cached: tiers.host.blocks,
        };
    }

    let load = kv.engine.load.borrow().load;
    let used = load.blocks_pinned.saturating_add(load.blocks_cached);
    PoolUsage {
        unused: load.blocks_total.saturating_sub(used).into(),
        cached: load.blocks_cached.into(),
    }
}

/// Adds a prefix to the cache, and returns the number of blocks that it loaded.
pub(super) async fn prefetch(
    worker: &WorkerContext,
    kv: &Arc<KvPoolHandle>,
    request: PrefetchRequest,
) -> Result<u64, RpcError> {
    let reason: &'static str = request.reason.into();
    let result = timeout(request.timeout(), load_and_import(worker, kv, request)).await;
    let result = result.unwrap_or_else(|_| Err(overloaded("the prefetch timed out")));

    let (num_blocks, outcome) = match &result {
        Ok((num_blocks, outcome)) => (*num_blocks, outcome.label()),
        Err(error) => (0, error.kind.label()),
    };
    metrics::counter!(Metric::WorkerPrefetches.name(), "reason" => reason, "outcome" => outcome)
        .increment(1);
    metrics::counter!(Metric::WorkerPrefetchedBlocks.name(), "reason" => reason)
        .increment(num_blocks);

    match result? {
        (0, outcome) if outcome != TransferOutcome::Complete => Err(RpcError::unavailable(
            format!("KV transfer ended: {}", outcome.label()),
        )),
        _ => Ok(num_blocks),
    }
}

async fn load_and_import(
    worker: &WorkerContext,
    kv: &Arc<KvPoolHandle>,
    request: PrefetchRequest,
) -> Result<(u64, TransferOutcome), RpcError> {
    let PrefetchRequest {
        prefix,
        source,
        reason,
        time_left,
    } = request;
    let deadline = Instant::now() + time_left.min(LOAD_TIMEOUT);
    let blocks = PrefixBlocks::new(worker, kv, &prefix);
    let Some(blocks) = blocks.filter(|_| worker.model.transfer_support(&prefix).blocks) else {
        return Err(RpcError::invalid(
            "this worker cannot cache the prompts of that model version or adapter",
        ));
    };
    let _permit = kv.prefetch_permits.acquire().await;

    let loaded = if source.worker == worker.id {
        read_tiers(kv, &blocks, deadline).await?
    } else {
        let purpose = match reason {
            PrefetchReason::Warmup => Purpose::Pull,
            PrefetchReason::Handover | PrefetchReason::Queued => Purpose::Move,
        };
        pull(kv, &prefix, &blocks, source, purpose, deadline).await?
    };

    if reason == PrefetchReason::Handover {
        kv.recent_prompts
            .lock()
            .record(&prefix, true, Instant::now());
    }

    let received = loaded.received.as_ref();
    let num_blocks = received.map_or(0, |blocks| blocks.block_ids().len());
    let import = BlockImport {
        cached: Some(loaded.cached),
        received: loaded.received,
        seed: blocks.seed,
        tokens: blocks.tokens,
        engine_request: None,
    };
    let command = EngineCommand::ImportBlocks(Box::new(import));
    kv.engine.mailbox.try_send(command)?;
    Ok((num_blocks as u64, loaded.outcome))
}

async fn read_tiers(
    kv: &Arc<KvPoolHandle>,
    blocks: &PrefixBlocks,
    deadline: Instant,
) -> Result<Loaded, RpcError> {
    let cached = blocks.pin(kv).await?;
    let first = cached.block_ids().len();
    let tokens = blocks.tokens.clone();
    let time_left = deadline.saturating_duration_since(Instant::now());

    Ok(Loaded {
        received: onboard_blocks(kv, &blocks.hashes, tokens, first, time_left).await,
        cached,
        outcome: TransferOutcome::Complete,
    })
}

async fn pull(
    kv: &Arc<KvPoolHandle>,
    prefix: &GenerateSpec,
    blocks: &PrefixBlocks,
    source: TransferPeer,
    purpose: Purpose,
    deadline: Instant,
) -> Result<Loaded, RpcError> {
    let reservation = kv
        .engine
        .reserve_blocks(blocks.hashes.clone(), blocks.tokens.clone(), 0);
    let reservation = reservation.await.map_err(|_| restarting())?;
    let reservation = reservation.ok_or_else(|| overloaded("the KV pool has no room"))?;

    let request = PullRequest {
        kv,
        source,
        purpose,
        spec: prefix,
        context: &Context::new(RequestId(rand::random()), LOAD_TIMEOUT),
        first_block: reservation.cached.block_ids().len(),
        max_blocks: blocks.num_full,
        choice: Some(0),
        deadline: Some(deadline),
    };

    let (received, outcome) = match reservation.reserved.block_ids() {
        [] => (None, TransferOutcome::Complete),
        _ => pull_blocks(&request, reservation.reserved, drop).await,
    };
    Ok(Loaded {
        cached: reservation.cached,
        received,
        outcome,
    })
}
