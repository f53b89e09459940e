//! Join scenarios: simultaneous startup, single joins and growth at 100 nodes per second.

use super::{
    CONVERGENCE_TIMEOUT, Measurement, ScenarioOptions, ScenarioOutcome, detection_target,
    traffic_target,
};
use crate::{MS, SECOND, World, seconds};

pub(super) fn start(options: &ScenarioOptions) -> ScenarioOutcome {
    let mut world = options.world();
    world.start_all(options.nodes, SECOND);
    let elapsed = options.converge(&mut world, "the start") + 1.0;
    options.log_progress(&world, "converged");
    world.run(10 * SECOND);
    options.converge(&mut world, "the idle period");
    let measurements = vec![
        Measurement::at_most("time from first startup to convergence", elapsed, "s", 10.0),
        Measurement::at_most(
            "false positives",
            world.invariants.false_positives() as f64,
            "",
            0.0,
        ),
    ];
    ScenarioOutcome::from_world(&mut world, measurements)
}

pub(super) fn join(options: &ScenarioOptions) -> ScenarioOutcome {
    let mut world = options.converged_world();

    let mut propagation_time = 0.0_f64;
    let mut sync_time = 0.0_f64;
    for joiner in options.nodes..options.nodes + 5 {
        world.start(joiner);
        let num_peers = world.live().count() - 1;
        let elapsed = world.run_until(CONVERGENCE_TIMEOUT, |world| {
            world.views.known_by(joiner) == num_peers
        });
        propagation_time = propagation_time.max(elapsed.map_or(f64::INFINITY, seconds));

        let extra_time = options.converge(&mut world, "a join");
        sync_time = sync_time.max(elapsed.map_or(f64::INFINITY, seconds) + extra_time);
        world.run(5 * SECOND);
    }

    let target = if options.nodes <= 10 { 1.0 } else { 3.0 };
    let measurements = vec![
        Measurement::at_most(
            "join propagation, worst of 5",
            propagation_time,
            "s",
            target,
        ),
        Measurement::at_most(
            "convergence after a join, worst of 5",
            sync_time,
            "s",
            target,
        ),
    ];
    ScenarioOutcome::from_world(&mut world, measurements)
}

pub(super) fn growth(options: &ScenarioOptions) -> ScenarioOutcome {
    let mut world = options.world();
    let started_at = std::time::Instant::now();
    for node in 0..options.nodes {
        world.start(node);
        world.run(10 * MS);
        if node % 250 == 249 {
            log_growth(options, &world, node + 1, started_at);
        }
    }

    let last = options.nodes - 1;
    let sync_time = world
        .run_until(CONVERGENCE_TIMEOUT, |world| world.views.is_correct(last))
        .map_or(f64::INFINITY, seconds);
    options.log_progress(&world, "last node has the full member list");
    let propagation_time = sync_time + options.converge(&mut world, "the last join");
    options.log_progress(&world, "converged");

    world.run(20 * SECOND);
    let snapshot = world.traffic_snapshot();
    world.run(20 * SECOND);
    let rates = world.rates_since(&snapshot);
    options.log_progress(&world, "traffic was measured");

    let victim = options.nodes / 2;
    world.kill(victim);
    let detection_time = world
        .run_until(CONVERGENCE_TIMEOUT, |world| {
            world.views.listed_by(victim) == 0
        })
        .map_or(f64::INFINITY, seconds);
    options.converge(&mut world, "the kill");

    let measurements = vec![
        Measurement::at_most(
            "time until the last node has the full member list",
            sync_time,
            "s",
            60.0,
        ),
        Measurement::informational("convergence after the last join", propagation_time, "s"),
        Measurement::at_most(
            "cluster-wide failure detection",
            detection_time,
            "s",
            detection_target(options.nodes),
        ),
        Measurement::at_most(
            "idle UDP traffic, mean per node",
            rates.udp,
            "B/s",
            traffic_target(options.nodes),
        ),
        Measurement::informational("idle UDP traffic, busiest node", rates.max_udp, "B/s"),
        Measurement::informational("idle TCP traffic, mean per node", rates.tcp, "B/s"),
        Measurement::informational(
            "peak UDP traffic of one node in one second",
            rates.peak / 1e3,
            "kB",
        ),
        Measurement::at_most(
            "false positives",
            world.invariants.false_positives() as f64,
            "",
            0.0,
        ),
    ];
    ScenarioOutcome::from_world(&mut world, measurements)
}

/// Logs progress, estimating the remaining time as quadratic in the cluster size.
fn log_growth(
    options: &ScenarioOptions,
    world: &World,
    joined: usize,
    started_at: std::time::Instant,
) {
    let elapsed = started_at.elapsed().as_secs_f64();
    let remaining = elapsed * ((options.nodes as f64 / joined as f64).powi(2) - 1.0);
    options.log_progress(
        world,
        &format!("{joined} joined, {elapsed:.0} s elapsed, about {remaining:.0} s remaining"),
    );
}
