//! Per-model traffic statistics that the planner uses for autoscaling.

pub mod latency_histogram;
pub mod traffic;
