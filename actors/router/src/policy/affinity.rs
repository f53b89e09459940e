//! Session and prefix affinity by rendezvous hashing with bounded loads (Mirrokni, Thorup,
//! Zadimoghaddam 2018).

use std::hash::Hasher;

use twox_hash::XxHash3_64;

use super::{Scorer, ScoringContext, prefix_key};
use crate::hash::mix;
use crate::workers::table::Slot;

/// A worker with at most this many sequences is never considered overloaded.
const MIN_LOAD_BOUND: f64 = 4.0;

/// Routes prompts with the same prefix to the same worker unless that worker is overloaded.
#[derive(Debug, Clone, Copy)]
pub struct PrefixHashScorer {
    /// The number of leading blocks to hash.
    pub blocks: usize,
    /// The multiple of the mean load above which requests spill to the next worker; at least 1.
    pub load_factor: f64,
    rank: AffinityRank,
}

impl PrefixHashScorer {
    /// Creates a scorer that hashes the first `blocks` blocks.
    pub fn new(blocks: usize, load_factor: f64) -> Self {
        Self {
            blocks,
            load_factor,
            rank: AffinityRank::default(),
        }
    }
}

impl Scorer for PrefixHashScorer {
    fn name(&self) -> &'static str {
        "prefix-hash"
    }

    fn prepare(&mut self, ctx: &ScoringContext<'_>) {
        let max_load = load_bound(ctx, self.load_factor);
        self.rank = AffinityRank {
            key: prefix_key(ctx.request.hashes, self.blocks),
            max_load,
        };
    }

    fn cost(&self, ctx: &ScoringContext<'_>, slot: Slot) -> f64 {
        self.rank.cost(ctx, slot)
    }
}

/// Routes requests of one session to the same worker. Requests without a session go to the least
/// loaded worker.
#[derive(Debug, Clone, Copy)]
pub struct SessionScorer {
    /// Whether sessions stay on their worker regardless of load.
    pub hard: bool,
    /// The multiple of the mean load above which a session moves.
    pub load_factor: f64,
    rank: AffinityRank,
}

impl SessionScorer {
    /// Creates a scorer. `load_factor` is ignored if `hard` is set.
    pub fn new(hard: bool, load_factor: f64) -> Self {
        Self {
            hard,
            load_factor,
            rank: AffinityRank::default(),
        }
    }
}

impl Scorer for SessionScorer {
    fn name(&self) -> &'static str {
        "session"
    }

    fn prepare(&mut self, ctx: &ScoringContext<'_>) {
        let max_load = if self.hard {
            f64::MAX
        } else {
            load_bound(ctx, self.load_factor)
        };
        let key = ctx.request.session.map(|session| {
            let mut hasher = XxHash3_64::with_seed(0);
            hasher.write(session.as_bytes());
            hasher.finish()
        });
        self.rank = AffinityRank { key, max_load };
    }

    fn cost(&self, ctx: &ScoringContext<'_>, slot: Slot) -> f64 {
        self.rank.cost(ctx, slot)
    }
}

/// The affinity key and load bound of the current request.
#[derive(Debug, Clone, Copy, Default)]
struct AffinityRank {
    key: Option<u64>,
    max_load: f64,
}

impl AffinityRank {
    /// Returns the rendezvous rank in `[0, 1)`, plus 1 if the worker is overloaded. Without a key,
    /// returns the load.
    fn cost(self, ctx: &ScoringContext<'_>, slot: Slot) -> f64 {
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

fn load_bound(ctx: &ScoringContext<'_>, load_factor: f64) -> f64 {
    let mean = (ctx.workers.in_flight_total() + 1) as f64 / ctx.workers.len().max(1) as f64;
    (mean * load_factor).ceil().max(MIN_LOAD_BOUND)
}
