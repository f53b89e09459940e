//! The interface between a worker's tasks and its actor: a bounded mailbox, and guards that release
//! requests and KV blocks on drop.

pub(crate) mod block_guards;
pub(crate) mod command;
pub(crate) mod handle;
pub mod kv_cache_stats;
pub(crate) mod mailbox;
pub(crate) mod migration;
pub(crate) mod request;
pub(crate) mod response_streams;
