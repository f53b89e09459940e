//! Steady-state scenarios: false positive rate, idle traffic and broadcast latency.

use super::{Measurement, ScenarioOptions, ScenarioOutcome, traffic_target};
use crate::{SECOND, seconds};

/// The target allows one false positive per this many node-hours.
const NODE_HOURS_PER_FALSE_POSITIVE: f64 = 1_000.0;

pub(super) fn steady(options: &ScenarioOptions) -> ScenarioOutcome {
    let mut world = options.converged_world();

    let snapshot = world.traffic_snapshot();
    let before = world.invariants.false_positives();
    for minute in 0..options.minutes {
        world.run(60 * SECOND);
        if minute % 10 == 9 {
            options.log_progress(
                &world,
                &format!(
                    "{} false positives",
                    world.invariants.false_positives() - before
                ),
            );
        }
    }

    let rates = world.rates_since(&snapshot);
    let false_positives = (world.invariants.false_positives() - before) as f64;
    let node_hours = options.nodes as f64 * options.minutes as f64 / 60.0;
    options.converge(&mut world, "the end");

    // Always allow one false positive, since a single event in a short run is not significant.
    let target = (node_hours / NODE_HOURS_PER_FALSE_POSITIVE).max(1.0);
    let measurements = vec![
        Measurement::at_most("false positives", false_positives, "", target.floor()),
        Measurement::informational(
            "false positives per 1,000 node-hours",
            false_positives * NODE_HOURS_PER_FALSE_POSITIVE / node_hours,
            "",
        ),
        Measurement::informational(
            "longest false positive",
            seconds(world.invariants.longest_false_positive(world.now())),
            "s",
        ),
        Measurement::at_most(
            "healthy nodes down at the end",
            world.invariants.falsely_down() as f64,
            "",
            0.0,
        ),
        Measurement::at_most(
            "UDP traffic, mean per node",
            rates.udp,
            "B/s",
            traffic_target(options.nodes),
        ),
        Measurement::informational("UDP traffic, busiest node", rates.max_udp, "B/s"),
        Measurement::informational("TCP traffic, mean per node", rates.tcp, "B/s"),
    ];
    ScenarioOutcome::from_world(&mut world, measurements)
}

pub(super) fn broadcast(options: &ScenarioOptions) -> ScenarioOutcome {
    let mut world = options.converged_world();
    let mut max_latency = 0.0_f64;
    for version in 2..7 {
        let from = world.random_index(options.nodes);
        world.announce(from, version);
        let num_peers = options.nodes - 1;
        let latency = world.run_until(60 * SECOND, |world| {
            world.broadcast_reach(from, version) == num_peers
        });
        max_latency = max_latency.max(latency.map_or(f64::INFINITY, seconds));
        world.run(10 * SECOND);
    }
    options.converge(&mut world, "the end");
    ScenarioOutcome::from_world(
        &mut world,
        vec![Measurement::at_most(
            "record broadcast propagation, worst of 5",
            max_latency,
            "s",
            3.0,
        )],
    )
}
