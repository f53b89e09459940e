//! Session and prefix affinity by rendezvous hashing with bounded loads (Mirrokni, Thorup,
//! Zadimoghaddam 2018).

use starling_ids::BlockHash;

use super::{Scorer, ScoringContext};
use crate::router::integer_hash::mix;
use crate::router::workers::table::WorkerSlot;

/// A worker with at most this many sequences is never considered overloaded.
const MIN_LOAD_BOUND: f64 = 4.0;
/// The multiple of the mean load above which requests spill to the next worker.
const LOAD_FACTOR: f64 = 1.25;
/// The leading blocks that identify a prompt's prefix.
const PREFIX_BLOCKS: usize = 16;

/// What ties a request to a worker.
#[derive(Debug, Clone, Copy)]
pub(super) enum Affinity {
    /// The session key.
    Session,
    /// The hash of the prompt's leading blocks.
    Prefix,
}

/// The `session` and `prefix-hash` scorers: route requests with the same key to the same worker
/// unless that worker is overloaded. Requests without a key go to the least loaded worker.
#[derive(Debug, Clone, Copy)]
pub(super) struct AffinityScorer {
    affinity: Affinity,
    /// The current request's affinity key.
    key: Option<u64>,
    /// In-flight sequences above which a worker counts as overloaded for the current request.
    max_load: f64,
}

impl AffinityScorer {
    pub(super) fn new(affinity: Affinity) -> Self {
        Self {
            affinity,
            key: None,
            max_load: 0.0,
        }
    }
}

impl Scorer for AffinityScorer {
    fn name(&self) -> &'static str {
        match self.affinity {
            Affinity::Session => "session",
            Affinity::Prefix => "prefix-hash",
        }
    }

    fn prepare(&mut self, ctx: &ScoringContext<'_>) {
        self.key = match self.affinity {
            Affinity::Session => ctx.request.session_key(),
            Affinity::Prefix => prefix_key(ctx.request.hashes),
        };
        self.max_load = load_bound(ctx);
    }

    /// Returns the rendezvous rank in `[0, 1)`, plus 1 if the worker is overloaded. Without a key,
    /// returns the load.
    fn cost(&self, ctx: &ScoringContext<'_>, slot: WorkerSlot) -> f64 {
        let load = f64::from(ctx.workers.in_flight(slot));
        let Some(key) = self.key else { return load };
        let rank = (mix(ctx.workers.hash_key(slot), key) >> 11) as f64 / (1u64 << 53) as f64;
        if load + 1.0 > self.max_load {
            rank + 1.0
        } else {
            rank
        }
    }
}

fn load_bound(ctx: &ScoringContext<'_>) -> f64 {
    let mean = (ctx.workers.in_flight_total() + 1) as f64 / ctx.workers.len().max(1) as f64;
    (mean * LOAD_FACTOR).ceil().max(MIN_LOAD_BOUND)
}

/// Returns a hash of the prompt's first [`PREFIX_BLOCKS`] blocks, or of all if there are fewer.
fn prefix_key(hashes: &[BlockHash]) -> Option<u64> {
    let BlockHash(hash) = hashes[PREFIX_BLOCKS.min(hashes.len()).checked_sub(1)?];
    Some((hash >> 64) as u64 ^ hash as u64)
}
