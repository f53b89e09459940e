//! Scale tests of membership and discovery, with 3 to 10,000 virtual nodes.
//!
//! Runs the production SWIM and service discovery state machines against simulated time, networks
//! and processes. The same seed reproduces the same run. Start with [`World`] and [`SCENARIOS`].

mod convergence;
mod event_queue;
mod fuzz;
mod invariants;
mod network;
mod report;
mod scenario;
mod scenario_matrix;
mod time;
mod world;

#[cfg(test)]
mod tests;

pub use convergence::ViewTracker;
pub use fuzz::fuzz;
pub use invariants::Invariants;
pub use network::{LatencyModel, Network};
pub use report::{Summary, TABLE_HEADER, format_table};
pub use scenario::registry::{SCENARIOS, Scenario};
pub use scenario::{Measurement, ScenarioOptions, ScenarioOutcome};
pub use scenario_matrix::{TARGETS, TargetCase};
pub use time::{MS, Micros, SECOND, seconds};
pub use world::{World, WorldConfig};
