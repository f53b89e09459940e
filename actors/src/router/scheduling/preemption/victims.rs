//! Chooses the running requests that must make room for a waiting one.
//!
//! A request may preempt one of lower priority. At equal priority it may preempt another tenant
//! that holds clearly more than its own, by dominant resource fairness (Ghodsi et al., 2011): a
//! tenant's share is the larger of its fractions of the sequence slots and of the KV blocks, divided
//! by its weight. The other tenant is never left with the smaller share, so two tenants cannot
//! preempt each other in turn.

use std::cmp::Reverse;
use std::collections::HashMap;

use crate::router::request::ReservationId;
use crate::router::scheduling::ledger::{Claim, Holdings, Resources};

/// A tenant is preempted only while it holds more than this multiple of the waiting tenant's share.
/// Shares fluctuate as requests end, and fair queueing evens that out at no cost.
const MIN_SHARE_RATIO: f64 = 1.5;

/// A request that may be preempted.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Candidate<'a> {
    pub(crate) id: ReservationId,
    pub(crate) claim: &'a Claim,
    /// Whether the request has produced output, and so has work to lose.
    pub(crate) has_started: bool,
}

/// The easiest victims, which tell without a search that a claim has none.
#[derive(Debug, Default)]
pub(crate) struct VictimRanks {
    lowest_priority: Option<i32>,
    largest_share: f64,
}

/// The tenants' shares of the workers, as they will be after the preemptions planned so far.
#[derive(Debug)]
pub(crate) struct TenantShares {
    pub(crate) capacity: Resources,
    pub(crate) holdings: Holdings,
}

impl TenantShares {
    pub(crate) fn rank<'a>(&self, preemptible: impl Iterator<Item = &'a Claim>) -> VictimRanks {
        preemptible.fold(VictimRanks::default(), |ranks, claim| VictimRanks {
            lowest_priority: ranks.lowest_priority.max(Some(claim.priority)),
            largest_share: ranks.largest_share.max(self.share(claim, self.held(claim))),
        })
    }

    /// Returns `false` if [`Self::select_victims`] cannot succeed on any worker.
    pub(crate) fn may_preempt(&self, claim: &Claim, ranks: &VictimRanks) -> bool {
        ranks.lowest_priority > Some(claim.priority)
            || (self.holdings.has_other_than(&claim.tenant)
                && ranks.largest_share > MIN_SHARE_RATIO * self.share(claim, self.held(claim)))
    }

    /// Returns the candidates whose preemption frees `shortfall` for `claim`, or `None` if the claim
    /// does not outrank enough of them. `claim` must not have been acquired.
    pub(crate) fn select_victims<'a>(
        &self,
        claim: &Claim,
        mut shortfall: Resources,
        mut candidates: Vec<Candidate<'a>>,
    ) -> Option<Vec<Candidate<'a>>> {
        let own = self.held(claim);
        let share_before = self.share(claim, own);
        let share_after = self.share(claim, own.plus(claim.resources));

        // Requests that have not started go first, because they would take any room that is freed.
        candidates.retain(|other| other.claim.priority >= claim.priority);
        candidates.sort_by_cached_key(|other| {
            let share = self.share(other.claim, self.held(other.claim));
            // Non-negative floats sort like their bit patterns.
            let rank = (other.claim.priority, share.to_bits(), other.id);
            (other.has_started, Reverse(rank))
        });

        let mut victims = Vec::new();
        let mut remaining = HashMap::new();
        for candidate in candidates {
            if shortfall.is_zero() {
                break;
            }

            let other = candidate.claim;
            let held = remaining.entry(&other.tenant).or_insert(self.held(other));
            let is_over_share = other.tenant != claim.tenant
                && self.share(other, *held) > MIN_SHARE_RATIO * share_before
                && self.share(other, held.minus(other.resources)) >= share_after;
            if other.priority > claim.priority || is_over_share {
                *held = held.minus(other.resources);
                shortfall = shortfall.minus(other.resources);
                victims.push(candidate);
            }
        }
        shortfall.is_zero().then_some(victims)
    }

    fn held(&self, claim: &Claim) -> Resources {
        self.holdings.of(&claim.tenant)
    }

    fn share(&self, claim: &Claim, held: Resources) -> f64 {
        // A capacity of zero is unknown.
        let fraction = |held: u64, capacity: u64| match capacity {
            0 => 0.0,
            _ => held as f64 / capacity as f64,
        };
        let sequences = fraction(held.sequences, self.capacity.sequences);
        let blocks = fraction(held.blocks, self.capacity.blocks);
        sequences.max(blocks) / f64::from(claim.weight)
    }
}
