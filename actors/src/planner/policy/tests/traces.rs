//! Tests that the autoscaler tracks changing load and converges without flapping.

use std::time::Duration;

use proptest::prelude::*;
use proptest::test_runner::RngSeed;

use super::simulated_cluster::{FluidCluster, Workload};
use crate::planner::policy::load_predictor::PredictorKind;
use crate::planner::policy::{AutoscalerConfig, ReplicaCounts, ScalingAction};

const TWO_AGGREGATED: ReplicaCounts = ReplicaCounts {
    both: 2,
    prefill: 0,
    decode: 0,
};

fn load(rate: f64) -> Workload {
    Workload {
        rate,
        prompt_tokens: 500.0,
        output_tokens: 50.0,
    }
}

/// Returns the replica count after each interval.
fn run(cluster: &mut FluidCluster, trace: impl IntoIterator<Item = Workload>) -> Vec<u32> {
    let counts = trace.into_iter().map(|load| {
        cluster.tick(load);
        cluster.replicas().total()
    });
    counts.collect()
}

/// Counts changes in scaling direction.
fn count_reversals(counts: &[u32]) -> usize {
    let steps = counts
        .windows(2)
        .map(|pair| i64::from(pair[1]) - i64::from(pair[0]))
        .filter(|step| *step != 0);
    let steps: Vec<i64> = steps.collect();
    steps
        .windows(2)
        .filter(|pair| (pair[0] > 0) != (pair[1] > 0))
        .count()
}

fn for_each_predictor(test: impl Fn(AutoscalerConfig)) {
    for predictor in [PredictorKind::Constant, PredictorKind::Trend] {
        test(AutoscalerConfig {
            predictor,
            ..FluidCluster::act_config()
        });
    }
}

#[test]
fn large_fleet_grows_by_a_quarter_at_a_time() {
    let replicas = ReplicaCounts {
        both: 400,
        ..TWO_AGGREGATED
    };
    let config = AutoscalerConfig {
        max_replicas: 1_000,
        ..FluidCluster::act_config()
    };
    let mut cluster = FluidCluster::new(replicas, config);

    let counts = run(&mut cluster, [load(10_000.0); 20]);

    assert_eq!(counts.iter().find(|count| **count > 400), Some(&500));
}

#[test]
fn step_load_scales_up_then_down_after_stabilization() {
    for_each_predictor(|config| {
        let mut cluster = FluidCluster::new(TWO_AGGREGATED, config);
        let counts = run(
            &mut cluster,
            std::iter::repeat_n(load(5.0), 30).chain(std::iter::repeat_n(load(30.0), 60)),
        );
        let last = cluster
            .last_evaluation
            .as_ref()
            .expect("an evaluation")
            .clone();
        assert!(last.load_ratio <= 1.05 && last.load_ratio > 0.5, "{last:?}");
        assert!(
            count_reversals(&counts[20..]) <= 1,
            "only the backlog may cause an overshoot: {counts:?}"
        );
        assert!(
            counts[70..].windows(2).all(|pair| pair[0] == pair[1]),
            "{counts:?}"
        );
        assert!(
            last.metrics.ttft_p50_ms.is_some_and(|ms| ms < 500.0),
            "{last:?}"
        );

        let down = run(&mut cluster, std::iter::repeat_n(load(1.0), 120));
        assert_eq!((down[119], count_reversals(&down)), (1, 0), "{down:?}");
        assert!(
            down[..11].iter().all(|count| *count == counts[89]),
            "scaled down within the stabilization window: {down:?}"
        );
    });
}

#[test]
fn tracks_ramp_without_backlog() {
    for_each_predictor(|config| {
        let mut cluster = FluidCluster::new(TWO_AGGREGATED, config);
        let counts = run(
            &mut cluster,
            (0..120).map(|at| load(5.0 + f64::from(at) * 0.25)),
        );
        assert_eq!(count_reversals(&counts[12..]), 0, "{counts:?}");
        assert!(
            cluster
                .last_evaluation
                .as_ref()
                .is_some_and(|last| last.load_ratio < 1.2),
            "{:?}",
            cluster.last_evaluation
        );
    });
}

#[test]
fn tracks_diurnal_load_without_flapping() {
    for_each_predictor(|config| {
        let mut cluster = FluidCluster::new(TWO_AGGREGATED, config);
        let day =
            |at: i32| load(16.0 - 14.0 * (f64::from(at) / 600.0 * std::f64::consts::TAU).cos());
        let counts = run(&mut cluster, (0..1_200).map(day));
        assert!(count_reversals(&counts) <= 4, "{counts:?}");
        assert!(
            counts.iter().max() >= Some(&4) && counts[590..620].iter().min() <= Some(&2),
            "{counts:?}"
        );
    });
}

#[test]
fn single_interval_bursts_do_not_cause_flapping() {
    for_each_predictor(|config| {
        let mut cluster = FluidCluster::new(TWO_AGGREGATED, config);
        let burst = |at: u32| load(if at % 20 == 10 { 20.0 } else { 8.0 });
        let counts = run(&mut cluster, (0..200).map(burst));
        assert!(
            count_reversals(&counts) <= 1 && counts.iter().max() <= Some(&3),
            "{counts:?}"
        );
    });
}

#[test]
fn waits_for_slow_starting_replicas() {
    let mut cluster = FluidCluster::new(TWO_AGGREGATED, FluidCluster::act_config());
    cluster.startup_intervals = 10;
    let counts = run(&mut cluster, std::iter::repeat_n(load(20.0), 80));
    assert!(count_reversals(&counts) <= 1, "{counts:?}");
    let scales = cluster
        .changes
        .iter()
        .filter(|(_, action)| matches!(action, ScalingAction::Scale { .. }));
    let times: Vec<_> = scales.map(|(at, _)| at.as_secs()).collect();
    assert!(
        times.windows(2).all(|pair| pair[1] - pair[0] >= 100),
        "scaling actions must not overlap: {times:?}"
    );
}

#[test]
fn role_switches_follow_the_bottleneck() {
    let config = AutoscalerConfig {
        can_scale: false,
        max_replicas: 4,
        ..FluidCluster::act_config()
    };
    let mut cluster = FluidCluster::new(
        ReplicaCounts {
            both: 0,
            prefill: 1,
            decode: 3,
        },
        config,
    );

    let prefill_heavy = Workload {
        rate: 10.0,
        prompt_tokens: 1_500.0,
        output_tokens: 10.0,
    };
    let counts = run(&mut cluster, std::iter::repeat_n(prefill_heavy, 40));
    assert_eq!(
        cluster.replicas(),
        ReplicaCounts {
            both: 0,
            prefill: 2,
            decode: 2
        },
        "{:?} {counts:?}",
        cluster.last_evaluation
    );

    let decode_heavy = Workload {
        rate: 10.0,
        prompt_tokens: 100.0,
        output_tokens: 160.0,
    };
    run(&mut cluster, std::iter::repeat_n(decode_heavy, 40));
    assert_eq!(
        cluster.replicas(),
        ReplicaCounts {
            both: 0,
            prefill: 1,
            decode: 3
        },
        "{:?}",
        cluster.last_evaluation
    );
    assert_eq!(cluster.changes.len(), 2, "{:?}", cluster.changes);
}

#[test]
fn last_decode_worker_switches_to_aggregated() {
    let config = AutoscalerConfig {
        can_scale: false,
        ..FluidCluster::act_config()
    };
    let mut cluster = FluidCluster::new(
        ReplicaCounts {
            both: 0,
            prefill: 1,
            decode: 1,
        },
        config,
    );

    run(
        &mut cluster,
        std::iter::repeat_n(
            Workload {
                rate: 8.0,
                prompt_tokens: 1_500.0,
                output_tokens: 5.0,
            },
            40,
        ),
    );

    assert_eq!(
        cluster.replicas(),
        ReplicaCounts {
            both: 1,
            prefill: 1,
            decode: 0
        },
        "{:?}",
        cluster.last_evaluation
    );
}

#[test]
fn compensates_for_workers_slower_than_reported() {
    let mut cluster = FluidCluster::new(TWO_AGGREGATED, FluidCluster::act_config());
    cluster.slowdown = 1.7;
    let counts = run(&mut cluster, std::iter::repeat_n(load(12.0), 500));
    // Trusting the reported speed, the autoscaler removes a replica. The resulting SLO violation
    // makes it add the replica back and keep it.
    assert!(count_reversals(&counts) <= 2, "{counts:?}");
    assert!(
        counts[200..].windows(2).all(|pair| pair[0] == pair[1]),
        "{counts:?}"
    );
}

/// Generates piecewise-constant loads.
fn load_phases() -> impl Strategy<Value = Vec<(u32, Workload)>> {
    let phase = (1u32..30, 0.0f64..60.0, 10.0f64..3_000.0, 2.0f64..400.0);
    proptest::collection::vec(
        phase.prop_map(|(intervals, rate, prompt_tokens, output_tokens)| {
            (
                intervals,
                Workload {
                    rate,
                    prompt_tokens,
                    output_tokens,
                },
            )
        }),
        1..8,
    )
}

proptest! {
    // A fixed seed keeps rare counterexamples from failing unrelated changes.
    #![proptest_config(ProptestConfig { cases: 64, rng_seed: RngSeed::Fixed(7), ..ProptestConfig::default() })]

    #[test]
    fn respects_limits_and_cooldown_and_converges_for_any_load(
        (both, prefill, decode) in (0u32..3, 0u32..4, 1u32..4),
        load_phases in load_phases(),
        startup_intervals in 0u32..6,
        trend in any::<bool>(),
        can_scale in any::<bool>(),
    ) {
        let predictor = if trend { PredictorKind::Trend } else { PredictorKind::Constant };
        let config = AutoscalerConfig { predictor, can_scale, max_replicas: 10, ..FluidCluster::act_config() };
        let mut cluster = FluidCluster::new(ReplicaCounts { both, prefill, decode }, config);
        cluster.startup_intervals = startup_intervals;
        let meets_minimum = |replicas: ReplicaCounts| replicas.meets_minimum(1);
        let mut met_minimum = meets_minimum(cluster.replicas());
        let steady = load_phases.last().map(|(_, load)| *load).expect("at least one load phase");
        let mut counts = Vec::new();
        for (intervals, load) in load_phases.into_iter().chain([(900, steady)]) {
            counts.clear();
            for _ in 0..intervals {
                cluster.tick(load);
                counts.push(cluster.replicas().total());
                prop_assert!(cluster.num_processes() <= 10, "{:?}", cluster.changes);
                prop_assert!(cluster.replicas().total() >= 1);
                prop_assert!(!met_minimum || meets_minimum(cluster.replicas()), "{:?}", cluster.changes);
                met_minimum |= meets_minimum(cluster.replicas());
            }
        }
        let cooldown = config.cooldown();
        // A drain and the stop that follows it are one change.
        let actions: Vec<_> = cluster.changes.iter().filter(|(_, action)| !matches!(action, ScalingAction::Scale { remove, .. } if !remove.is_empty())).collect();
        prop_assert!(actions.windows(2).all(|pair| pair[1].0 - pair[0].0 >= cooldown), "{:?}", cluster.changes);
        // The scaling direction may reverse twice: after a scale-up left pending by the previous
        // load phase, and after the backlog clears.
        prop_assert!(count_reversals(&counts) <= 2, "{:?} {:?}", counts, cluster.last_evaluation);
        let late = |(at, action): &&(Duration, ScalingAction)| {
            let is_scale_down = matches!(action, ScalingAction::Drain { .. }) || matches!(action, ScalingAction::Scale { remove, .. } if !remove.is_empty());
            *at > cluster.now - config.interval * 300 && !is_scale_down
        };
        let late: Vec<_> = cluster.changes.iter().filter(late).collect();
        prop_assert!(late.is_empty(), "did not converge: {:?} {:?}", late, cluster.last_evaluation);
    }
}
