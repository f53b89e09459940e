//! Background responses, which are generated into their log instead of to a client.
//!
//! The gateway that receives the request runs the `job`, and clients `follow` the log from any
//! gateway. An event is visible only once two gateways have it. If the job's gateway is lost, one
//! that has a copy performs a `takeover`.

pub(super) mod follow;
mod job;
mod progress;
pub(super) mod start;
pub(crate) mod takeover;
pub(super) mod terminate;
mod transcript;
