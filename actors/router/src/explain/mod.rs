//! Records of recent routing decisions and estimates of their regret.

pub mod decision_log;
pub mod regret;
