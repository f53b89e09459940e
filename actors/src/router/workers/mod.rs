//! The router's view of a model's workers: load, speed, cached prefixes, health and admission
//! thresholds.

pub(crate) mod adapters;
pub(crate) mod cost_coefficients;
pub(crate) mod decayed_load;
pub(crate) mod eligibility;
pub(crate) mod inflight_prefixes;
pub mod offloaded_hits;
pub mod outliers;
pub mod pull_cost_model;
pub mod rebalance;
pub mod saturation_thresholds;
pub mod speed;
pub mod table;
