//! Records of recent routing decisions and estimates of their regret (time lost compared with the
//! best worker in hindsight).

pub mod decision_log;
pub mod regret;
