//! Client-side load balancing shared by the SDK client, the LLM client and trace replay.
//!
//! Performs no I/O: callers supply the time and random numbers.
#![forbid(unsafe_code)]

mod in_flight;
mod picker;
mod retry_budget;

pub use in_flight::{InFlightCounts, InFlightGuard};
pub use picker::PickStrategy;
pub use retry_budget::{RetryBudget, RetryBudgetConfig};
