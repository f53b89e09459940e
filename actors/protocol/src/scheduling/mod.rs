//! What clients ask of a router, and its decisions with their reasons.

pub mod attempt_log;
pub mod cache_miss;
pub mod constraints;
pub mod decision;
pub mod decision_trace;
pub mod routing;
