//! Describes the copies between an engine's cache and the host cache, and follows them to their end.

pub(crate) mod block_copier;
pub(crate) mod copy_queues;
pub(crate) mod copy_thread;
