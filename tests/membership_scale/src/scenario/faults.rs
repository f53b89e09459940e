//! Fault scenarios: partitions, frozen or slow processes, clock jumps and name conflicts.

use super::{CONVERGENCE_TIMEOUT, Measurement, ScenarioOptions, ScenarioOutcome};
use crate::{MS, SECOND, World, seconds};

fn false_positives(world: &World) -> Measurement {
    Measurement::at_most(
        "false positives",
        world.invariants.false_positives() as f64,
        "",
        0.0,
    )
}

pub(super) fn partition(options: &ScenarioOptions) -> ScenarioOutcome {
    let half = options.nodes / 2;
    partition_and_heal(options, &(0..half).collect::<Vec<_>>())
}

pub(super) fn isolate(options: &ScenarioOptions) -> ScenarioOutcome {
    partition_and_heal(options, &[0])
}

/// Partitions `nodes` from the rest for a minute, then heals the network.
fn partition_and_heal(options: &ScenarioOptions, nodes: &[usize]) -> ScenarioOutcome {
    let mut world = options.converged_world();

    (0..options.nodes).for_each(|node| world.mark_faulty(node));
    nodes.iter().for_each(|node| world.set_group(*node, 1));
    world.network.partition(0, 1);
    world.run(60 * SECOND);
    let unaware = (0..options.nodes)
        .filter(|node| world.views.num_listed(*node) == options.nodes - 1)
        .count();

    world.network.heal();
    let elapsed = options.converge(&mut world, "the heal");
    (0..options.nodes).for_each(|node| world.mark_healthy(node));
    world.run(20 * SECOND);
    options.converge(&mut world, "the idle period");

    let measurements = vec![
        Measurement::at_most("convergence after healing", elapsed, "s", 15.0),
        Measurement::at_most(
            "nodes unaware of the partition after a minute",
            unaware as f64,
            "",
            0.0,
        ),
        false_positives(&world),
    ];
    ScenarioOutcome::from_world(&mut world, measurements)
}

pub(super) fn asymmetric_partition(options: &ScenarioOptions) -> ScenarioOutcome {
    let mut world = options.converged_world();
    let victim = options.nodes - 1;
    world.set_group(victim, 1);

    let mut elapsed = 0.0_f64;
    let mut phase_counts = [0.0; 2];
    for (phase, (from, to)) in [(1, 0), (0, 1)].into_iter().enumerate() {
        let before = world.invariants.false_positives();
        world.mark_faulty(victim);
        world.network.block(from, to);
        world.run(300 * SECOND);
        phase_counts[phase] = (world.invariants.false_positives() - before) as f64;

        world.network.heal();
        elapsed = elapsed.max(options.converge(&mut world, "the partition"));
        world.run(10 * SECOND);
        options.converge(&mut world, "the idle period");
        world.mark_healthy(victim);
    }

    let measurements = vec![
        Measurement::at_most(
            "false positives among peers, outbound blocked",
            phase_counts[0],
            "",
            0.0,
        ),
        Measurement::at_most(
            "false positives among peers, inbound blocked",
            phase_counts[1],
            "",
            0.0,
        ),
        Measurement {
            name: "false positives among peers, total",
            ..false_positives(&world)
        },
        Measurement::at_most("convergence after healing", elapsed, "s", 15.0),
    ];
    ScenarioOutcome::from_world(&mut world, measurements)
}

pub(super) fn freeze(options: &ScenarioOptions) -> ScenarioOutcome {
    let mut world = options.converged_world();
    let frozen = options.nodes / 2;
    world.mark_faulty(frozen);
    world.freeze(frozen);
    let detection_time = world.run_until(60 * SECOND, |world| world.views.listed_by(frozen) == 0);
    let remaining = 60 * SECOND - detection_time.unwrap_or(60 * SECOND);
    world.run(remaining);
    world.thaw(frozen);
    let elapsed = options.converge(&mut world, "the thaw");
    world.mark_healthy(frozen);
    world.run(20 * SECOND);
    options.converge(&mut world, "the idle period");
    let measurements = vec![
        Measurement::at_most("convergence after resuming", elapsed, "s", 5.0),
        Measurement::informational(
            "detection of the frozen node",
            detection_time.map_or(f64::INFINITY, seconds),
            "s",
        ),
        false_positives(&world),
    ];
    ScenarioOutcome::from_world(&mut world, measurements)
}

pub(super) fn name_conflict(options: &ScenarioOptions) -> ScenarioOutcome {
    let mut world = options.converged_world();

    let name = options.nodes;
    let one = options.nodes;
    let two = options.nodes + 1;
    world.start_as(one, name, one, 1);
    world.run(100 * MS);
    world.start_as(two, name, two, 1);

    let elapsed = world.run_until(CONVERGENCE_TIMEOUT, |world| {
        world.name_conflict(one).is_some() != world.name_conflict(two).is_some()
            && world.views.is_converged()
    });
    world.run(20 * SECOND);
    options.converge(&mut world, "the name conflict");
    let num_stopped = [one, two]
        .iter()
        .filter(|slot| world.name_conflict(**slot).is_some())
        .count() as f64;

    let measurements = vec![
        Measurement::at_most(
            "name conflict resolution",
            elapsed.map_or(f64::INFINITY, seconds),
            "s",
            10.0,
        ),
        Measurement::at_most(
            "deviation from exactly one stopped node",
            (num_stopped - 1.0).abs(),
            "",
            0.0,
        ),
        Measurement::informational(
            "duplicate-name notices to the owner",
            world.duplicate_notices as f64,
            "",
        ),
        false_positives(&world),
    ];
    ScenarioOutcome::from_world(&mut world, measurements)
}

pub(super) fn clock_jump(options: &ScenarioOptions) -> ScenarioOutcome {
    let mut world = options.converged_world();
    let victim = options.nodes / 2;
    for offset in [30 * SECOND as i64, -30 * SECOND as i64] {
        world.shift_clock(victim, offset);
        world.run(60 * SECOND);
    }
    let elapsed = options.converge(&mut world, "the jumps");
    let measurements = vec![
        false_positives(&world),
        Measurement::informational("convergence after clock jumps", elapsed, "s"),
    ];
    ScenarioOutcome::from_world(&mut world, measurements)
}

pub(super) fn slow(options: &ScenarioOptions) -> ScenarioOutcome {
    let mut world = options.converged_world();
    let slow = options.nodes / 2;
    world.slow_down(slow, 400 * MS);
    world.run(120 * SECOND);
    world.slow_down(slow, 0);
    options.converge(&mut world, "the end");
    let measurements = vec![false_positives(&world)];
    ScenarioOutcome::from_world(&mut world, measurements)
}
