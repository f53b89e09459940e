//! Server side of typed endpoints: registration, admission control, handlers and draining.

pub(crate) mod concurrency_limit;
pub(crate) mod drain;
pub(crate) mod duplex;
pub(crate) mod handlers;
pub(crate) mod registration;
pub(crate) mod stream_generator;
