//! The product's membership and directory on a virtual clock: whole clusters of 3 to 10,000 nodes in one process.
//!
//! What runs is `starling_cluster::membership::Driver` and `starling_cluster::discovery::DirectoryCore`, unchanged. What is
//! simulated is what surrounds them: time, the network between the nodes, their processes and clocks. One seed
//! decides everything that happens; the same seed gives the same run.
//!
//! In reading order: `queue` (what happens next), [`network`](Network) (the fate of a packet), `views` (who lists whom, and whether that is
//! true), `node` (one process), [`world`](World) (all of it, and what can be done to it), `invariants` (what must hold at any
//! moment), `scenario` (what is tried and measured), `targets` (what is expected), `report` (the table), `fuzz`.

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
pub use targets::Row;
pub use fuzz::fuzz;
pub use invariants::Invariants;
pub use network::Delay;
pub use network::Network;
pub use report::HEAD;
pub use report::Summary;
pub use report::table;
pub use scenario::Figure;
pub use scenario::Options;
pub use scenario::Outcome;
pub use scenario::registry::SCENARIOS;
pub use scenario::registry::Scenario;
pub use views::Views;
pub use world::Setup;
pub use world::World;
pub use time::MS;
pub use time::Micros;
pub use time::SECOND;
pub use time::seconds;
