//! How many workers a model needs and what they should be for: decided from what was seen, without I/O and without a clock.
//!
//! [`observation`] turns counters of routers and workers into an [`Observation`] of one interval, [`load_predictor`] says what the next one
//! brings, [`replica_estimate`] how many workers that takes, [`capacity`] how far those that are there suffice, and [`autoscaler`] what follows: a
//! worker gets another role, another number of workers is wanted, one is drained before it goes, or nothing. Each decision has
//! its reason in words. Called by the actor in [`crate::planner`]. Never: acts; time is an argument.

pub mod autoscaler;
pub mod capacity;
pub mod replica_estimate;
pub mod load_predictor;
pub mod config;
#[cfg(test)]
mod tests;
pub mod observation;
pub mod decision;

pub use autoscaler::Plan;
pub use capacity::Fleet;
pub use config::Mode;
pub use config::Rules;
pub use starling_router::stats::traffic::Seen;
pub use starling_router::stats::traffic::SeenAll;
pub use observation::Baseline;
pub use observation::Observation;
pub use observation::Raw;
pub use observation::WorkerSeen;
pub use decision::Action;
pub use decision::Decision;
pub use decision::Figures;
pub use decision::Outlook;
