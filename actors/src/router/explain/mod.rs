//! Records of recent routing decisions, and the reasons for their cache misses.

pub(crate) mod cache_miss;
pub mod decision_log;
