//! Service discovery scenario: measures how fast node records propagate with many nodes and many
//! models per node.

use std::collections::BTreeMap;

use starling_cluster::discovery::{Instance, InstanceKind, Lifecycle, NodeRecord};
use starling_ids::{EndpointName, ModelId};

use super::{Measurement, ScenarioOptions, ScenarioOutcome};
use crate::{MS, Micros, SECOND, World, seconds};

const MODELS_PER_NODE: usize = 20;
const POLL_INTERVAL: Micros = 10 * MS;

pub(super) fn directory(options: &ScenarioOptions) -> ScenarioOutcome {
    let mut world = options.converged_world();
    for slot in 0..options.nodes {
        world.start_directory(slot, |record| {
            record.instances = (0..MODELS_PER_NODE).filter_map(instance).collect()
        });
    }

    let start = world.traffic_snapshot();
    let sync_time = wait_until(&mut world, |world| world.records_converged());
    let sync_rates = world.rates_since(&start);
    options.log_progress(&world, "all records replicated");
    let sync_bytes = sync_rates.tcp * sync_time;
    world.run(20 * SECOND);

    let mut label_latency = 0.0_f64;
    let mut instance_latency = 0.0_f64;
    for round in 0..5 {
        let slot = world.random_index(options.nodes);
        label_latency = label_latency.max(measure_update(&mut world, options, slot, |record| {
            if let Some(instance) = record.instances.first_mut() {
                instance.labels.insert("load".to_owned(), round.to_string());
            }
        }));
        instance_latency =
            instance_latency.max(measure_update(&mut world, options, slot, |record| {
                record.instances.extend(instance(MODELS_PER_NODE + round));
            }));
    }
    options.log_progress(&world, "all changes propagated");

    let snapshot = world.traffic_snapshot();
    world.run(60 * SECOND);
    let idle_rates = world.rates_since(&snapshot);
    options.converge(&mut world, "the end");

    let measurements = vec![
        Measurement::at_most("initial replication of all records", sync_time, "s", 10.0),
        Measurement::informational(
            "TCP sent for initial replication, mean per node",
            sync_bytes / 1e3,
            "kB",
        ),
        Measurement::at_most(
            "label change propagation, worst of 5",
            label_latency,
            "s",
            3.0,
        ),
        Measurement::at_most(
            "new instance propagation, worst of 5",
            instance_latency,
            "s",
            3.0,
        ),
        Measurement::informational("idle UDP traffic, mean per node", idle_rates.udp, "B/s"),
        Measurement::informational("idle TCP traffic, mean per node", idle_rates.tcp, "B/s"),
    ];
    ScenarioOutcome::from_world(&mut world, measurements)
}

fn measure_update(
    world: &mut World,
    options: &ScenarioOptions,
    slot: usize,
    update: impl FnOnce(&mut NodeRecord),
) -> f64 {
    let version = world.publish(slot, update);
    let elapsed = wait_until(world, |world| {
        world.replica_count(slot, version) == options.nodes
    });
    world.run(5 * SECOND);
    elapsed
}

fn wait_until(world: &mut World, done: impl Fn(&World) -> bool) -> f64 {
    let start = world.now();
    while !done(world) {
        if world.now() - start > 60 * SECOND {
            return f64::INFINITY;
        }
        world.run(POLL_INTERVAL);
    }
    seconds(world.now() - start)
}

/// Builds a typical worker instance for one model.
fn instance(model: usize) -> Option<Instance> {
    let endpoint = EndpointName::new(&format!("starling/worker/{model}")).ok()?;
    let labels = [
        ("engine", "embedded"),
        ("quantization", "q4_1"),
        ("zone", "eu-west-1a"),
    ];
    Some(Instance {
        model: ModelId::new(&format!("org/model-{model:02}-instruct")).ok(),
        labels: BTreeMap::from(labels.map(|(key, value)| (key.to_owned(), value.to_owned()))),
        capacity: Some(64),
        layout: Some(model as u64),
        ..Instance::new(endpoint, InstanceKind::Worker, Lifecycle::Serving)
    })
}
