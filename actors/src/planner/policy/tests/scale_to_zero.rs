//! Scaling an idle model to zero, and starting it again for held requests.

use std::time::Duration;

use super::simulated_cluster::{FluidCluster, Workload};
use crate::planner::policy::load_predictor::PredictorKind;
use crate::planner::policy::{AutoscalerConfig, ReplicaCounts};

const AGGREGATED: ReplicaCounts = ReplicaCounts {
    both: 1,
    prefill: 0,
    decode: 0,
};
const DISAGGREGATED: ReplicaCounts = ReplicaCounts {
    both: 0,
    prefill: 1,
    decode: 1,
};

fn cluster(initial_replicas: ReplicaCounts) -> FluidCluster {
    let config = AutoscalerConfig {
        min_replicas: 0,
        initial_replicas,
        // This predictor's forecast only approaches zero.
        predictor: PredictorKind::Trend,
        ..FluidCluster::act_config()
    };
    FluidCluster::new(initial_replicas, config)
}

fn run(cluster: &mut FluidCluster, rate: f64, intervals: u32) {
    for _ in 0..intervals {
        cluster.tick(Workload {
            rate,
            prompt_tokens: 500.0,
            output_tokens: 50.0,
        });
    }
}

#[test]
fn idle_model_scales_to_zero_and_one_request_restarts_it() {
    for replicas in [AGGREGATED, DISAGGREGATED] {
        let mut cluster = cluster(replicas);
        run(&mut cluster, 1.0, 10);
        run(&mut cluster, 0.0, 29);
        assert_eq!(cluster.replicas(), replicas, "within the idle timeout");
        run(&mut cluster, 0.0, 100);
        assert_eq!(cluster.num_processes(), 0, "{:?}", cluster.last_evaluation);
        run(&mut cluster, 0.1, 1);
        run(&mut cluster, 0.0, 20);
        assert_eq!(cluster.replicas(), replicas, "{:?}", cluster.changes);
    }
}

#[test]
fn occasional_requests_keep_the_last_replica() {
    let mut cluster = cluster(AGGREGATED);
    for _ in 0..10 {
        run(&mut cluster, 0.2, 1);
        run(&mut cluster, 0.0, 25);
    }
    assert!(cluster.changes.is_empty(), "{:?}", cluster.changes);
}

#[test]
fn request_during_removal_starts_a_replica_despite_the_cooldown() {
    let mut cluster = cluster(AGGREGATED);
    run(&mut cluster, 0.0, 30);
    assert_eq!(
        (cluster.replicas().total(), cluster.num_processes()),
        (0, 1)
    );
    run(&mut cluster, 0.1, 1);
    run(&mut cluster, 0.0, 2);
    assert_eq!(
        (cluster.replicas().total(), cluster.num_processes()),
        (1, 1)
    );
}

#[test]
fn interrupted_scale_to_zero_restores_the_prefill_worker() {
    let mut cluster = cluster(DISAGGREGATED);
    run(&mut cluster, 0.0, 31);
    assert_eq!(
        (cluster.replicas().prefill, cluster.num_processes()),
        (0, 1)
    );
    run(&mut cluster, 1.0, 10);
    assert_eq!(cluster.replicas(), DISAGGREGATED);
}

#[test]
fn failed_cold_start_is_retried_after_each_cooldown() {
    let mut cluster = cluster(AGGREGATED);
    run(&mut cluster, 0.0, 40);
    cluster.changes.clear();
    cluster.hook_fails = true;
    run(&mut cluster, 0.1, 30);
    let gaps = cluster.changes.windows(2).map(|pair| pair[1].0 - pair[0].0);
    assert_eq!(gaps.collect::<Vec<_>>(), [Duration::from_secs(30); 9]);
}

#[test]
fn held_request_restores_the_phase_that_single_phase_workers_lack() {
    let mut cluster = cluster(DISAGGREGATED);
    cluster.single_phase = true;
    run(&mut cluster, 0.0, 31);
    assert_eq!(
        (cluster.replicas().prefill, cluster.num_processes()),
        (0, 1)
    );
    run(&mut cluster, 0.1, 1);
    assert_eq!(cluster.num_processes(), 2, "despite the cooldown");
    run(&mut cluster, 0.0, 2);
    assert_eq!(cluster.replicas(), DISAGGREGATED);
    run(&mut cluster, 0.0, 100);
    assert_eq!(cluster.num_processes(), 0, "{:?}", cluster.last_evaluation);
}

#[test]
fn unremovable_worker_blocks_neither_scale_down_nor_scale_up() {
    let mut cluster = cluster(ReplicaCounts {
        both: 3,
        ..AGGREGATED
    });
    cluster.unremovable.push(0);
    run(&mut cluster, 0.0, 200);
    assert_eq!(cluster.num_processes(), 1, "{:?}", cluster.changes);
    run(&mut cluster, 40.0, 6);
    assert!(cluster.num_processes() > 1, "{:?}", cluster.changes);
    cluster.unremovable.clear();
    run(&mut cluster, 0.0, 200);
    assert_eq!(cluster.num_processes(), 0, "{:?}", cluster.changes);
}
