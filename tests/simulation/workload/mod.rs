//! The clients, each of which checks the invariants of its own requests.

pub(crate) mod actors;
pub(crate) mod chat;
mod expectation;
pub(crate) mod isolation;
pub(crate) mod prompt;
pub(crate) mod responses;
