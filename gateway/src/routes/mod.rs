//! Handlers for the OpenAI-compatible endpoints.

pub(crate) mod chat;
pub(crate) mod completions;
pub(crate) mod dispatch;
pub(crate) mod models;
