//! The router's view of a model's workers: load, speed, cached prefixes, health and admission
//! thresholds.

pub mod admission;
pub mod step_time_model;
pub mod rebalance;
mod rate_estimate;
pub(crate) mod inflight_prefixes;
pub(crate) mod decayed_load;
pub(crate) mod eligibility;
pub mod table;
pub(crate) mod cost_columns;
pub mod circuit_breaker;
pub mod offloaded_hits;
pub mod prefix_hits;
