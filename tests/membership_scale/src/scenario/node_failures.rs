//! Node failure scenarios: single and mass crashes, mass restart and graceful leave.

use super::{CONVERGENCE_TIMEOUT, Measurement, ScenarioOptions, ScenarioOutcome, detection_target};
use crate::{MS, SECOND, seconds};

pub(super) fn kill(options: &ScenarioOptions) -> ScenarioOutcome {
    let mut world = options.converged_world();

    let mut detection_time = 0.0_f64;
    let mut rejoin_time = 0.0_f64;
    for round in 0..5 {
        let victim = (options.nodes / 2 + round) % options.nodes;
        world.kill(victim);
        let elapsed = world.run_until(CONVERGENCE_TIMEOUT, |world| {
            world.views.listed_by(victim) == 0
        });
        detection_time = detection_time.max(elapsed.map_or(f64::INFINITY, seconds));
        options.converge(&mut world, "a kill");
        world.run(2 * SECOND);

        world.start(victim);
        rejoin_time = rejoin_time.max(options.converge(&mut world, "a restart"));
        world.run(3 * SECOND);
    }

    let measurements = vec![
        Measurement::at_most(
            "cluster-wide failure detection, worst of 5",
            detection_time,
            "s",
            detection_target(options.nodes),
        ),
        Measurement::informational("convergence after restart", rejoin_time, "s"),
        Measurement::informational(
            "false positives",
            world.invariants.false_positives() as f64,
            "",
        ),
    ];
    ScenarioOutcome::from_world(&mut world, measurements)
}

pub(super) fn kill_half(options: &ScenarioOptions) -> ScenarioOutcome {
    let mut world = options.converged_world();
    for victim in 0..options.nodes / 2 {
        world.kill(victim);
    }
    let elapsed = options.converge(&mut world, "the kill");
    world.run(10 * SECOND);
    options.converge(&mut world, "the idle period");
    let measurements = vec![
        Measurement::at_most(
            "cluster-wide detection of all failures",
            elapsed,
            "s",
            detection_target(options.nodes),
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

pub(super) fn restart(options: &ScenarioOptions) -> ScenarioOutcome {
    let mut world = options.converged_world();
    let restarted = 20.min(options.nodes / 2);
    for victim in 0..restarted {
        world.kill(options.nodes - 1 - victim);
    }
    world.run(300 * MS);
    for victim in 0..restarted {
        world.start(options.nodes - 1 - victim);
    }
    let elapsed = options.converge(&mut world, "the restarts");
    world.run(30 * SECOND);
    options.converge(&mut world, "the idle period");
    let measurements = vec![
        Measurement::at_most("convergence after restart", elapsed, "s", 5.0),
        Measurement::at_most(
            "false positives",
            world.invariants.false_positives() as f64,
            "",
            0.0,
        ),
    ];
    ScenarioOutcome::from_world(&mut world, measurements)
}

pub(super) fn leave(options: &ScenarioOptions) -> ScenarioOutcome {
    let mut world = options.converged_world();
    let leaver = options.nodes / 2;
    world.leave(leaver);
    let elapsed = world
        .run_until(CONVERGENCE_TIMEOUT, |world| {
            world.views.listed_by(leaver) == 0
        })
        .map_or(f64::INFINITY, seconds);
    world.run(10 * SECOND);
    world.start(leaver);
    let rejoin_time = options.converge(&mut world, "the restart");
    let measurements = vec![
        Measurement::at_most("leave propagation", elapsed, "s", 1.0),
        Measurement::at_most("convergence after restart", rejoin_time, "s", 3.0),
    ];
    ScenarioOutcome::from_world(&mut world, measurements)
}
