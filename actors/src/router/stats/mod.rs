//! Per-model traffic statistics that the planner uses for autoscaling.

pub mod latency_histogram;
pub(crate) mod moving_average;
pub(crate) mod prefix_lengths;
pub mod service_time;
pub mod traffic;
