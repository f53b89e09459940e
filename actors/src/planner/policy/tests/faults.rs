//! Autoscaler behavior under missing metrics, hook failures and external changes.

use std::collections::BTreeMap;
use std::time::Duration;

use starling_ids::NodeId;
use starling_protocol::disagg::WorkerRole;

use super::simulated_cluster::{FluidCluster, Workload, idle_worker};
use crate::planner::policy::{
    Autoscaler, AutoscalerConfig, CounterSnapshot, DeltaTracker, DrainState, PlannerMode,
    ReplicaCounts, ScalingAction,
};
use crate::router::stats::traffic::TrafficCounters;

const BUSY: Workload = Workload {
    rate: 30.0,
    prompt_tokens: 500.0,
    output_tokens: 50.0,
};
const IDLE: Workload = Workload {
    rate: 0.0,
    prompt_tokens: 500.0,
    output_tokens: 50.0,
};

fn replicas(both: u32, prefill: u32, decode: u32) -> ReplicaCounts {
    ReplicaCounts {
        both,
        prefill,
        decode,
    }
}

#[test]
fn scales_to_minimum_when_idle_and_ignores_missing_metrics_and_outliers() {
    let mut cluster = FluidCluster::new(replicas(4, 0, 0), FluidCluster::act_config());
    for _ in 0..100 {
        let evaluation = cluster.tick(IDLE);
        assert!(
            evaluation.load_ratio.is_finite() && evaluation.metrics.forecast == 0.0,
            "{evaluation:?}"
        );
    }
    assert_eq!(
        cluster.replicas(),
        replicas(1, 0, 0),
        "{:?}",
        cluster.last_evaluation
    );

    let mut cluster = FluidCluster::new(replicas(4, 0, 0), FluidCluster::act_config());
    for _ in 0..100 {
        let mut observation = cluster.simulate_interval(IDLE);
        observation
            .missing
            .push("failed to get metrics from router a".to_owned());
        cluster.evaluate(&observation);
    }
    assert!(cluster.changes.is_empty(), "{:?}", cluster.changes);
    assert!(
        cluster
            .last_evaluation
            .is_some_and(|last| last.decision.reason.contains("router a"))
    );

    // A single outlier must not trigger scaling.
    let mut cluster = FluidCluster::new(replicas(2, 0, 0), FluidCluster::act_config());
    for tick in 0..40 {
        let mut observation = cluster.simulate_interval(Workload { rate: 8.0, ..BUSY });
        if tick == 20 {
            observation.traffic.arrivals = 5_000;
            observation.traffic.prompt_tokens = 2_500_000;
        }
        cluster.evaluate(&observation);
    }

    let scaled = cluster
        .changes
        .iter()
        .any(|(_, action)| matches!(action, ScalingAction::Scale { .. }));
    assert!(!scaled, "{:?}", cluster.changes);
}

#[test]
fn does_not_scale_down_while_a_latency_target_is_missed() {
    let light = Workload { rate: 2.0, ..BUSY };
    for has_sick_worker in [false, true] {
        let config = FluidCluster::act_config();
        let slow_itl_ms = 10.0 * config.itl_ms;
        let mut cluster = FluidCluster::new(replicas(4, 0, 0), config);

        for _ in 0..100 {
            let mut observation = cluster.simulate_interval(light);
            for _ in 0..if has_sick_worker { 100 } else { 0 } {
                observation.traffic.itl.record(slow_itl_ms);
            }
            cluster.evaluate(&observation);
        }

        assert_eq!(cluster.replicas().total() >= 4, has_sick_worker);
    }
}

#[test]
fn respects_max_replicas_and_backs_off_when_hook_fails() {
    let config = AutoscalerConfig {
        max_replicas: 4,
        ..FluidCluster::act_config()
    };
    let mut cluster = FluidCluster::new(replicas(0, 2, 2), config);
    cluster.hook_fails = true;
    let decode_heavy = Workload {
        rate: 30.0,
        prompt_tokens: 50.0,
        output_tokens: 60.0,
    };

    for _ in 0..60 {
        cluster.tick(decode_heavy);
        assert!(cluster.num_processes() <= 4);
    }
    assert_eq!(
        cluster.replicas(),
        replicas(0, 1, 3),
        "{:?}",
        cluster.last_evaluation
    );

    // A failing hook is retried with exponential backoff.
    let mut cluster = FluidCluster::new(replicas(1, 0, 0), config);
    cluster.hook_fails = true;
    for _ in 0..300 {
        cluster.tick(BUSY);
    }
    let times: Vec<u64> = cluster.changes.iter().map(|(at, _)| at.as_secs()).collect();
    assert!((4..=12).contains(&times.len()), "{times:?}");
    assert!(
        times.windows(2).all(|pair| pair[1] - pair[0] >= 30),
        "{times:?}"
    );

    cluster.hook_fails = false;
    (0..140).for_each(|_| drop(cluster.tick(BUSY)));
    assert_eq!(cluster.replicas().total(), 4);
}

#[test]
fn pending_action_blocks_others_until_timeout() {
    let mut cluster = FluidCluster::new(replicas(1, 0, 0), FluidCluster::act_config());
    cluster.startup_intervals = 1_000;
    for _ in 0..40 {
        cluster.tick(Workload { rate: 12.0, ..BUSY });
    }
    assert_eq!(
        cluster.changes.len(),
        2,
        "the first action should time out after 30 intervals: {:?}",
        cluster.changes
    );
    let between = cluster.changes[1].0 - cluster.changes[0].0;
    assert!(between >= cluster.config.action_timeout(), "{between:?}");
}

#[test]
fn backlog_triggers_scale_up_without_completions() {
    let config = FluidCluster::act_config();
    let mut autoscaler = Autoscaler::new(config, Duration::ZERO);
    let mut desired = replicas(1, 0, 0);

    for tick in 1..12u32 {
        let mut traffic = TrafficCounters {
            queue_depth: tick * 40,
            ..TrafficCounters::default()
        };
        // The arrival rate is low and constant, but no request completes.
        (0..40).for_each(|_| traffic.record_arrival(500));

        let mut worker = idle_worker(0, WorkerRole::Both);
        worker.running = 60;
        worker.queued_tokens = u64::from(tick) * 4_000;
        let observation = crate::planner::policy::Observation {
            window: config.interval,
            traffic,
            missing: Vec::new(),
            draining: Vec::new(),
            paused: Vec::new(),
            has_held_requests: false,
            workers: vec![worker],
            block_size: 16,
        };
        desired = autoscaler
            .evaluate(&observation, config.interval * tick)
            .desired;
    }

    assert!(desired.total() > 1, "{desired:?}");
}

#[test]
fn external_scale_up_is_counted_and_starts_cooldown() {
    let mut cluster = FluidCluster::new(
        replicas(1, 0, 0),
        AutoscalerConfig {
            mode: PlannerMode::Advise,
            ..FluidCluster::act_config()
        },
    );
    for _ in 0..10 {
        cluster.tick(Workload { rate: 30.0, ..BUSY });
    }
    assert!(
        cluster
            .last_evaluation
            .as_ref()
            .is_some_and(|last| last.desired.total() > 1),
        "{:?}",
        cluster.last_evaluation
    );

    cluster.scale_up_to(replicas(5, 0, 0), 0);
    for tick in 0..30 {
        let evaluation = cluster.tick(Workload { rate: 30.0, ..BUSY });
        assert!(
            evaluation.current.total() == 5 && evaluation.desired.total().abs_diff(5) <= 1,
            "{evaluation:?}"
        );
        assert!(
            tick >= 3
                || (!evaluation.cooldown_remaining.is_zero() && evaluation.desired.total() == 5),
            "{evaluation:?}"
        );
    }

    assert!(
        cluster.changes.is_empty(),
        "advise mode must not apply changes"
    );
}

#[test]
fn concurrent_planners_respect_cooldown() {
    let config = AutoscalerConfig {
        can_scale: false,
        ..FluidCluster::act_config()
    };
    let mut cluster = FluidCluster::new(replicas(0, 1, 3), config);
    let mut other = Autoscaler::new(config, Duration::ZERO);
    let mut changes = Vec::new();

    for tick in 0..120 {
        let prefill_heavy = Workload {
            rate: 10.0,
            prompt_tokens: 1_500.0,
            output_tokens: 10.0,
        };
        let decode_heavy = Workload {
            rate: 10.0,
            prompt_tokens: 100.0,
            output_tokens: 160.0,
        };
        let observation = cluster.simulate_interval(if tick % 60 < 30 {
            prefill_heavy
        } else {
            decode_heavy
        });

        let before = cluster.replicas();
        // The second planner observes the first one's changes an interval late.
        cluster.evaluate(&observation);
        let after = cluster.replicas();
        let evaluation = other.evaluate(&observation, cluster.now);
        if before == after && other.should_apply(&evaluation.decision.action) {
            other.on_action_failed(cluster.now);
            changes.push((cluster.now, evaluation.decision.action));
        }
    }

    changes.extend(cluster.changes.clone());
    changes.sort_by_key(|(at, _)| *at);
    assert!(
        changes
            .windows(2)
            .all(|pair| pair[1].0 - pair[0].0 >= config.cooldown()),
        "{changes:?}"
    );
}

#[test]
fn repeated_evaluation_is_idempotent() {
    let mut cluster = FluidCluster::new(
        replicas(0, 1, 3),
        AutoscalerConfig {
            can_scale: false,
            ..FluidCluster::act_config()
        },
    );
    let prefill_heavy = Workload {
        rate: 10.0,
        prompt_tokens: 1_500.0,
        output_tokens: 10.0,
    };
    while cluster.changes.is_empty() {
        cluster.tick(prefill_heavy);
    }
    let observation = cluster.simulate_interval(prefill_heavy);
    let first = cluster.evaluate(&observation);
    let second = cluster.evaluate(&observation);
    assert_eq!(
        (first.decision.action, second.decision.action),
        (ScalingAction::Hold, ScalingAction::Hold)
    );
}

#[test]
fn drained_worker_removal_is_retried_until_it_succeeds() {
    let mut cluster = FluidCluster::new(replicas(3, 0, 0), FluidCluster::act_config());
    cluster.hook_fails = true;
    (0..60).for_each(|_| drop(cluster.tick(IDLE)));
    let removals: Vec<_> = cluster
        .changes
        .iter()
        .filter_map(|(_, action)| match action {
            ScalingAction::Scale { desired, remove } => Some((desired.total(), remove.len())),
            _ => None,
        })
        .collect();
    assert!(
        removals.len() >= 2 && removals.iter().all(|removal| *removal == (2, 1)),
        "{removals:?}"
    );
    cluster.hook_fails = false;
    (0..200).for_each(|_| drop(cluster.tick(IDLE)));
    assert_eq!(
        (cluster.replicas(), cluster.num_processes()),
        (replicas(1, 0, 0), 1)
    );
}

/// Returns a cluster in which one of two workers has just been drained.
fn cluster_with_drained_worker() -> FluidCluster {
    let mut cluster = FluidCluster::new(replicas(2, 0, 0), FluidCluster::act_config());
    let is_drain = |action| matches!(action, ScalingAction::Drain { .. });
    assert!((0..100).any(|_| is_drain(cluster.tick(IDLE).decision.action)));
    cluster
}

#[test]
fn restarted_drained_worker_is_not_removed() {
    let mut cluster = cluster_with_drained_worker();
    let mut observation = cluster.simulate_interval(IDLE);
    let restarted = crate::planner::policy::WorkerObservation {
        id: observation.draining.remove(0).id,
        incarnation: starling_ids::Incarnation(2),
        ..idle_worker(0, WorkerRole::Both)
    };
    observation.workers.push(restarted);
    let evaluation = cluster.evaluate(&observation);
    assert_eq!(
        (evaluation.decision.action, evaluation.current.total()),
        (ScalingAction::Hold, 2)
    );
}

#[test]
fn new_leader_removes_drained_worker_without_router_metrics() {
    let mut cluster = cluster_with_drained_worker();
    cluster.autoscaler = Autoscaler::new(cluster.config, cluster.now);
    let mut observation = cluster.simulate_interval(IDLE);
    observation
        .missing
        .push("the old leader is down".to_owned());
    cluster.evaluate(&observation);
    assert_eq!(
        (cluster.replicas().total(), cluster.num_processes()),
        (1, 1)
    );
}

#[test]
fn busy_and_manually_drained_workers_are_not_removed() {
    for state in [DrainState::InProgress, DrainState::External] {
        let mut cluster = cluster_with_drained_worker();
        for _ in 0..100 {
            let mut observation = cluster.simulate_interval(IDLE);
            observation.draining[0].state = state;
            cluster.evaluate(&observation);
        }
        assert_eq!(cluster.changes.len(), 1, "{:?}", cluster.changes);
    }
}

#[test]
fn acknowledged_removal_is_repeated_while_the_worker_runs() {
    let mut cluster = cluster_with_drained_worker();
    let draining = cluster.simulate_interval(IDLE).draining;
    for _ in 0..=crate::planner::policy::config::ACTION_TIMEOUT_INTERVALS {
        let mut observation = cluster.simulate_interval(IDLE);
        observation.draining.clone_from(&draining);
        cluster.evaluate(&observation);
    }
    let [_drain, first, second] = &cluster.changes[..] else {
        panic!("{:?}", cluster.changes);
    };
    assert_eq!(first.1, second.1);
    assert_eq!(second.0 - first.0, cluster.config.action_timeout());
}

#[test]
fn failing_removal_does_not_block_scale_up() {
    let mut cluster = cluster_with_drained_worker();
    cluster.hook_fails = true;
    (0..60).for_each(|_| drop(cluster.tick(IDLE)));
    cluster.hook_fails = false;
    (0..4).for_each(|_| drop(cluster.tick(BUSY)));
    assert_eq!(
        (cluster.replicas().total(), cluster.num_processes()),
        (2, 3)
    );
}

#[test]
fn delta_tracker_handles_restarts_and_missing_routers() {
    let router = NodeId::new("r").expect("name");
    let snapshot = |epoch: u64, arrivals: u64, prefilled: u64| {
        let mut worker = idle_worker(0, WorkerRole::Both);
        worker.prefilled = prefilled;
        let traffic = TrafficCounters {
            epoch,
            arrivals,
            ..TrafficCounters::default()
        };
        CounterSnapshot {
            routers: BTreeMap::from([(router.clone(), Some(traffic))]),
            workers: vec![worker],
            draining: Vec::new(),
            paused: Vec::new(),
            has_held_requests: false,
            block_size: 16,
        }
    };

    let mut tracker = DeltaTracker::default();
    let at = Duration::from_secs;
    assert_eq!(
        tracker.update(snapshot(1, 500, 9_000), at(10)),
        None,
        "nothing to compare with"
    );

    let observation = tracker
        .update(snapshot(1, 520, 9_400), at(20))
        .expect("an interval has elapsed");
    assert_eq!(
        (
            observation.traffic.arrivals,
            observation.workers[0].prefilled,
            observation.window
        ),
        (20, 400, at(10))
    );

    assert_eq!(
        tracker.update(snapshot(1, 520, 9_400), at(20)),
        None,
        "no time has passed"
    );

    let observation = tracker
        .update(snapshot(2, 7, 30), at(30))
        .expect("an interval has elapsed");
    assert_eq!(
        (
            observation.traffic.arrivals,
            observation.workers[0].prefilled
        ),
        (7, 30),
        "both counters were reset"
    );

    let unresponsive = CounterSnapshot {
        routers: BTreeMap::from([(router.clone(), None)]),
        ..snapshot(2, 7, 30)
    };
    assert_eq!(
        tracker
            .update(unresponsive, at(40))
            .expect("an interval has elapsed")
            .missing
            .len(),
        1
    );

    let mut two_routers = snapshot(2, 8, 31);
    two_routers.routers.insert(
        NodeId::new("s").expect("name"),
        Some(TrafficCounters {
            arrivals: 1_000,
            ..TrafficCounters::default()
        }),
    );
    let observation = tracker
        .update(two_routers, at(50))
        .expect("an interval has elapsed");
    assert_eq!(
        (observation.traffic.arrivals, observation.missing.len()),
        (0, 2),
        "neither router has a baseline"
    );
}

#[test]
fn batch_on_schedule_is_no_demand_but_keeps_its_model_from_being_idle() {
    let snapshot = |batch_seqs| {
        let mut worker = idle_worker(0, WorkerRole::Both);
        (worker.running, worker.blocks_pinned) = (200, 8_000);
        let counters = TrafficCounters {
            batch_seqs,
            ..TrafficCounters::default()
        };
        CounterSnapshot {
            routers: BTreeMap::from([(NodeId::new("r").unwrap(), Some(counters))]),
            workers: vec![worker],
            draining: Vec::new(),
            paused: Vec::new(),
            has_held_requests: false,
            block_size: 16,
        }
    };

    let mut tracker = DeltaTracker::default();
    tracker.update(snapshot(0), Duration::ZERO);
    for (secs, batch_seqs, load) in [
        (1, 0, (200, 8_000)),
        (2, 150, (50, 2_000)),
        (3, 200, (0, 0)),
    ] {
        let observation = tracker
            .update(snapshot(batch_seqs), Duration::from_secs(secs))
            .unwrap();
        let worker = &observation.workers[0];
        assert_eq!((worker.running, worker.blocks_pinned), load);
        assert!(!observation.is_idle());
    }
}

#[test]
fn saturated_decode_pool_grows_under_bursty_arrivals() {
    let mut cluster = FluidCluster::new(
        replicas(0, 2, 2),
        AutoscalerConfig {
            can_scale: false,
            ..FluidCluster::act_config()
        },
    );

    for interval in 0..12 {
        let mut observation = cluster.simulate_interval(Workload {
            rate: 5.0,
            prompt_tokens: 20.0,
            output_tokens: 500.0,
        });
        observation.traffic.queue_depth = 4;
        // Closed-loop clients finish together, so every other interval has no arrivals.
        observation.traffic.arrivals *= interval % 2 * 2;
        observation.traffic.prompt_tokens *= interval % 2 * 2;
        cluster.evaluate(&observation);
    }

    assert_eq!(
        cluster.replicas().decode,
        3,
        "{:?}",
        cluster.last_evaluation
    );
}

#[test]
fn paused_workers_are_not_replaced() {
    let mut cluster = FluidCluster::new(replicas(2, 0, 0), FluidCluster::act_config());
    for _ in 0..100 {
        let mut observation = cluster.simulate_interval(BUSY);
        observation.paused = observation
            .workers
            .drain(..)
            .map(|worker| worker.id)
            .collect();
        cluster.evaluate(&observation);
    }
    assert!(cluster.changes.is_empty(), "{:?}", cluster.changes);
}
