//! Live migration of running requests and their KV blocks between workers.

pub(crate) mod inbound;
pub(crate) mod outbound;
