//! Injects random faults into random clusters, and checks invariants and eventual convergence.

use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::{LatencyModel, MS, Micros, SECOND, ScenarioOutcome, World, WorldConfig};

/// Maximum number of nodes that join after the initial cluster has started.
const MAX_LATE_JOINERS: usize = 4;
/// Time allowed for convergence after the last fault.
const CONVERGENCE_TIMEOUT: Micros = 60 * SECOND;

/// Runs one fuzz case, passing a description of each action to `log`.
pub fn fuzz(seed: u64, mut log: impl FnMut(String)) -> ScenarioOutcome {
    let mut rng = StdRng::seed_from_u64(seed);
    let nodes = rng.random_range(3..=40);
    let loss = [0.0, 0.0, 0.02, 0.1, 0.2][rng.random_range(0..5)];
    let delay = if rng.random() {
        LatencyModel::default()
    } else {
        LatencyModel {
            max: 30 * MS,
            queueing_probability: 0.05,
            max_queueing_delay: 200 * MS,
            min: MS,
        }
    };

    let mut world = World::new(WorldConfig {
        seed,
        loss,
        delay,
        host_failures: rng.random(),
    });
    log(format!(
        "{nodes} nodes, loss {loss}, host failures: {}",
        world.config.host_failures
    ));

    world.start_all(nodes, rng.random_range(0..10) * SECOND / 2);
    if rng.random() {
        world.run_until(CONVERGENCE_TIMEOUT, |world| world.views.is_converged());
    }

    for _ in 0..rng.random_range(3..=25) {
        let action = apply_random_action(&mut world, nodes, &mut rng);
        log(format!("{:.3} s: {action}", super::seconds(world.now())));
        let pause = if rng.random() {
            rng.random_range(0..=SECOND)
        } else {
            rng.random_range(0..=20 * SECOND)
        };
        world.run(pause);
    }

    clear_faults(&mut world, nodes);
    log(format!(
        "{:.3} s: all faults cleared",
        super::seconds(world.now())
    ));

    if world
        .run_until(CONVERGENCE_TIMEOUT, |world| world.views.is_converged())
        .is_none()
    {
        world.invariants.record_violation(world.now(), || {
            "not converged 60 s after all faults were cleared".to_owned()
        });
    }

    if loss == 0.0 {
        world.run(15 * SECOND);
        if !world.views.is_converged() {
            world
                .invariants
                .record_violation(world.now(), || "views diverged after converging".to_owned());
        }
    }

    ScenarioOutcome::from_world(&mut world, Vec::new())
}

/// Applies a random action and returns its description.
fn apply_random_action(world: &mut World, nodes: usize, rng: &mut StdRng) -> String {
    let slot = rng.random_range(0..nodes);

    match rng.random_range(0..14) {
        // Node 0 stays up so that starting nodes always have a seed.
        0 | 1 if slot > 0 && world.is_live(slot) => {
            world.kill(slot);
            format!("{slot} is killed")
        }
        2 | 3 if !world.is_frozen(slot) => {
            world.start(slot);
            format!("{slot} restarts")
        }
        4 if slot > 0 && !world.is_frozen(slot) => {
            world.start_at(slot, slot, 100 + slot);
            format!("{slot} restarts at another address")
        }
        5 | 6 if world.is_live(slot) => {
            world.mark_faulty(slot);
            world.freeze(slot);
            format!("{slot} is frozen")
        }
        7 => thaw_one(world, nodes),
        8 if slot > 0 && world.is_live(slot) => {
            world.leave(slot);
            format!("{slot} leaves")
        }
        9 => {
            let (from, to) = if rng.random() { (0, 1) } else { (1, 0) };
            world.set_group(slot, 1);
            world.network.block(from, to);
            format!("{slot} moves to group 1; traffic to group {to} from group {from} is blocked")
        }
        10 => {
            let members: Vec<usize> = (0..nodes).filter(|_| rng.random()).collect();
            members.iter().for_each(|slot| world.set_group(*slot, 1));
            world.network.partition(0, 1);
            format!("{members:?} are partitioned from the rest")
        }
        11 => {
            heal_partitions(world, nodes);
            "all partitions heal".to_owned()
        }
        12 if world.is_live(slot) => {
            let offset = rng.random_range(-20..=20) * SECOND as i64;
            world.shift_clock(slot, offset);
            format!("the clock of {slot} jumps by {} s", offset / SECOND as i64)
        }
        13 => {
            let joiner = nodes + rng.random_range(0..MAX_LATE_JOINERS);
            world.start(joiner);
            format!("{joiner} joins, or starts again")
        }
        _ => "nothing".to_owned(),
    }
}

fn heal_partitions(world: &mut World, nodes: usize) {
    (0..nodes).for_each(|slot| world.set_group(slot, 0));
    world.network.heal();
}

fn thaw_one(world: &mut World, nodes: usize) -> String {
    match (0..nodes).find(|slot| world.is_frozen(*slot)) {
        Some(slot) => {
            world.thaw(slot);
            world.mark_healthy(slot);
            format!("{slot} resumes")
        }
        None => "nothing".to_owned(),
    }
}

/// Heals partitions, resumes frozen nodes and restarts dead seeds.
fn clear_faults(world: &mut World, nodes: usize) {
    heal_partitions(world, nodes);
    while (0..nodes).any(|slot| world.is_frozen(slot)) {
        thaw_one(world, nodes);
    }
    for seed in 0..3 {
        if !world.is_live(seed) {
            world.start_at(seed, seed, seed);
        }
    }
}
