//! The router's view of a model's workers: load, speed, cached prefixes, health and admission
//! thresholds.

pub(crate) mod adapters;
pub(crate) mod cost_coefficients;
pub(crate) mod decayed_load;
pub(crate) mod eligibility;
pub(crate) mod inflight_prefixes;
mod median_rates;
pub mod offloaded_hits;
pub mod outliers;
pub mod pull_cost_model;
pub(crate) mod rate_probes;
pub mod rebalance;
pub mod saturation_thresholds;
pub mod step_time_model;
pub mod table;
