//! The default scorer: predicted TTFT plus the delay imposed on other requests.
//!
//! Every term is in milliseconds, which makes cache hits, queues, hardware speed and KV pressure
//! directly comparable:
//!
//! ```text
//! cost         = ttft + interference + recompute + eviction + decode + checkpoint + adapter_placement
//! ttft         = queue + prefill + kv_load + slot_wait + kv_wait + adapter_load
//!
//! queue        = Q * r + ceil(Q / T) * s + measured lateness
//! prefill      = P * r + ceil(P / T) * s
//! slot_wait    = B + max(0, in_flight + 1 - max_num_seqs) * max(G, R * s / max_num_seqs)
//! kv_wait      = max(0, needed_blocks - free_blocks) / used_blocks * R * s
//! interference = w_interference * N * min(P, T, 4096) * r
//! recompute    = w_recompute * N * (P - P_min) * r
//! eviction     = (1 + w_recompute * N) * E * r
//! decode       = (1 - P_min / L) * O * max(0, N - 16) * d
//! checkpoint   = 0.5 * (1 + w_recompute * N) * (C - C_min) * r
//!
//! P  tokens to prefill           r  prefill time (ms/token)
//! Q  queued prefill tokens       s  step time at the current batch size (ms)
//! O  expected output tokens      T  token budget per step
//! L  prompt tokens               d  step time per running sequence (ms)
//! N  the worker's running sequences, except those of batch jobs
//! P_min  the smallest P among all workers
//! R  expected output tokens of the running requests
//! G  how long the batch has been full without a request ending
//! B  if a burst filled the idle worker and none of it has ended, the rest of one generation
//! C  P_min or, if fewer, the tokens after the worker's branch point
//! E  tokens that the request adds to the worker's memory, times the worker's eviction risk
//! C_min  the smallest C among all workers
//! ```
//!
//! `interference`, `recompute` and `decode` grow with the worker's load and are zero for an idle
//! one, so a popular prefix spreads to spare capacity. Under load, recomputation costs more than
//! any ordinary queue, so requests stay with their prefixes when throughput depends on it.
//!
//! `interference` is near zero for a cached prompt, so it cannot balance requests that share a
//! prefix. `decode` balances them: it is the generation time that a large batch adds, scaled by the
//! cached fraction of the prompt. The constants 4096 and 16 are empirical.
//!
//! If a peer can pull a session's cache, `E` also includes half of the tokens already on the worker, so
//! that sessions leave full workers. `eviction` then uses the mean batch size, so that it compares only memory.
//!
//! `checkpoint` is zero unless a prompt diverges from a hybrid model's cached prompt where no worker
//! has a checkpoint. The engine that sees both prompts saves one there, so sending the second to it
//! saves the prefill of a third, which is assumed to follow half of the time.
//!
//! See [`crate::router::workers::offloaded_hits`] for `kv_load`.

use twox_hash::XxHash3_64;

use super::{Scorer, ScoringContext};
use crate::router::integer_hash::mix;
use crate::router::request::SchedulingRequest;
use crate::router::workers::cost_coefficients::{WorkerCosts, fast_max, fast_min};
use crate::router::workers::table::WorkerSlot;

/// A prefill stalls every sequence in the batch, for at most one chunk at a time. A higher weight
/// lowers inter-token latency and raises the TTFT of long prompts.
const INTERFERENCE_WEIGHT: f64 = 0.16;
/// Cap on the prefill tokens in the interference term. Without it, the longest prompts are routed to
/// workers with small batches but long queues, which raises tail TTFT.
const MAX_INTERFERENCE_TOKENS: f64 = 4_096.0;
/// Recomputing a prefix that another worker has cached adds work to the cluster, which delays later
/// requests too, and evicts other prefixes.
const RECOMPUTE_WEIGHT: f64 = 1.0;

/// Weight in the eviction term of a session's tokens that are already on the worker. At 1, a move
/// between equally full workers is free, and sessions move on most turns.
const KEPT_MEMORY_WEIGHT: f64 = 0.5;

/// The assumed probability that a prefix which two prompts share is used again.
const BRANCH_REUSE_PROBABILITY: f64 = 0.5;

/// Scores workers by predicted TTFT plus the delay to other requests, in milliseconds.
#[derive(Debug, Clone)]
pub struct LatencyScorer {
    /// The fewest tokens that any worker would prefill for the current request.
    min_prefill_tokens: u32,
    /// The longest branch point of the current request, in blocks.
    max_branch_point: u32,
}

impl Default for LatencyScorer {
    fn default() -> Self {
        Self {
            min_prefill_tokens: u32::MAX,
            max_branch_point: 0,
        }
    }
}

/// A cost breakdown in milliseconds.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct CostTerms {
    /// Time to prefill the tokens queued ahead of the request.
    pub queue: f64,
    /// Time to prefill the tokens that are neither cached nor onboarded.
    pub prefill: f64,
    /// Time to load cached blocks from a peer, host memory or disk onto the device.
    pub kv_load: f64,
    /// Wait for a sequence slot in a full batch.
    pub slot_wait: f64,
    /// Wait for free KV blocks.
    pub kv_wait: f64,
    /// Weighted delay to running decodes.
    pub interference: f64,
    /// Weighted cost of computing tokens that another worker has cached.
    pub recompute: f64,
    /// Weighted cost of recomputing the paused sessions that the request evicts.
    pub eviction: f64,
    /// Generation time added by a large batch, weighted by the prompt's cached share.
    pub decode: f64,
    /// Weighted cost of forgoing the checkpoint that another worker would save.
    pub checkpoint: f64,
    /// Wait for an adapter slot and for the load of an on-demand adapter.
    pub adapter_load: f64,
    /// Cost of a new copy of the adapter: an eviction, and a rendezvous rank that breaks near ties.
    pub adapter_placement: f64,
}

impl CostTerms {
    /// Returns the predicted time to first token.
    pub fn ttft_ms(&self) -> f64 {
        self.base_ttft_ms() + self.kv_load + self.adapter_load
    }

    /// TTFT without onboarding.
    #[inline(always)]
    fn base_ttft_ms(&self) -> f64 {
        self.queue + self.prefill + self.slot_wait + self.kv_wait
    }

    /// Returns the total cost in milliseconds.
    pub fn total(&self) -> f64 {
        self.prefill_cost_ms() + self.decode
    }

    /// Returns the cost of running only the prefill on the worker.
    pub fn prefill_cost_ms(&self) -> f64 {
        self.ttft_ms()
            + self.interference
            + self.recompute
            + self.eviction
            + self.checkpoint
            + self.adapter_placement
    }

    /// Total cost without onboarding.
    #[inline(always)]
    fn base_total(&self) -> f64 {
        self.base_ttft_ms() + self.interference + self.recompute + self.decode
    }
}

/// The cost inputs that do not depend on the worker.
#[derive(Debug, Clone, Copy)]
struct RequestFactors {
    output_tokens: f64,
    min_prefill_tokens: f64,
    /// The fraction of the prompt that the best worker does not have to prefill.
    cached_share: f64,
    /// KV blocks for the prompt and the expected output.
    blocks: f64,
}

impl RequestFactors {
    fn new(request: &SchedulingRequest<'_>, scorer: &LatencyScorer) -> Self {
        let output_tokens = request.expected_output_tokens.max(1.0);
        let tokens = f64::from(request.prompt_tokens) + request.expected_output_tokens;
        let blocks = (tokens / f64::from(request.block_size.max(1))).ceil();
        let min_prefill_tokens = f64::from(scorer.min_prefill_tokens);
        let prompt_tokens = f64::from(request.max_prefill_tokens().max(1));
        Self {
            output_tokens,
            min_prefill_tokens,
            cached_share: match request.on_demand_adapter() {
                // A loaded adapter attracts requests as a cached prompt does.
                Some(_) => 1.0,
                None => (1.0 - min_prefill_tokens / prompt_tokens).max(0.0),
            },
            blocks,
        }
    }

    /// Computes the cost on one worker that has `hits` prefix blocks cached. The loop over workers
    /// vectorizes only if this is inlined and has no branches or function calls.
    #[inline(always)]
    fn cost_terms(self, worker: WorkerCosts, prefill_tokens: f64, hits: f64) -> CostTerms {
        let block_shortfall = fast_max(self.blocks - hits, 0.0) - worker.free_blocks;
        let compute_ms = prefill_tokens * worker.prefill_ms_per_token;
        let interference_tokens = fast_min(
            fast_min(prefill_tokens, MAX_INTERFERENCE_TOKENS),
            worker.step_tokens,
        );
        let recomputed_tokens = fast_max(prefill_tokens - self.min_prefill_tokens, 0.0);
        CostTerms {
            queue: worker.queue_ms,
            prefill: compute_ms + fast_ceil(prefill_tokens / worker.step_tokens) * worker.step_ms,
            slot_wait: worker.slot_wait_ms,
            kv_wait: fast_max(block_shortfall, 0.0) * worker.block_wait_ms,
            interference: worker.batch_delay_ms_per_token
                * interference_tokens
                * INTERFERENCE_WEIGHT,
            recompute: worker.batch_delay_ms_per_token * recomputed_tokens * RECOMPUTE_WEIGHT,
            decode: worker.batch_decode_ms * self.output_tokens * self.cached_share,
            ..CostTerms::default()
        }
    }
}

/// Returns [`CostTerms::adapter_load`] and [`CostTerms::adapter_placement`].
fn adapter_costs(ctx: &ScoringContext<'_>, slot: WorkerSlot) -> Option<(f64, f64)> {
    let name = ctx.request.on_demand_adapter()?;
    let workers = ctx.workers;
    let adapters = &workers.adapters[slot];
    let load_ms = workers.adapter_load_ms();

    let num_steps = workers.output_tokens[slot] as f64 / f64::from(workers.requests[slot].max(1));
    let drain_ms = num_steps * workers.columns.worker(slot).step_ms;
    let (num_loads, num_drains) = adapters.backlog(name);
    let wait_ms = num_loads as f64 * load_ms + num_drains as f64 * drain_ms;
    if adapters.contains(name) {
        return Some((wait_ms, 0.0));
    }

    let hash = mix(workers.hash_key(slot), XxHash3_64::oneshot(name.as_bytes()));
    let rank = hash as f64 / u64::MAX as f64;
    Some((wait_ms, (f64::from(adapters.is_full()) + rank) * load_ms))
}

fn eviction_cost(ctx: &ScoringContext<'_>, slot: WorkerSlot) -> f64 {
    let Some(&risk) = ctx.request.eviction_risks.get(slot) else {
        return 0.0;
    };
    let offloaded = ctx.offloaded.get(slot).copied().unwrap_or_default();
    let host_blocks = offloaded.with_device_hits(ctx.hits[slot]).host;
    let host_tokens = host_blocks.saturating_mul(ctx.request.block_size);
    let added_tokens = ctx.uncached_tokens(slot).saturating_sub(host_tokens);

    let columns = &ctx.workers.columns;
    let worker = columns.worker(slot);
    let mut tokens = f64::from(added_tokens);
    let mut delay_ms_per_token = worker.batch_delay_ms_per_token;
    if ctx.request.is_next_turn && !ctx.request.peer_pulls.is_empty() {
        tokens += KEPT_MEMORY_WEIGHT * (f64::from(ctx.request.max_prefill_tokens()) - tokens);
        let mean_seqs = columns.in_flight_total as f64 / ctx.workers.len().max(1) as f64;
        delay_ms_per_token = mean_seqs * worker.prefill_ms_per_token;
    }

    risk * tokens * (worker.prefill_ms_per_token + delay_ms_per_token * RECOMPUTE_WEIGHT)
}

/// Rounds up a number in `0..=2^51`. [`f64::ceil`] is a library call on baseline x86-64.
#[inline(always)]
fn fast_ceil(number: f64) -> f64 {
    // An `f64` of at least 2^52 has no fractional bits, so the addition rounds to an integer.
    const TWO_POW_52: f64 = (1u64 << 52) as f64;
    let nearest = (number + TWO_POW_52) - TWO_POW_52;
    nearest + if nearest < number { 1.0 } else { 0.0 }
}

impl LatencyScorer {
    /// Returns the cost breakdown for one worker. `recompute` and `decode` are 0 until
    /// [`Scorer::prepare`] has run.
    pub fn cost_terms(&self, ctx: &ScoringContext<'_>, slot: WorkerSlot) -> CostTerms {
        let factors = RequestFactors::new(ctx.request, self);
        let kv_load = ctx.kv_load_plan(slot);
        let hits = ctx.hits[slot];
        let prefill_tokens = ctx.prefill_tokens(slot);
        let worker = ctx.workers.columns.worker(slot);
        // Pass only the device hits: blocks loaded from host memory or disk still need free KV
        // blocks.
        let terms = factors.cost_terms(worker, f64::from(prefill_tokens), f64::from(hits));
        let (adapter_load, adapter_placement) = adapter_costs(ctx, slot).unwrap_or_default();
        CostTerms {
            kv_load: kv_load.duration_ms,
            adapter_load,
            adapter_placement,
            checkpoint: self.checkpoint_cost(ctx, slot),
            eviction: eviction_cost(ctx, slot),
            ..terms
        }
    }

    fn checkpoint_cost(&self, ctx: &ScoringContext<'_>, slot: WorkerSlot) -> f64 {
        let request = ctx.request;
        let Some(&branch_point) = request.branch_points.get(slot) else {
            return 0.0;
        };
        let tokens_after = |blocks: u32| {
            let cached_tokens = blocks.saturating_mul(request.block_size);
            let tokens = request.prompt_tokens.saturating_sub(cached_tokens);
            tokens.min(self.min_prefill_tokens)
        };

        let tokens = tokens_after(branch_point).saturating_sub(tokens_after(self.max_branch_point));
        let worker = ctx.workers.columns.worker(slot);
        let ms_per_token =
            worker.prefill_ms_per_token + worker.batch_delay_ms_per_token * RECOMPUTE_WEIGHT;
        BRANCH_REUSE_PROBABILITY * f64::from(tokens) * ms_per_token
    }
}

impl Scorer for LatencyScorer {
    fn name(&self) -> &'static str {
        "latency"
    }

    fn cost(&self, ctx: &ScoringContext<'_>, slot: WorkerSlot) -> f64 {
        self.cost_terms(ctx, slot).total()
    }

    fn prepare(&mut self, ctx: &ScoringContext<'_>) {
        let max_hit_blocks = ctx.hits.iter().copied().max().unwrap_or_default();
        let max_hit_tokens = max_hit_blocks.saturating_mul(ctx.request.block_size);
        let prompt_tokens = ctx.request.max_prefill_tokens();
        let min_uncached_tokens = prompt_tokens.saturating_sub(max_hit_tokens).max(1);
        self.min_prefill_tokens = (0..ctx.offloaded.len())
            .map(|slot| ctx.prefill_tokens(slot))
            .fold(min_uncached_tokens, u32::min);

        let branch_points = ctx.request.branch_points.iter().copied();
        self.max_branch_point = branch_points.max().unwrap_or_default();
    }

    fn add_costs(&self, ctx: &ScoringContext<'_>, costs: &mut [f64]) {
        let factors = RequestFactors::new(ctx.request, self);
        let prompt_tokens = f64::from(ctx.request.max_prefill_tokens());
        let block_size = f64::from(ctx.request.block_size);
        let num_slots = costs.len().min(ctx.workers.num_slots()).min(ctx.hits.len());
        let costs = &mut costs[..num_slots];
        let hits = &ctx.hits[..num_slots];
        // The last token is always computed to produce logits.
        let uncached_tokens = |hits: f64| fast_max(prompt_tokens - hits * block_size, 1.0);
        let onboarding: Vec<(WorkerSlot, f64)> = (0..num_slots.min(ctx.offloaded.len()))
            .filter(|slot| ctx.offloaded[*slot].has_blocks())
            .map(|slot| (slot, costs[slot]))
            .collect();
        ctx.workers.columns.accumulate(costs, hits, |worker, hits| {
            let hits = f64::from(hits);
            let terms = factors.cost_terms(worker, uncached_tokens(hits), hits);
            terms.base_total()
        });
        let adapter_terms = (0..num_slots).map_while(|slot| adapter_costs(ctx, slot));
        for (cost, (load_ms, placement_ms)) in costs.iter_mut().zip(adapter_terms) {
            *cost += load_ms + placement_ms;
        }
        let num_branch_points = ctx.request.branch_points.len();
        for (slot, cost) in costs.iter_mut().enumerate().take(num_branch_points) {
            *cost += self.checkpoint_cost(ctx, slot);
        }

        let num_evicting = ctx.request.eviction_risks.len();
        for (slot, cost) in costs.iter_mut().enumerate().take(num_evicting) {
            *cost += eviction_cost(ctx, slot);
        }

        // The vectorized loop ignores offloaded blocks, so recompute the cost of the few workers
        // that have some.
        for (slot, base_cost) in onboarding {
            costs[slot] = base_cost + self.cost(ctx, slot);
        }
    }

    fn terms(
        &self,
        ctx: &ScoringContext<'_>,
        slot: WorkerSlot,
        emit: &mut dyn FnMut(&'static str, f64),
    ) {
        let terms = self.cost_terms(ctx, slot);
        emit("queue", terms.queue);
        emit("prefill", terms.prefill);
        emit("batch-slot", terms.slot_wait);
        emit("blocks", terms.kv_wait);
        emit("interference", terms.interference);
        emit("recompute", terms.recompute);
        emit("decode", terms.decode);
        if terms.kv_load > 0.0 {
            emit("kv-load", terms.kv_load);
        }
        if terms.adapter_load > 0.0 {
            emit("adapter", terms.adapter_load + terms.adapter_placement);
        }
        if terms.eviction > 0.0 {
            emit("eviction", terms.eviction);
        }
        if terms.checkpoint > 0.0 {
            emit("checkpoint", terms.checkpoint);
        }
    }
}
