//! The clients, each of which checks the invariants of its own requests.

pub(crate) mod actors;
pub(crate) mod batch;
pub(crate) mod caching;
pub(crate) mod chat;
mod expectation;
pub(crate) mod prompt;
pub(crate) mod responses;
