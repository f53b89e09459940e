//! Handlers for the API endpoints.

pub(crate) mod chat;
pub(crate) mod completions;
pub(crate) mod dispatch;
pub(crate) mod invocations;
pub(crate) mod messages;
pub(crate) mod models;
pub(crate) mod openapi;
mod pass_through;
mod prompt_output;
pub(crate) mod responses;
pub(crate) mod tokenize;
mod translated;
pub(crate) mod unary;
