//! Handlers for the OpenAI-compatible endpoints.

pub(crate) mod models;
pub(crate) mod dispatch;
pub(crate) mod completions;
pub(crate) mod chat;
