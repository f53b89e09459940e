//! The cost function of NVIDIA Dynamo's KV router, as documented for release 1.x.
//!
//! The cost is in blocks, for a prompt of `ISL` tokens and a block size of `B`:
//!
//! ```text
//! decay   = 1 / (1 + w_decay * ((A - A_min) / B) / ceil(ISL / B))
//! prefill = w_prefill * max(0, (A + ISL) / B - w_overlap * decay * cached_blocks)
//! cost    = prefill + D + w_request * N
//! ```
//!
//! `A` is the worker's pending prefill tokens, `N` its active requests, and `D` the distinct KV
//! blocks of those requests and this one. A request counts toward `A` until its first token and
//! toward `D` until it ends.

use std::collections::HashMap;

use starling_ids::{BlockHash, RequestId};

use super::{Params, PolicyError, Scorer, ScoringContext};
use crate::request::SchedulingRequest;
use crate::workers::table::Slot;

/// Weights of the cost function, with Dynamo's defaults.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct DynamoWeights {
    /// Credit per cached block, in blocks; at least 0.
    pub overlap: f64,
    /// How fast the credit decays with a worker's excess prefill backlog; 0 disables decay.
    pub overlap_decay: f64,
    /// Weight of prefill against decode.
    pub prefill: f64,
    /// Cost per active request, in blocks.
    pub request: f64,
}

impl Default for DynamoWeights {
    fn default() -> Self {
        Self {
            overlap: 1.0,
            overlap_decay: 0.0,
            prefill: 1.0,
            request: 0.0,
        }
    }
}

impl DynamoWeights {
    pub(super) fn from_params(params: &mut Params) -> Result<Self, PolicyError> {
        let Self {
            overlap,
            overlap_decay,
            prefill,
            request,
        } = Self::default();
        Ok(Self {
            overlap: params.number("overlap", 0.0..=1e6, overlap)?,
            overlap_decay: params.number("overlap-decay", 0.0..=1e6, overlap_decay)?,
            prefill: params.number("prefill", 0.0..=1e6, prefill)?,
            request: params.number("request", 0.0..=1e6, request)?,
        })
    }
}

#[derive(Debug, Default, Clone, Copy)]
struct WorkerLoad {
    prefill_tokens: u64,
    requests: u32,
    /// Distinct blocks of the active requests.
    blocks: u32,
    /// Active blocks that the current prompt shares.
    shared_blocks: u32,
}

#[derive(Debug)]
struct ActiveRequest {
    tokens: u64,
    blocks: Vec<BlockHash>,
}

/// `dynamo`: scores workers by their potential prefill and decode blocks.
#[derive(Debug, Default)]
pub struct DynamoScorer {
    weights: DynamoWeights,
    loads: Vec<WorkerLoad>,
    active: HashMap<(RequestId, Slot), ActiveRequest>,
    /// Per-worker reference counts of each active block, sorted by slot.
    ref_counts: HashMap<BlockHash, Vec<(Slot, u32)>>,
    min_prefill_tokens: u64,
}

impl DynamoScorer {
    /// Creates a scorer with no active requests.
    pub fn new(weights: DynamoWeights) -> Self {
        Self {
            weights,
            ..Self::default()
        }
    }

    fn load_mut(&mut self, slot: Slot) -> &mut WorkerLoad {
        if slot >= self.loads.len() {
            self.loads.resize(slot + 1, WorkerLoad::default());
        }
        &mut self.loads[slot]
    }

    fn release_blocks(&mut self, blocks: &[BlockHash], slot: Slot) {
        for hash in blocks {
            let Some(ref_counts) = self.ref_counts.get_mut(hash) else {
                continue;
            };
            let Ok(index) = ref_counts.binary_search_by_key(&slot, |(owner, _)| *owner) else {
                continue;
            };
            ref_counts[index].1 -= 1;
            if ref_counts[index].1 == 0 {
                ref_counts.remove(index);
                self.loads[slot].blocks -= 1;
            }
            if ref_counts.is_empty() {
                self.ref_counts.remove(hash);
            }
        }
    }
}

impl Scorer for DynamoScorer {
    fn name(&self) -> &'static str {
        "dynamo"
    }

    fn prepare(&mut self, ctx: &ScoringContext<'_>) {
        let num_slots = ctx.workers.num_slots();
        if self.loads.len() < num_slots {
            self.loads.resize(num_slots, WorkerLoad::default());
        }
        let loads = || {
            self.loads
                .iter()
                .enumerate()
                .filter(|(slot, _)| ctx.workers.identity(*slot).is_some())
        };
        self.min_prefill_tokens = loads()
            .map(|(_, load)| load.prefill_tokens)
            .min()
            .unwrap_or(0);
        self.loads
            .iter_mut()
            .for_each(|load| load.shared_blocks = 0);
        for ref_counts in ctx
            .request
            .hashes
            .iter()
            .filter_map(|hash| self.ref_counts.get(hash))
        {
            for (slot, _) in ref_counts {
                self.loads[*slot].shared_blocks += 1;
            }
        }
    }

    fn cost(&self, ctx: &ScoringContext<'_>, slot: Slot) -> f64 {
        let request = ctx.request;
        let block_size = f64::from(request.block_size.max(1));
        let load = self.loads.get(slot).copied().unwrap_or_default();
        let request_blocks = f64::from(request.prompt_tokens) / block_size;
        let surplus =
            load.prefill_tokens.saturating_sub(self.min_prefill_tokens) as f64 / block_size;
        let decay =
            1.0 / (1.0 + self.weights.overlap_decay * surplus / request_blocks.ceil().max(1.0));
        let cached = f64::from(ctx.hits[slot]);
        let pending_blocks =
            (load.prefill_tokens as f64 + f64::from(request.prompt_tokens)) / block_size;
        let prefill = self.weights.prefill
            * (pending_blocks - self.weights.overlap * decay * cached).max(0.0);
        let new_blocks = request
            .hashes
            .len()
            .saturating_sub(load.shared_blocks as usize);
        // A trailing partial block is never shared.
        let partial = usize::from(
            request.prompt_tokens as usize > request.hashes.len() * request.block_size as usize,
        );
        let decode = (load.blocks as usize + load.requests as usize + new_blocks + partial) as f64;
        prefill + decode + self.weights.request * f64::from(load.requests)
    }

    fn on_reserve(&mut self, request: &SchedulingRequest<'_>, slot: Slot, hit_blocks: u32) {
        let cached = u64::from(hit_blocks) * u64::from(request.block_size);
        let tokens = u64::from(request.prompt_tokens).saturating_sub(cached);
        let load = self.load_mut(slot);
        load.prefill_tokens += tokens;
        load.requests += 1;
        for hash in request.hashes {
            let ref_counts = self.ref_counts.entry(*hash).or_default();
            match ref_counts.binary_search_by_key(&slot, |(owner, _)| *owner) {
                Ok(index) => ref_counts[index].1 += 1,
                Err(index) => {
                    ref_counts.insert(index, (slot, 1));
                    self.loads[slot].blocks += 1;
                }
            }
        }
        self.active.insert(
            (request.id, slot),
            ActiveRequest {
                tokens,
                blocks: request.hashes.to_vec(),
            },
        );
    }

    fn on_first_token(&mut self, request_id: RequestId, slot: Slot) {
        let Some(active) = self.active.get_mut(&(request_id, slot)) else {
            return;
        };
        let tokens = std::mem::take(&mut active.tokens);
        self.load_mut(slot).prefill_tokens -= tokens;
    }

    fn on_release(&mut self, request_id: RequestId, slot: Slot) {
        let Some(active) = self.active.remove(&(request_id, slot)) else {
            return;
        };
        let load = self.load_mut(slot);
        load.prefill_tokens -= active.tokens;
        load.requests -= 1;
        self.release_blocks(&active.blocks, slot);
    }

    fn on_worker_removed(&mut self, slot: Slot) {
        let removed = self.active.extract_if(|(_, owner), _| *owner == slot);
        let blocks: Vec<BlockHash> = removed.flat_map(|(_, active)| active.blocks).collect();
        self.release_blocks(&blocks, slot);
        *self.load_mut(slot) = WorkerLoad::default();
    }
}
