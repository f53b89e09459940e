//! Decides when to migrate running requests off a slow worker.
//!
//! A worker is overloaded if it has waiting sequences or its step time is [`START_RATIO`] times
//! that of the best target. After [`STABILIZATION_WINDOW`], one request migrates per
//! [`MIGRATION_INTERVAL`] until the overload ends, with hysteresis down to [`STOP_RATIO`]. Targets
//! must have a free batch slot and no waiting sequences.

use std::time::Duration;

use super::table::WorkerSlot;

/// The ratio of source to target step time at which a worker becomes overloaded.
pub const START_RATIO: f64 = 2.0;
/// The ratio below which a worker stops being overloaded.
pub const STOP_RATIO: f64 = 1.3;
/// The smallest step time reduction that justifies a migration.
pub const MIN_GAIN_MS: f64 = 5.0;
/// How long an overload must last, so that one long prefill does not trigger migration.
pub const STABILIZATION_WINDOW: Duration = Duration::from_secs(3);
/// The minimum time between migrations.
pub const MIGRATION_INTERVAL: Duration = Duration::from_millis(500);

/// A worker's predicted step time and load.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct StepEstimate {
    /// The worker's slot in the worker table.
    pub slot: WorkerSlot,
    /// The duration of the next step.
    pub step_ms: f64,
    /// The duration of the next step with one more sequence.
    pub step_ms_with_extra_seq: f64,
    /// Sequences in the batch.
    pub running: u32,
    /// Sequences waiting for a batch slot.
    pub waiting: u32,
    /// Whether the worker can be a migration target.
    pub accepts_migration: bool,
}

/// A proposal to migrate one request.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct RebalancePlan {
    /// The overloaded worker.
    pub source: WorkerSlot,
    /// The fastest available worker.
    pub target: WorkerSlot,
    /// The source's current step time.
    pub source_step_ms: f64,
    /// The target's step time including the migrated request.
    pub target_step_ms: f64,
}

/// Detects sustained overload and rate-limits migrations.
#[derive(Debug, Default)]
pub struct Rebalancer {
    /// Indexed by slot.
    overloaded_since: Vec<Option<Duration>>,
    last_migration: Option<Duration>,
}

impl Rebalancer {
    /// Returns a migration off the slowest overloaded worker, if one is due.
    pub fn evaluate(&mut self, estimates: &[StepEstimate], now: Duration) -> Option<RebalancePlan> {
        let num_slots = estimates.iter().map(|estimate| estimate.slot + 1).max();
        self.overloaded_since.resize(num_slots.unwrap_or(0), None);

        let mut worst: Option<RebalancePlan> = None;
        for estimate in estimates {
            let plan =
                best_target(estimates, estimate).filter(|plan| self.is_overloaded(estimate, plan));
            let overloaded_since = &mut self.overloaded_since[estimate.slot];
            let Some(plan) = plan else {
                *overloaded_since = None;
                continue;
            };

            let is_sustained =
                now.saturating_sub(*overloaded_since.get_or_insert(now)) >= STABILIZATION_WINDOW;
            if is_sustained && worst.is_none_or(|worst| plan.source_step_ms > worst.source_step_ms)
            {
                worst = Some(plan);
            }
        }

        let elapsed = self.last_migration.map(|last| now.saturating_sub(last));
        if worst.is_none() || elapsed.is_some_and(|elapsed| elapsed < MIGRATION_INTERVAL) {
            return None;
        }

        self.last_migration = Some(now);
        worst
    }

    fn is_overloaded(&self, estimate: &StepEstimate, plan: &RebalancePlan) -> bool {
        let min_ratio = if self.overloaded_since[estimate.slot].is_some() {
            STOP_RATIO
        } else {
            START_RATIO
        };
        let has_backlog = estimate.waiting > 0;
        estimate.running > 1
            && (has_backlog
                || (plan.source_step_ms >= plan.target_step_ms * min_ratio
                    && plan.source_step_ms - plan.target_step_ms >= MIN_GAIN_MS))
    }
}

fn best_target(estimates: &[StepEstimate], source: &StepEstimate) -> Option<RebalancePlan> {
    let others = estimates
        .iter()
        .filter(|other| other.slot != source.slot && other.accepts_migration && other.waiting == 0);
    let target = others.min_by(|a, b| {
        a.step_ms_with_extra_seq
            .total_cmp(&b.step_ms_with_extra_seq)
    })?;
    Some(RebalancePlan {
        source: source.slot,
        target: target.slot,
        source_step_ms: source.step_ms,
        target_step_ms: target.step_ms_with_extra_seq,
    })
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn estimate(slot: WorkerSlot, running: u32) -> StepEstimate {
        let step = |running: u32| 8.0 + 4.0 * f64::from(running);
        StepEstimate {
            slot,
            step_ms: step(running),
            step_ms_with_extra_seq: step(running + 1),
            running,
            waiting: 0,
            accepts_migration: running < 16,
        }
    }

    fn millis(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    #[test]
    fn migrates_one_request_at_a_time_until_stop_ratio() {
        let mut rebalancer = Rebalancer::default();
        let mut running = [12u32, 1];
        let mut migration_times = Vec::new();
        for tick in 0..100u64 {
            let estimates = [estimate(0, running[0]), estimate(1, running[1])];
            if let Some(plan) = rebalancer.evaluate(&estimates, millis(tick * 100)) {
                assert_eq!((plan.source, plan.target), (0, 1));
                running = [running[0] - 1, running[1] + 1];
                migration_times.push(tick * 100);
            }
        }
        assert_eq!(running, [8, 5], "40 ms vs. 32 ms is below the stop ratio");
        assert!(migration_times[0] >= 3_000, "{migration_times:?}");
        assert!(
            migration_times
                .windows(2)
                .all(|pair| pair[1] - pair[0] >= 500),
            "{migration_times:?}"
        );
    }

    #[test]
    fn small_or_transient_imbalance_is_ignored() {
        let mut rebalancer = Rebalancer::default();
        for tick in 0..100u64 {
            assert_eq!(
                rebalancer.evaluate(&[estimate(0, 7), estimate(1, 3)], millis(tick * 100)),
                None,
                "36 ms vs. 24 ms is below the start ratio"
            );
        }
        for tick in 100..200u64 {
            // Periodic long prefills.
            let busy = StepEstimate {
                step_ms: if tick % 20 < 10 { 400.0 } else { 16.0 },
                ..estimate(0, 2)
            };
            assert_eq!(
                rebalancer.evaluate(&[busy, estimate(1, 1)], millis(tick * 100)),
                None
            );
        }
    }

    #[test]
    fn backlog_triggers_migration_unless_target_is_full() {
        let backlogged = StepEstimate {
            waiting: 3,
            ..estimate(0, 16)
        };
        let mut rebalancer = Rebalancer::default();
        let slow = StepEstimate {
            step_ms: 60.0,
            step_ms_with_extra_seq: 64.0,
            ..estimate(1, 4)
        };

        let plans: Vec<_> = (0..40u64)
            .filter_map(|tick| rebalancer.evaluate(&[backlogged, slow], millis(tick * 100)))
            .collect();
        assert!(
            !plans.is_empty(),
            "a backlog should trigger migration even to a slow target"
        );

        let mut rebalancer = Rebalancer::default();
        let full = estimate(1, 16);
        assert!((0..40u64).all(|tick| {
            rebalancer
                .evaluate(&[backlogged, full], millis(tick * 100))
                .is_none()
        }));
    }

    proptest! {
        #[test]
        fn migrations_have_valid_targets_and_respect_interval(
            samples in proptest::collection::vec((1u64..400, proptest::collection::vec((0u32..20, 0u32..3), 1..6)), 1..80),
        ) {
            let mut rebalancer = Rebalancer::default();
            let mut now = 0;
            let mut last_migration = None;
            for (elapsed_ms, workers) in samples {
                now += elapsed_ms;
                let estimates: Vec<StepEstimate> = workers
                    .iter()
                    .enumerate()
                    .map(|(slot, (running, waiting))| StepEstimate { waiting: *waiting, ..estimate(slot, *running) })
                    .collect();
                let Some(plan) = rebalancer.evaluate(&estimates, millis(now)) else { continue };
                let target = estimates[plan.target];
                prop_assert!(plan.source != plan.target && target.accepts_migration && target.waiting == 0 && estimates[plan.source].running > 1);
                prop_assert!(last_migration.is_none_or(|last_migration| now - last_migration >= 500));
                last_migration = Some(now);
            }
        }
    }
}
