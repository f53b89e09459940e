//! Deterministic discrete-event simulator for membership and discovery, with 3 to 10,000 nodes.
//!
//! Runs the production SWIM driver and directory against simulated time, networks and processes.
//! The same seed reproduces the same run. Start with [`World`] and [`SCENARIOS`].

mod targets;
mod fuzz;
mod invariants;
mod network;
mod event_queue;
mod report;
mod scenario;
mod time;
mod views;
mod world;

#[cfg(test)]
mod tests;

pub use targets::TARGETS;
pub use targets::TargetCase;
pub use fuzz::fuzz;
pub use invariants::Invariants;
pub use network::LatencyModel;
pub use network::Network;
pub use report::TABLE_HEADER;
pub use report::Summary;
pub use report::format_table;
pub use scenario::Measurement;
pub use scenario::ScenarioOptions;
pub use scenario::ScenarioOutcome;
pub use scenario::registry::SCENARIOS;
pub use scenario::registry::Scenario;
pub use views::ViewTracker;
pub use world::WorldConfig;
pub use world::World;
pub use time::MS;
pub use time::Micros;
pub use time::SECOND;
pub use time::seconds;
