//! Compares prefill and decode demand with the current replicas.
//!
//! Aggregated workers, which run both phases, are divided fractionally between them. If one phase
//! has no workers, the other phase's workers count as aggregated.

use serde::{Deserialize, Serialize};
use starling_protocol::disagg::WorkerRole;

use super::observation::WorkerObservation;

/// A model's replica counts by role.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub struct ReplicaCounts {
    /// Aggregated workers, which run both phases.
    pub both: u32,
    /// Prefill workers.
    pub prefill: u32,
    /// Decode workers.
    pub decode: u32,
}

/// Fractional, non-negative replica counts per phase.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub struct PhaseReplicas {
    /// Replicas for prefill.
    pub prefill: f64,
    /// Replicas for decode.
    pub decode: f64,
}

impl PhaseReplicas {
    /// Returns the per-phase minimum.
    #[must_use]
    pub fn min(self, other: Self) -> Self {
        Self {
            prefill: self.prefill.min(other.prefill),
            decode: self.decode.min(other.decode),
        }
    }

    /// Returns the per-phase maximum.
    #[must_use]
    pub fn max(self, other: Self) -> Self {
        Self {
            prefill: self.prefill.max(other.prefill),
            decode: self.decode.max(other.decode),
        }
    }
}

impl ReplicaCounts {
    /// Counts healthy workers.
    pub fn from_healthy(workers: &[WorkerObservation]) -> Self {
        Self::from_workers(workers.iter().filter(|worker| worker.healthy))
    }

    /// Counts all workers, including unhealthy ones.
    pub fn from_workers<'a>(workers: impl IntoIterator<Item = &'a WorkerObservation>) -> Self {
        let roles = workers.into_iter().map(|worker| worker.role);
        roles.fold(Self::default(), Self::with_added)
    }

    /// Returns the count across all roles.
    pub fn total(self) -> u32 {
        self.both + self.prefill + self.decode
    }

    /// Returns the count for `role`.
    pub fn count(self, role: WorkerRole) -> u32 {
        match role {
            WorkerRole::Both => self.both,
            WorkerRole::Prefill => self.prefill,
            WorkerRole::Decode => self.decode,
        }
    }

    /// Returns whether any worker is dedicated to prefill or decode.
    pub fn is_disaggregated(self) -> bool {
        self.prefill + self.decode > 0
    }

    /// Adds one replica of `role`.
    #[must_use]
    pub fn with_added(mut self, role: WorkerRole) -> Self {
        *self.count_mut(role) += 1;
        self
    }

    /// Removes one replica of `role`, or returns `None` if there is none.
    #[must_use]
    pub fn with_removed(mut self, role: WorkerRole) -> Option<Self> {
        let count = self.count_mut(role);
        *count = count.checked_sub(1)?;
        Some(self)
    }

    fn count_mut(&mut self, role: WorkerRole) -> &mut u32 {
        match role {
            WorkerRole::Both => &mut self.both,
            WorkerRole::Prefill => &mut self.prefill,
            WorkerRole::Decode => &mut self.decode,
        }
    }

    /// Returns whether each phase has at least `min` dedicated or aggregated workers. Workers
    /// dedicated to the other phase do not count, even if they would run both as a fallback.
    pub fn meets_minimum(self, min: u32) -> bool {
        self.decode + self.both >= min && self.prefill + self.both >= min
    }

    /// Returns the prefill, decode and aggregated counts.
    fn effective_counts(self) -> (f64, f64, f64) {
        let prefill = f64::from(self.prefill);
        let decode = f64::from(self.decode);
        let both = f64::from(self.both);
        // If one phase has no workers, the remaining workers run both.
        if self.prefill + self.both == 0 {
            (0.0, 0.0, decode)
        } else if self.decode + self.both == 0 {
            (0.0, 0.0, prefill)
        } else {
            (prefill, decode, both)
        }
    }

    /// Returns each phase's capacity, dividing aggregated workers to equalize the load ratios.
    pub fn allocate(self, demand: PhaseReplicas) -> PhaseReplicas {
        let (prefill, decode, both) = self.effective_counts();
        let sum = demand.prefill + demand.decode;
        let to_decode = if sum > 0.0 {
            ((demand.decode * (prefill + both) - demand.prefill * decode) / sum).clamp(0.0, both)
        } else {
            both / 2.0
        };
        PhaseReplicas {
            prefill: prefill + both - to_decode,
            decode: decode + to_decode,
        }
    }

    /// Returns demand divided by capacity for the busier phase. The ratio exceeds 1 under overload
    /// and is infinite for demand without workers.
    pub fn load_ratio(self, demand: PhaseReplicas) -> f64 {
        let allocation = self.allocate(demand);
        let ratio = |demand: f64, available: f64| {
            if demand <= 0.0 {
                0.0
            } else {
                demand / available
            }
        };
        ratio(demand.prefill, allocation.prefill).max(ratio(demand.decode, allocation.decode))
    }

    /// Returns the prefill capacity left after serving `decode` demand at `load_ratio`.
    pub fn available_for_prefill(self, decode: f64, load_ratio: f64) -> f64 {
        let (dedicated, other_phase, both) = self.effective_counts();
        dedicated + both - (decode / load_ratio - other_phase).clamp(0.0, both)
    }

    /// Returns the decode capacity left after serving `prefill` demand at `load_ratio`.
    pub fn available_for_decode(self, prefill: f64, load_ratio: f64) -> f64 {
        let (other_phase, dedicated, both) = self.effective_counts();
        dedicated + both - (prefill / load_ratio - other_phase).clamp(0.0, both)
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn demand(prefill: f64, decode: f64) -> PhaseReplicas {
        PhaseReplicas { prefill, decode }
    }

    fn replicas(both: u32, prefill: u32, decode: u32) -> ReplicaCounts {
        ReplicaCounts {
            both,
            prefill,
            decode,
        }
    }

    #[test]
    fn aggregated_workers_are_allocated_by_demand() {
        assert!((replicas(2, 0, 0).load_ratio(demand(1.5, 0.1)) - 0.8).abs() < 1e-9);
        assert!((replicas(1, 1, 1).load_ratio(demand(1.5, 0.5)) - 0.75).abs() < 1e-9);
        assert!(
            (replicas(1, 1, 1).load_ratio(demand(4.0, 0.5)) - 2.0).abs() < 1e-9,
            "prefill gets all aggregated capacity"
        );
        assert!((replicas(0, 1, 3).load_ratio(demand(1.5, 1.5)) - 1.5).abs() < 1e-9);
        assert!(
            (replicas(0, 0, 2).load_ratio(demand(0.5, 1.0)) - 0.75).abs() < 1e-9,
            "decode workers also run prefill"
        );
        assert_eq!(replicas(0, 0, 0).load_ratio(demand(0.0, 0.0)), 0.0);
        assert!(replicas(0, 0, 0).load_ratio(demand(0.1, 0.0)).is_infinite());
    }

    proptest! {
        #[test]
        fn load_ratio_is_monotonic_in_replicas_and_demand(
            (both, prefill, decode) in (0u32..5, 0u32..5, 0u32..5), p in 0.0f64..9.0, d in 0.0f64..9.0,
        ) {
            let replicas = replicas(both, prefill, decode);
            if !replicas.meets_minimum(1) {
                return Ok(());
            }
            let before = replicas.load_ratio(demand(p, d));
            for role in [WorkerRole::Both, WorkerRole::Prefill, WorkerRole::Decode] {
                prop_assert!(replicas.with_added(role).load_ratio(demand(p, d)) <= before + 1e-9);
            }
            prop_assert!(replicas.load_ratio(demand(p + 0.5, d)) >= before - 1e-9);
            let allocation = replicas.allocate(demand(p, d));
            prop_assert!((allocation.prefill + allocation.decode - f64::from(replicas.total())).abs() < 1e-9);
        }
    }
}
