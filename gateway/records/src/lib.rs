//! Request records and usage.
//!
//! A gateway gives the [`RequestRecord`] of each request to its [`Recorder`], which packs records
//! into compressed `block`s and adds up their [`usage`]. The `store` writes both to one SQLite file,
//! and the [`actor`] serves queries on them.
//!
//! Records stay on the gateway that served the request. Usage is small and must outlast that
//! gateway, so every gateway has a copy of all of it.
#![forbid(unsafe_code)]

pub mod actor;
mod block;
mod database;
mod filter;
mod record;
mod recorder;
mod store;
#[cfg(test)]
mod tests;
pub mod usage;

pub use database::RecordsError;
pub use filter::{FoundRequests, MAX_FOUND_REQUESTS, RequestFilter};
pub use record::{Failure, RequestRecord, TokenCounts};
pub use recorder::{Attribution, Recorder, RunningKey, RunningRequest};
pub use store::Retention;
