//! Handlers for a worker's stream endpoints.

pub(crate) mod generate;
pub(crate) mod kv_events;
pub(crate) mod kv_transfer;
pub(crate) mod native_prefill;
pub(crate) mod response_stream;
