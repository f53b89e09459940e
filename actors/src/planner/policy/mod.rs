//! I/O-free autoscaling policy that chooses a model's replica counts and worker roles.
//!
//! [`observation`] computes per-interval metrics, [`load_predictor`] forecasts the request rate,
//! [`replica_estimate`] converts it to replica demand, [`capacity`] compares demand with current
//! replicas, and [`autoscaler`] selects an action.

pub mod autoscaler;
pub mod capacity;
pub mod replica_estimate;
pub mod load_predictor;
pub mod config;
#[cfg(test)]
mod tests;
pub mod observation;
pub mod decision;

pub use autoscaler::Autoscaler;
pub use capacity::ReplicaCounts;
pub use config::PlannerMode;
pub use config::AutoscalerConfig;
pub use starling_router::stats::traffic::TrafficCounters;
pub use starling_router::stats::traffic::TrafficSnapshot;
pub use observation::DeltaTracker;
pub use observation::Observation;
pub use observation::CounterSnapshot;
pub use observation::WorkerObservation;
pub use decision::ScalingAction;
pub use decision::ScalingDecision;
pub use decision::LoadMetrics;
pub use decision::Evaluation;
