//! The interface between async tasks and an engine thread: a bounded command channel, and guards
//! that release requests and KV blocks on drop.

pub(crate) mod block_guards;
pub(crate) mod command;
pub(crate) mod handle;
pub(crate) mod migration;
pub(crate) mod request;
pub(crate) mod response_streams;
pub(crate) mod watchdog;
