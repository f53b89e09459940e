//! The files and batches of the Batch API.
//!
//! Both live in a *store* of durable actors: the one that gateways share, or else a gateway's own.
//! An [`Id`] names its store, and the gateways that have a store host its actors, so [`Batches`]
//! reaches any file or batch from any gateway.
//!
//! A tenant has one `inventory` actor in each store, which lists its files and batches. A file's
//! `content` is a series of immutable chunks beside the actors' states. Each batch is a
//! `batch_actor`, whose `run` reads the `input`, passes its lines to the gateway's [`LineExecutor`]
//! and writes their results.
#![forbid(unsafe_code)]

mod batch;
mod batch_actor;
mod client;
mod content;
mod error;
mod executor;
mod host;
mod id;
mod input;
mod inventory;
mod run;
#[cfg(test)]
mod tests;

pub use batch::{
    Batch, BatchSpec, COMPLETION_WINDOW_SECS, Endpoint, InputError, Progress, Status, Submitter,
    Usage,
};
pub use client::{Batches, NewBatch, Page, PageQuery, Upload};
pub use error::BatchError;
pub use executor::{LineExecutor, LineRequest, LineResponse};
pub use host::{ExecutorGuard, Limits};
pub use id::Id;
pub use inventory::{File, MAX_FILE_BYTES, MAX_LIFETIME_SECS, Purpose};

/// Returns the seconds since the Unix epoch.
fn unix_secs() -> u64 {
    let elapsed = std::time::UNIX_EPOCH.elapsed();
    elapsed.unwrap_or_default().as_secs()
}
