//! Scenario options and results. Each scenario drives a simulated cluster ([`World`]) and must end
//! converged, with every live node's member list correct.

mod discovery;
mod faults;
mod joins;
mod node_failures;
pub(crate) mod registry;
mod steady_state;

use super::{LatencyModel, Micros, SECOND, World, WorldConfig, seconds};

/// Virtual time allowed for views to converge.
const CONVERGENCE_TIMEOUT: Micros = 120 * SECOND;

/// Parameters of a scenario run.
#[derive(Debug, Clone, Copy)]
pub struct ScenarioOptions {
    /// Cluster size.
    pub nodes: usize,
    /// Packet loss rate, 0 to 1.
    pub loss: f64,
    /// Seed for all randomness.
    pub seed: u64,
    /// How long the steady scenario lasts, in virtual minutes.
    pub minutes: u64,
    /// Network latency.
    pub delay: LatencyModel,
    /// Whether connections to dead nodes time out instead of being refused.
    pub host_failures: bool,
    /// Whether progress goes to stderr.
    pub progress: bool,
    /// Whether to print each false positive.
    pub trace: bool,
}

impl ScenarioOptions {
    fn world(&self) -> World {
        let mut world = World::new(WorldConfig {
            seed: self.seed,
            loss: self.loss,
            delay: self.delay,
            host_failures: self.host_failures,
        });
        if self.nodes > 1_000 {
            world.invariants.convergence_timeout = 120 * SECOND;
        }
        world
    }

    /// Starts all nodes within a second and runs until the cluster is converged and idle.
    fn converged_world(&self) -> World {
        let mut world = self.world();
        world.start_all(self.nodes, SECOND);
        self.converge(&mut world, "the start");
        world.run(5 * SECOND);
        world
    }

    /// Returns the seconds until convergence. On timeout, records a violation and returns infinity.
    fn converge(&self, world: &mut World, after: &str) -> f64 {
        let elapsed = world.run_until(CONVERGENCE_TIMEOUT, |world| world.views.is_converged());
        if elapsed.is_none() {
            world.invariants.record_violation(world.now(), || {
                format!(
                    "not converged {:.0} s after {after}",
                    seconds(CONVERGENCE_TIMEOUT)
                )
            });
        }
        elapsed.map_or(f64::INFINITY, seconds)
    }

    fn log_progress(&self, world: &World, message: &str) {
        if self.progress {
            eprintln!(
                "{:>9.1} s of virtual time, {} events: {message}",
                seconds(world.now()),
                world.events
            );
        }
    }
}

impl Default for ScenarioOptions {
    fn default() -> Self {
        let delay = LatencyModel::default();
        Self {
            nodes: 10,
            loss: 0.0,
            seed: 1,
            minutes: 60,
            delay,
            host_failures: false,
            progress: false,
            trace: false,
        }
    }
}

/// A measured value with an optional target.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Measurement {
    /// Label in the report.
    pub name: &'static str,
    /// Measured value; infinite on timeout.
    pub value: f64,
    /// Unit of the value; empty for counts.
    pub unit: &'static str,
    /// Inclusive upper bound, if any.
    pub target: Option<f64>,
}

impl Measurement {
    /// Creates a measurement that must not exceed `target`.
    pub fn at_most(name: &'static str, value: f64, unit: &'static str, target: f64) -> Self {
        Self {
            name,
            value,
            unit,
            target: Some(target),
        }
    }

    /// Creates a measurement without a target.
    pub fn informational(name: &'static str, value: f64, unit: &'static str) -> Self {
        Self {
            name,
            value,
            unit,
            target: None,
        }
    }

    /// Whether the target, if any, is met.
    pub fn ok(&self) -> bool {
        self.target.is_none_or(|target| self.value <= target)
    }
}

/// Result of one run.
#[derive(Debug, Clone, PartialEq)]
pub struct ScenarioOutcome {
    /// Measurements in report order.
    pub measurements: Vec<Measurement>,
    /// Descriptions of invariant violations.
    pub violations: Vec<String>,
    /// Descriptions of false positives.
    pub log: Vec<String>,
    /// Elapsed virtual time.
    pub time: Micros,
    /// Number of events processed.
    pub events: u64,
}

impl ScenarioOutcome {
    /// Whether all targets and all invariants hold.
    pub fn ok(&self) -> bool {
        self.violations.is_empty() && self.measurements.iter().all(Measurement::ok)
    }

    /// Runs the final consistency check and collects the results.
    pub(super) fn from_world(world: &mut World, measurements: Vec<Measurement>) -> Self {
        world.verify_views();
        let violations = world.invariants.violations().to_vec();
        let log = world.invariants.log().to_vec();
        Self {
            measurements,
            violations,
            log,
            time: world.now(),
            events: world.events,
        }
    }
}

/// Target for cluster-wide failure detection, in seconds.
fn detection_target(nodes: usize) -> f64 {
    match nodes {
        0..=10 => 4.0,
        11..=100 => 6.0,
        101..=1_000 => 10.0,
        _ => 20.0,
    }
}

/// Target for idle traffic per node, in bytes per second.
fn traffic_target(nodes: usize) -> f64 {
    if nodes <= 1_000 { 1_500.0 } else { 2_500.0 }
}
