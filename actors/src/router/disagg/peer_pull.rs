//! Decides whether to pull a cached prefix from a peer instead of recomputing it.
//!
//! Reads from the peer's offload tiers are pipelined with the transfer, so a pull takes
//! `max(transfer, read) + disk wait + OVERHEAD_MS` milliseconds. Three prefix lengths are
//! considered per peer: its device blocks only, those plus host memory, and those plus disk. A hybrid
//! model's pull also moves a checkpoint, and must end where the peer's offload tiers have one.
//!
//! Pulls are planned for the least loaded candidates before a worker is selected, so that a prefix
//! cached anywhere in the cluster costs them its transfer time instead of its prefill time.

use starling_kv::index::Precision;

use super::{KvSourcePlan, MIN_TRANSFER_TOKENS, OVERHEAD_MS, can_transfer};
use crate::router::policy::ScoringContext;
use crate::router::request::PeerPull;
use crate::router::workers::offloaded_hits::OffloadedHits;
use crate::router::workers::table::WorkerSlot;

/// A pull must beat recomputation by this factor.
const MIN_PULL_SPEEDUP: f64 = 1.5;

/// Candidates for which a pull is planned before selection. Bounds the cost of a decision in a large
/// cluster.
const MAX_PULL_CANDIDATES: usize = 16;

impl ScoringContext<'_> {
    /// Returns the pulls that the least loaded of the `eligible` workers would make. The hits must
    /// not include blocks that are still being computed.
    pub(crate) fn plan_peer_pulls(&self, eligible: &[WorkerSlot]) -> Vec<PeerPull> {
        let request = self.request;
        if request.is_pass_through()
            || request.num_choices > 1
            || request.migration_source.is_some()
        {
            return Vec::new();
        }
        let Some(peers) = PeerCandidates::find(self) else {
            return Vec::new();
        };
        let plan = |consumer| {
            let source = plan_pull(self, &peers, consumer)?;
            Some(PeerPull {
                consumer,
                prefix_blocks: source.blocks,
                duration_ms: source.cost_ms,
            })
        };
        let candidates = least_loaded(self, eligible.iter().copied(), MAX_PULL_CANDIDATES);
        candidates.into_iter().filter_map(plan).collect()
    }
}

/// Returns the `count` workers with the fewest sequences, then the shortest prefill backlog.
fn least_loaded(
    ctx: &ScoringContext<'_>,
    slots: impl Iterator<Item = WorkerSlot>,
    count: usize,
) -> Vec<WorkerSlot> {
    let load = |slot: WorkerSlot| (ctx.workers.in_flight(slot), ctx.workers.queued_tokens(slot));
    let mut best: Vec<WorkerSlot> = Vec::with_capacity(count + 1);
    for slot in slots {
        let cutoff = best.get(count - 1);
        if cutoff.is_some_and(|cutoff| load(slot) >= load(*cutoff)) {
            continue;
        }
        let index = best.partition_point(|other| load(*other) <= load(slot));
        best.insert(index, slot);
        best.truncate(count);
    }
    best
}

/// The two workers with the longest prefix on the device, and the two across all tiers. Lower load
/// breaks ties.
#[derive(Default)]
pub(super) struct PeerCandidates {
    device: [Option<WorkerSlot>; 2],
    all_tiers: [Option<WorkerSlot>; 2],
}

impl PeerCandidates {
    /// Returns `None` if no prefix is worth pulling or no worker supports transfers.
    pub(super) fn find(ctx: &ScoringContext<'_>) -> Option<Self> {
        if !ctx.workers.supports_kv_transfer() {
            return None;
        }
        let is_long_enough =
            |blocks: u32| blocks.saturating_mul(ctx.request.block_size) >= MIN_TRANSFER_TOKENS;
        let has_device_prefix = ctx.hits.iter().copied().max().is_some_and(is_long_enough);
        let has_offloaded_prefix = (0..ctx.offloaded.len()).any(|slot| {
            is_long_enough(exportable_depth(ctx, slot)) && exportable_hits(ctx, slot).has_blocks()
        });
        let mut peers = Self::default();
        if has_device_prefix {
            peers.device = top_two(ctx, |slot| ctx.hits[slot]);
        }
        if has_offloaded_prefix {
            peers.all_tiers = top_two(ctx, |slot| exportable_depth(ctx, slot));
        }
        (has_device_prefix || has_offloaded_prefix).then_some(peers)
    }

    /// Iterates over the best peers other than `slot`.
    fn sources_for(&self, slot: WorkerSlot) -> impl Iterator<Item = WorkerSlot> {
        let first = |list: &[Option<WorkerSlot>; 2]| {
            list.iter().flatten().copied().find(|peer| *peer != slot)
        };
        let device = first(&self.device);
        let all_tiers = first(&self.all_tiers).filter(|peer| Some(*peer) != device);
        device.into_iter().chain(all_tiers)
    }
}

fn top_two(ctx: &ScoringContext<'_>, depth: impl Fn(WorkerSlot) -> u32) -> [Option<WorkerSlot>; 2] {
    let rank = |slot: WorkerSlot| (depth(slot), std::cmp::Reverse(ctx.workers.in_flight(slot)));
    let mut best: [Option<WorkerSlot>; 2] = [None, None];
    for slot in (0..ctx.workers.num_slots()).filter(|slot| depth(*slot) > 0) {
        if best[1].is_some_and(|second| rank(slot) <= rank(second)) || !can_transfer(ctx, slot) {
            continue;
        }
        best[1] = Some(slot);
        if best[0].is_none_or(|first| rank(slot) > rank(first)) {
            best.swap(0, 1);
        }
    }
    best
}

/// Returns the prefix hits that a worker can send to peers. Offloaded blocks count only if the
/// worker serves its offload tiers.
fn exportable_hits(ctx: &ScoringContext<'_>, slot: WorkerSlot) -> OffloadedHits {
    let report = &ctx.workers.reports[slot];
    if report.needs_checkpoints() && ctx.request.index_precision < Precision::CHECKPOINTS {
        return OffloadedHits::default();
    }

    let serves_peers = report.tiers.is_some_and(|tiers| tiers.serves_peers);
    let offloaded = match ctx.offloaded.get(slot) {
        Some(offloaded) if serves_peers && offloaded.has_blocks() => *offloaded,
        _ => OffloadedHits::default(),
    };

    // The connector sends from its host cache, which may lack the checkpoint of a device hit.
    if report.needs_checkpoints() {
        return offloaded;
    }
    offloaded.with_device_hits(ctx.hits[slot])
}

/// Returns the prefix length in blocks that a worker can send.
fn exportable_depth(ctx: &ScoringContext<'_>, slot: WorkerSlot) -> u32 {
    exportable_hits(ctx, slot).depths()[2]
}

/// Iterates over the pulls that would extend the consumer's cached prefix. Their costs cover only
/// the pull itself.
fn pull_options<'a>(
    ctx: &'a ScoringContext<'_>,
    peers: &'a PeerCandidates,
    consumer: WorkerSlot,
) -> impl Iterator<Item = KvSourcePlan> + 'a {
    let workers = ctx.workers;
    let local_blocks = ctx.hits[consumer];
    // The last token is always computed.
    let max_blocks = ctx.request.prompt_tokens.saturating_sub(1) / ctx.request.block_size.max(1);

    let is_reachable = move |source: &_| !workers.unreachable_sources[consumer].contains(source);
    peers
        .sources_for(consumer)
        .filter(is_reachable)
        .flat_map(move |producer| {
            let offloaded = exportable_hits(ctx, producer);
            let tiers = workers.reports[producer].tiers.unwrap_or_default();
            let mut previous = 0;
            offloaded.depths().into_iter().filter_map(move |depth| {
                let blocks = depth.min(max_blocks);
                let extra_blocks = blocks.checked_sub(local_blocks)?;
                if blocks == std::mem::replace(&mut previous, blocks)
                    || extra_blocks * ctx.request.block_size < MIN_TRANSFER_TOKENS
                {
                    return None;
                }

                let mut reads = offloaded.plan_reads(tiers, local_blocks, blocks);
                if tiers.exclusive_blocks > 0 && offloaded.device > local_blocks {
                    reads.wait_ms += flush_ms(ctx, producer, offloaded.device.min(blocks));
                }
                let checkpoint_blocks = workers.reports[producer].checkpoint_blocks;
                let transfer_ms = workers.reports[consumer]
                    .transfer_rate?
                    .transfer_ms(extra_blocks.saturating_add(checkpoint_blocks))?;
                let cost_ms = transfer_ms.max(reads.duration_ms) + reads.wait_ms + OVERHEAD_MS;

                // Skip options with non-finite rates.
                let is_finite = (reads.duration_ms + cost_ms).is_finite();
                is_finite.then_some(KvSourcePlan {
                    slot: producer,
                    remote_prefill: false,
                    blocks,
                    cost_ms,
                    reads,
                    path: None,
                })
            })
        })
}

/// Returns the time to copy blocks from the producer's device to its host cache, which begins when
/// the running step ends.
fn flush_ms(ctx: &ScoringContext<'_>, producer: WorkerSlot, num_blocks: u32) -> f64 {
    let worker = ctx.workers.columns.worker(producer);
    let step_tokens = (ctx.workers.queued_tokens(producer) as f64).min(worker.step_tokens);
    let tiers = ctx.workers.reports[producer].tiers.unwrap_or_default();
    let step_ms = worker.step_ms + step_tokens * worker.prefill_ms_per_token;
    step_ms + f64::from(num_blocks) * tiers.host_ms
}

/// Returns the pull that saves the selected worker the most time, if any is fast enough.
pub(super) fn plan_pull(
    ctx: &ScoringContext<'_>,
    peers: &PeerCandidates,
    selected: WorkerSlot,
) -> Option<KvSourcePlan> {
    let with_savings = |option: KvSourcePlan| {
        let saved_ms = local_prefill_ms(ctx, selected, option.blocks) - option.cost_ms;
        (saved_ms > option.cost_ms * (MIN_PULL_SPEEDUP - 1.0)).then_some((saved_ms, option))
    };
    let best = pull_options(ctx, peers, selected)
        .filter_map(with_savings)
        .max_by(|a, b| a.0.total_cmp(&b.0));
    best.map(|(_, option)| option)
}

/// Returns the time to build a prefix of `blocks` locally, by prefilling and by loading offloaded
/// blocks.
fn local_prefill_ms(ctx: &ScoringContext<'_>, selected: WorkerSlot, blocks: u32) -> f64 {
    let workers = ctx.workers;
    let extra_blocks = blocks.saturating_sub(ctx.hits[selected]);
    let rates = workers.rates[selected];
    let offloaded = ctx.offloaded.get(selected).copied().unwrap_or_default();
    let offloaded = offloaded.with_device_hits(ctx.hits[selected]);
    let block_ms = f64::from(ctx.request.block_size) * rates.prefill_ms_per_token;
    let onboard = workers.reports[selected]
        .tiers
        .map(|tiers| offloaded.plan_onboard(tiers, block_ms, extra_blocks))
        .unwrap_or_default();
    let prefill_tokens = f64::from((extra_blocks - onboard.blocks) * ctx.request.block_size);
    let steps =
        (prefill_tokens / f64::from(workers.limits[selected].max_num_batched_tokens.max(1))).ceil();
    prefill_tokens * rates.prefill_ms_per_token + steps * rates.step_ms + onboard.duration_ms
}
