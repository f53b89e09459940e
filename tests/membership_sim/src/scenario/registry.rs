//! The list of scenarios, by command-line name.

use super::Options;
use super::Outcome;
use super::node_failures;
use super::directory;
use super::faults;
use super::joins;
use super::steady_state;

/// One thing to try.
#[derive(Clone, Copy)]
pub struct Scenario {
    /// On the command line.
    pub name: &'static str,
    /// In one line.
    pub about: &'static str,
    /// Nodes where the command does not say.
    pub nodes: usize,
    /// Does it.
    pub run: fn(&Options) -> Outcome,
}

impl std::fmt::Debug for Scenario {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "Scenario({})", self.name)
    }
}

/// All of them.
pub const SCENARIOS: &[Scenario] = &[
    scenario("start", "all nodes start within a second; until each knows all", 1_000, joins::start),
    scenario("join", "one node more joins a cluster at rest, five times over", 10, joins::join),
    scenario("growth", "nodes join at 100 a second; then one is killed", 10_000, joins::growth),
    scenario("kill", "a node is killed and started again, five times over", 100, node_failures::kill),
    scenario("half", "half of the nodes are killed at once", 16, node_failures::half),
    scenario("restart", "twenty nodes are killed at once and started in their next life", 100, node_failures::restart),
    scenario("leave", "a node says goodbye", 30, node_failures::leave),
    scenario("steady", "nothing happens but loss, for --minutes", 100, steady_state::steady),
    scenario("rumour", "the record of a node gets a new version", 100, steady_state::rumour),
    scenario("directory", "each node offers 20 models; then records change", 500, directory::directory),
    scenario("split", "two halves are cut off from each other for a minute", 6, faults::split),
    scenario("isolate", "one seed is cut off from all others for a minute", 6, faults::isolate),
    scenario("oneway", "one node is not heard for five minutes, then deaf for five", 10, faults::oneway),
    scenario("freeze", "a process is stopped for a minute", 10, faults::freeze),
    scenario("clash", "two nodes claim one name", 6, faults::clash),
    scenario("clock", "the clock of a node jumps ahead by 30 s, later back by 30 s", 10, faults::clock),
    scenario("slow", "a node gets the processor every 400 ms only, for two minutes", 10, faults::slow),
];

const fn scenario(name: &'static str, about: &'static str, nodes: usize, run: fn(&Options) -> Outcome) -> Scenario {
    Scenario { name, about, nodes, run }
}

impl Scenario {
    /// The one of this name.
    #[must_use]
    pub fn named(name: &str) -> Option<&'static Self> {
        SCENARIOS.iter().find(|scenario| scenario.name == name)
    }
}
