//! Session and prefix affinity by rendezvous hashing with bounded loads (Mirrokni, Thorup,
//! Zadimoghaddam 2018).

use super::{Params, PolicyError, Scorer, ScoringContext, prefix_key};
use crate::integer_hash::mix;
use crate::workers::table::WorkerSlot;

/// A worker with at most this many sequences is never considered overloaded.
const MIN_LOAD_BOUND: f64 = 4.0;
const DEFAULT_LOAD_FACTOR: f64 = 1.25;

/// What ties a request to a worker.
#[derive(Debug, Clone, Copy)]
pub(super) enum Affinity {
    /// The session key. With `hard`, a session stays on its worker regardless of load.
    Session { hard: bool },
    /// The hash of the prompt's leading blocks.
    Prefix { blocks: usize },
}

/// The `session` and `prefix-hash` scorers: route requests with the same key to the same worker
/// unless that worker is overloaded. Requests without a key go to the least loaded worker.
#[derive(Debug, Clone, Copy)]
pub struct AffinityScorer {
    affinity: Affinity,
    /// The multiple of the mean load above which requests spill to the next worker; at least 1.
    load_factor: f64,
    /// The current request's affinity key.
    key: Option<u64>,
    /// In-flight sequences above which a worker counts as overloaded for the current request.
    max_load: f64,
}

impl AffinityScorer {
    pub(super) fn new(affinity: Affinity, params: &mut Params) -> Result<Self, PolicyError> {
        Ok(Self {
            affinity,
            load_factor: params.number("overload", 1.0..=100.0, DEFAULT_LOAD_FACTOR)?,
            key: None,
            max_load: 0.0,
        })
    }
}

impl Scorer for AffinityScorer {
    fn name(&self) -> &'static str {
        match self.affinity {
            Affinity::Session { .. } => "session",
            Affinity::Prefix { .. } => "prefix-hash",
        }
    }

    fn prepare(&mut self, ctx: &ScoringContext<'_>) {
        self.key = match self.affinity {
            Affinity::Session { .. } => ctx.request.session_key(),
            Affinity::Prefix { blocks } => prefix_key(ctx.request.hashes, blocks),
        };
        self.max_load = match self.affinity {
            Affinity::Session { hard: true } => f64::MAX,
            _ => load_bound(ctx, self.load_factor),
        };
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

fn load_bound(ctx: &ScoringContext<'_>, load_factor: f64) -> f64 {
    let mean = (ctx.workers.in_flight_total() + 1) as f64 / ctx.workers.len().max(1) as f64;
    (mean * load_factor).ceil().max(MIN_LOAD_BOUND)
}
