//! The list of scenarios, by command-line name.

use super::{
    ScenarioOptions, ScenarioOutcome, discovery, faults, joins, node_failures, steady_state,
};

/// A named simulation scenario.
#[derive(Clone, Copy)]
pub struct Scenario {
    /// Value of `--scenario`.
    pub name: &'static str,
    /// One-line description.
    pub description: &'static str,
    /// Default cluster size.
    pub nodes: usize,
    /// Runs the scenario once.
    pub run: fn(&ScenarioOptions) -> ScenarioOutcome,
}

impl std::fmt::Debug for Scenario {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Scenario({})", self.name)
    }
}

/// All available scenarios.
pub const SCENARIOS: &[Scenario] = &[
    scenario(
        "start",
        "all nodes start within a second and converge",
        1_000,
        joins::start,
    ),
    scenario(
        "join",
        "five nodes join an idle cluster, one at a time",
        10,
        joins::join,
    ),
    scenario(
        "growth",
        "nodes join at 100 a second; then one is killed",
        10_000,
        joins::growth,
    ),
    scenario(
        "kill",
        "a node is killed and started again, five times over",
        100,
        node_failures::kill,
    ),
    scenario(
        "half",
        "half of the nodes are killed at once",
        16,
        node_failures::kill_half,
    ),
    scenario(
        "restart",
        "twenty nodes are killed and restarted at once",
        100,
        node_failures::restart,
    ),
    scenario(
        "leave",
        "a node leaves gracefully",
        30,
        node_failures::leave,
    ),
    scenario(
        "steady",
        "an idle cluster with packet loss runs for --minutes",
        100,
        steady_state::steady,
    ),
    scenario(
        "broadcast",
        "a node broadcasts a new record version",
        100,
        steady_state::broadcast,
    ),
    scenario(
        "directory",
        "each node offers 20 models; then records change",
        500,
        discovery::directory,
    ),
    scenario(
        "split",
        "the cluster is partitioned in half for a minute",
        6,
        faults::partition,
    ),
    scenario(
        "isolate",
        "one seed is isolated for a minute",
        6,
        faults::isolate,
    ),
    scenario(
        "oneway",
        "a node loses outbound, then inbound traffic, for five minutes each",
        10,
        faults::asymmetric_partition,
    ),
    scenario(
        "freeze",
        "a process is stopped for a minute",
        10,
        faults::freeze,
    ),
    scenario(
        "clash",
        "two nodes claim one name",
        6,
        faults::name_conflict,
    ),
    scenario(
        "clock",
        "the clock of a node jumps ahead by 30 s, later back by 30 s",
        10,
        faults::clock_jump,
    ),
    scenario(
        "slow",
        "a node is scheduled only every 400 ms, for two minutes",
        10,
        faults::slow,
    ),
];

const fn scenario(
    name: &'static str,
    description: &'static str,
    nodes: usize,
    run: fn(&ScenarioOptions) -> ScenarioOutcome,
) -> Scenario {
    Scenario {
        name,
        description,
        nodes,
        run,
    }
}

impl Scenario {
    /// Looks up a scenario by its command-line name.
    pub fn by_name(name: &str) -> Option<&'static Self> {
        SCENARIOS.iter().find(|scenario| scenario.name == name)
    }
}
