//! Records of recent routing decisions, the reasons for their cache misses, and estimates of their
//! regret (time lost compared with the best worker in hindsight).

pub(crate) mod cache_miss;
pub mod decision_log;
pub mod regret;
