//! Estimates of how fast a worker is: learned from its steps, borrowed from its peers while it is
//! new, and refreshed while it is unused.

pub(crate) mod median_rates;
pub(crate) mod rate_probes;
pub mod step_time_model;
