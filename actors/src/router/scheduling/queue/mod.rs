//! The bounded queue in which all of a model version's requests wait: new, held, preempted, resumed
//! and suspect ones.
//!
//! Priorities are served in ascending order. Within a priority, tenants share worker time by weight;
//! within a tenant, [`QueueOrder`] applies.

mod budget;
mod config;
mod cursor;
mod entry;
mod fair_queue;
mod rejection;

pub(crate) use budget::WaitBudget;
pub use config::{QueueConfig, QueueOrder};
pub(crate) use cursor::{Cursor, LOOKAHEAD};
pub(crate) use entry::{Entry, Flow, Lane, Work};
pub(crate) use fair_queue::FairQueue;
pub use rejection::{QueueRejection, ShedReason};
