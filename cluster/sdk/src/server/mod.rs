//! Server side of typed endpoints: registration, admission control, handlers and draining.

pub(crate) mod admission;
pub(crate) mod drain;
pub(crate) mod duplex;
pub(crate) mod emitter;
pub(crate) mod handlers;
pub(crate) mod registration;
