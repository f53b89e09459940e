//! I/O-free autoscaling policy that chooses a model's replica counts and worker roles.
//!
//! [`observation`] computes per-interval metrics, [`load_predictor`] forecasts the request rate,
//! [`replica_estimate`] converts it to replica demand, [`capacity`] compares demand with current
//! replicas, and [`autoscaler`] selects an action.

pub mod autoscaler;
pub mod capacity;
pub mod config;
pub mod decision;
pub mod load_predictor;
pub mod observation;
pub mod replica_estimate;
#[cfg(test)]
mod tests;

pub use autoscaler::Autoscaler;
pub use capacity::ReplicaCounts;
pub use config::{AutoscalerConfig, PlannerMode};
pub use decision::{Evaluation, LoadMetrics, ScalingAction, ScalingDecision};
pub use observation::{
    CounterSnapshot, DeltaTracker, DrainState, DrainingWorker, Observation, WorkerObservation,
};

pub use crate::router::stats::traffic::{TrafficCounters, TrafficSnapshot};
