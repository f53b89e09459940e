//! The cost function of NVIDIA Dynamo's KV router, as documented for release 1.x.
//!
//! The cost is in blocks, for a prompt of `ISL` tokens and a block size of `B`:
//!
//! ```text
//! decay   = 1 / (1 + w_decay * ((A - A_min) / B) / ceil(ISL / B))
//! credit  = w_overlap * decay * device_blocks + w_host * host_blocks + w_disk * disk_blocks
//! prefill = w_prefill * max(0, (A + ISL) / B - credit)
//! cost    = prefill + D + w_request * N
//! ```
//!
//! `A` is the worker's pending prefill tokens, `N` its active requests, and `D` the distinct KV
//! blocks of those requests and this one. A request counts toward `A` until its first token and
//! toward `D` until it ends.

use std::collections::HashMap;
use std::str::FromStr;

use starling_ids::{BlockHash, RequestId};

use super::{PolicyError, Scorer, ScoringContext};
use crate::router::request::SchedulingRequest;
use crate::router::workers::table::WorkerSlot;

/// Weights of the `dynamo` policy's cost function. Parsed from a list such as `prefill=8,overlap=2`;
/// the others keep Dynamo's defaults.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct DynamoWeights {
    /// Credit per cached block, in blocks; at least 0.
    overlap: f64,
    /// How fast the credit decays with a worker's excess prefill backlog; 0 disables decay.
    overlap_decay: f64,
    /// Credit per block in host memory.
    host: f64,
    /// Credit per block on disk.
    disk: f64,
    /// Weight of prefill against decode.
    prefill: f64,
    /// Cost per active request, in blocks.
    request: f64,
}

impl Default for DynamoWeights {
    fn default() -> Self {
        Self {
            overlap: 1.0,
            overlap_decay: 0.0,
            host: 0.75,
            disk: 0.25,
            prefill: 1.0,
            request: 0.0,
        }
    }
}

impl FromStr for DynamoWeights {
    type Err = PolicyError;

    fn from_str(list: &str) -> Result<Self, PolicyError> {
        let mut weights = Self::default();
        for entry in list.split_terminator(',') {
            let invalid = || PolicyError::InvalidWeight(entry.to_owned());
            let (name, text) = entry.split_once('=').ok_or_else(invalid)?;
            let weight = match name {
                "overlap" => &mut weights.overlap,
                "overlap-decay" => &mut weights.overlap_decay,
                "host" => &mut weights.host,
                "disk" => &mut weights.disk,
                "prefill" => &mut weights.prefill,
                "request" => &mut weights.request,
                _ => return Err(invalid()),
            };

            let number = text.parse::<f64>().ok();
            *weight = number
                .filter(|number| (0.0..=1e6).contains(number))
                .ok_or_else(invalid)?;
        }
        Ok(weights)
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
    /// The current prompt's blocks on the device, plus at most one per offloaded block.
    credited_blocks: f64,
}

#[derive(Debug)]
struct ActiveRequest {
    tokens: u64,
    blocks: Vec<BlockHash>,
}

/// Scores workers by their potential prefill and decode blocks.
#[derive(Debug, Default)]
pub(super) struct DynamoScorer {
    weights: DynamoWeights,
    loads: Vec<WorkerLoad>,
    active: HashMap<(RequestId, WorkerSlot), ActiveRequest>,
    /// Per-worker reference counts of each active block, sorted by slot.
    ref_counts: HashMap<BlockHash, Vec<(WorkerSlot, u32)>>,
    min_prefill_tokens: u64,
}

impl DynamoScorer {
    pub(super) fn new(weights: DynamoWeights) -> Self {
        Self {
            weights,
            ..Self::default()
        }
    }

    fn load_mut(&mut self, slot: WorkerSlot) -> &mut WorkerLoad {
        if slot >= self.loads.len() {
            self.loads.resize(slot + 1, WorkerLoad::default());
        }
        &mut self.loads[slot]
    }

    fn release_blocks(&mut self, blocks: &[BlockHash], slot: WorkerSlot) {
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
        let slots = ctx.workers.occupied_slots();
        let backlogs = slots.map(|slot| self.loads[slot].prefill_tokens);
        self.min_prefill_tokens = backlogs.min().unwrap_or(0);
        for (slot, load) in self.loads.iter_mut().enumerate() {
            let offloaded = ctx.offloaded.get(slot).copied().unwrap_or_default();
            load.shared_blocks = 0;
            load.credited_blocks = f64::from(offloaded.device)
                + self.weights.host.min(1.0) * f64::from(offloaded.host)
                + self.weights.disk.min(1.0) * f64::from(offloaded.disk);
        }
        let hashes = ctx.request.hashes.iter();
        for ref_counts in hashes.filter_map(|hash| self.ref_counts.get(hash)) {
            for (slot, _) in ref_counts {
                self.loads[*slot].shared_blocks += 1;
            }
        }
    }

    fn cost(&self, ctx: &ScoringContext<'_>, slot: WorkerSlot) -> f64 {
        let request = ctx.request;
        let block_size = f64::from(request.block_size.max(1));
        let load = self.loads.get(slot).copied().unwrap_or_default();
        let request_blocks = f64::from(request.prompt_tokens) / block_size;

        let excess_backlog_blocks =
            load.prefill_tokens.saturating_sub(self.min_prefill_tokens) as f64 / block_size;
        let decay = 1.0
            / (1.0
                + self.weights.overlap_decay * excess_backlog_blocks
                    / request_blocks.ceil().max(1.0));

        let offloaded = ctx.offloaded.get(slot).copied().unwrap_or_default();
        let offloaded = offloaded.with_device_hits(ctx.hits[slot]);
        let credit = self.weights.overlap * decay * f64::from(ctx.hits[slot])
            + self.weights.host * f64::from(offloaded.host)
            + self.weights.disk * f64::from(offloaded.disk);
        let pending_blocks =
            (load.prefill_tokens as f64 + f64::from(request.prompt_tokens)) / block_size;
        let prefill = self.weights.prefill * (pending_blocks - credit).max(0.0);

        let full_blocks = request.hashes.len();
        let new_blocks = full_blocks.saturating_sub(load.shared_blocks as usize);
        // A trailing partial block is never shared.
        let partial =
            usize::from(request.prompt_tokens as usize > full_blocks * request.block_size as usize);
        let decode = (load.blocks as usize + load.requests as usize + new_blocks + partial) as f64;

        prefill + decode + self.weights.request * f64::from(load.requests)
    }

    fn on_reserve(&mut self, request: &SchedulingRequest<'_>, slot: WorkerSlot, hit_blocks: u32) {
        let load = self.load_mut(slot);
        let cached_blocks = u64::from(hit_blocks).max(load.credited_blocks as u64);
        let cached = cached_blocks * u64::from(request.block_size);
        let tokens = u64::from(request.prompt_tokens).saturating_sub(cached);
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
        let blocks = request.hashes.to_vec();
        self.active
            .insert((request.id, slot), ActiveRequest { tokens, blocks });
    }

    fn on_first_token(&mut self, request_id: RequestId, slot: WorkerSlot) {
        let Some(active) = self.active.get_mut(&(request_id, slot)) else {
            return;
        };
        let tokens = std::mem::take(&mut active.tokens);
        self.load_mut(slot).prefill_tokens -= tokens;
    }

    fn on_release(&mut self, request_id: RequestId, slot: WorkerSlot) {
        let Some(active) = self.active.remove(&(request_id, slot)) else {
            return;
        };
        let load = self.load_mut(slot);
        load.prefill_tokens -= active.tokens;
        load.requests -= 1;
        self.release_blocks(&active.blocks, slot);
    }

    fn on_worker_removed(&mut self, slot: WorkerSlot) {
        let removed = self.active.extract_if(|(_, owner), _| *owner == slot);
        let blocks: Vec<BlockHash> = removed.flat_map(|(_, active)| active.blocks).collect();
        self.release_blocks(&blocks, slot);
        *self.load_mut(slot) = WorkerLoad::default();
    }
}
