//! Hands a draining worker's cached prompts to its peers, so that paused sessions continue there
//! with a cache hit. Running requests take their blocks along when they migrate.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::StreamExt;
use futures::stream::FuturesUnordered;
use starling_cluster::discovery::Lifecycle;
use starling_cluster::mesh::Mesh;
use starling_cluster::transport::stream::{RpcError, RpcErrorKind};
use starling_protocol::generate::GenerateSpec;
use tokio::time::timeout_at;

use super::commands::{self, PrefetchReason, PrefetchRequest};
use super::load::PrefixBlocks;
use super::peers::{query_peers, sample_peers};
use super::placement::Placement;
use crate::router::disagg::MIN_TRANSFER_TOKENS;
use crate::transfer::TransferPeer;
use crate::worker::context::WorkerContext;
use crate::worker::kv_pool::KvPoolHandle;
use crate::worker::kv_pool::recent_prompts::IdlePrompt;

const MAX_PEERS: usize = 16;
/// As many as one peer loads at once.
const MAX_CONCURRENT_TRANSFERS: usize = 2;

/// The longest that a handover may take. It is below the default of `--drain-timeout-secs`.
const TIMEOUT: Duration = Duration::from_secs(20);

/// How often a draining worker that has no peers looks for one.
const PEER_POLL_INTERVAL: Duration = Duration::from_secs(1);

/// The time and room that are left to all passes of one drain.
struct HandoverBudget {
    deadline: Instant,
    placement: Placement<TransferPeer>,
}

/// Hands over prompts whenever the worker is draining, and again as its requests finish.
pub(crate) async fn run(worker: Arc<WorkerContext>) {
    let mut state = worker.watch_state();
    let mut in_flight = worker.in_flight.subscribe();
    let mut budget = None;

    // The senders of both watches live in `worker`, so waiting cannot fail.
    loop {
        state
            .wait_for(|state| state.lifecycle() == Lifecycle::Draining)
            .await
            .ok();
        in_flight.mark_unchanged();
        hand_over_idle_prompts(&worker, &mut budget).await;

        tokio::select! {
            _ = in_flight.changed() => {}
            _ = state.changed() => {}
            () = tokio::time::sleep(PEER_POLL_INTERVAL) => {}
        }
        if !worker.is_draining() {
            budget = None;
        }
    }
}

/// Returns whether a draining worker still has prompts to hand over.
pub(crate) fn is_pending(worker: &WorkerContext) -> bool {
    let kv = worker.kv_pool.get();
    let has_prompts = kv.is_some_and(|kv| kv.recent_prompts.lock().has_idle());
    has_prompts
        && worker.state().lifecycle() == Lifecycle::Draining
        && !sample_peers(worker, 1).is_empty()
}

/// Hands over the prompts that have no running request.
async fn hand_over_idle_prompts(worker: &WorkerContext, budget: &mut Option<HandoverBudget>) {
    let Some(kv) = worker.kv_pool.get().filter(|_| is_pending(worker)) else {
        return;
    };

    let started_at = Instant::now();
    let budget = match budget {
        Some(budget) => budget,
        None => {
            let peers = sample_peers(worker, MAX_PEERS);
            let usages = query_peers(&worker.mesh, peers, commands::pool_usage).await;
            budget.insert(HandoverBudget {
                deadline: started_at + TIMEOUT,
                placement: Placement::new(usages),
            })
        }
    };

    let prompts = kv.recent_prompts.lock().take_idle(started_at);
    let num_prompts = prompts.len();
    let mut pass = HandoverPass {
        worker,
        kv: &kv,
        deadline: budget.deadline,
        placement: &mut budget.placement,
        pending: prompts.into(),
        num_moved: 0,
        num_blocks: 0,
    };
    let is_finished = timeout_at(pass.deadline.into(), pass.run()).await.is_ok();

    tracing::info!(
        worker = %worker.id,
        prompts = pass.num_moved,
        left = num_prompts - pass.num_moved,
        blocks = pass.num_blocks,
        timed_out = !is_finished,
        elapsed = ?started_at.elapsed(),
        "handed cached prompts to peers"
    );
}

struct HandoverPass<'a> {
    worker: &'a WorkerContext,
    kv: &'a KvPoolHandle,
    deadline: Instant,
    placement: &'a mut Placement<TransferPeer>,
    pending: VecDeque<IdlePrompt>,
    num_moved: usize,
    num_blocks: u64,
}

/// A prompt that has room reserved on a peer.
struct Transfer {
    prompt: IdlePrompt,
    /// The part of the prompt that is still cached.
    prefix: GenerateSpec,
    num_blocks: u64,
    target: TransferPeer,
}

impl HandoverPass<'_> {
    async fn run(&mut self) {
        let worker = self.worker;
        let source = &self.kv.peer_id;
        let mut running = FuturesUnordered::new();

        // An operator may end the drain.
        while worker.is_draining() {
            if running.len() < MAX_CONCURRENT_TRANSFERS
                && let Some(prompt) = self.pending.pop_front()
            {
                let transfer = self.place(prompt).await;
                running
                    .extend(transfer.map(|transfer| {
                        send_prefix(&worker.mesh, source, transfer, self.deadline)
                    }));
            } else if let Some((transfer, result)) = running.next().await {
                self.finish(transfer, result);
            } else {
                break;
            }
        }
    }

    /// Returns `None` if the prompt has been evicted, or no peer has room for it.
    async fn place(&mut self, prompt: IdlePrompt) -> Option<Transfer> {
        let pool = &self.kv.pool;
        let blocks = PrefixBlocks::new(self.worker, self.kv, &prompt.spec)?;
        let num_cached = match pool.tier_reader {
            // The rest may be offloaded. The peer keeps what it gets.
            Some(_) => blocks.len(),
            None => blocks.pin(self.kv).await.ok()?.block_ids().len(),
        };

        // A hybrid model cannot resume without the checkpoint at the end.
        let is_usable = num_cached == blocks.len() || !pool.groups.is_hybrid();
        let num_tokens = num_cached * pool.groups.block_size;
        if !is_usable || num_tokens < MIN_TRANSFER_TOKENS as usize {
            return None;
        }

        let num_blocks = num_cached as u64;
        Some(Transfer {
            target: self.placement.reserve(num_blocks, prompt.is_session)?,
            prefix: prompt.spec.to_prefix(num_tokens + 1),
            prompt,
            num_blocks,
        })
    }

    fn finish(&mut self, transfer: Transfer, result: Result<u64, RpcError>) {
        match result {
            Ok(num_loaded) => {
                let unused = transfer.num_blocks.saturating_sub(num_loaded);
                self.placement.refund(&transfer.target, unused);
                self.num_moved += 1;
                self.num_blocks += num_loaded;
            }
            // The peer lacks this prompt's adapter, but can take others.
            Err(error) if error.kind == RpcErrorKind::Invalid => {
                self.placement.refund(&transfer.target, transfer.num_blocks);
            }
            Err(error) => {
                tracing::info!(peer = %transfer.target.worker, %error, "peer failed to take a cached prompt; trying others");
                self.placement.remove(&transfer.target);
                self.pending.push_front(transfer.prompt);
            }
        }
    }
}

async fn send_prefix(
    mesh: &Mesh,
    source: &TransferPeer,
    transfer: Transfer,
    deadline: Instant,
) -> (Transfer, Result<u64, RpcError>) {
    let request = PrefetchRequest {
        prefix: transfer.prefix.clone(),
        source: source.clone(),
        reason: PrefetchReason::Handover,
        time_left: deadline.saturating_duration_since(Instant::now()),
    };
    let result = request.send(mesh, &transfer.target.worker).await;
    (transfer, result)
}
