//! Handlers for the API endpoints.

pub(crate) mod chat;
mod cold_start;
pub(crate) mod completions;
pub(crate) mod dispatch;
pub(crate) mod invocations;
pub(crate) mod json_endpoint;
pub(crate) mod messages;
pub(crate) mod models;
pub(crate) mod openapi;
mod pass_through;
mod prompt_output;
pub(crate) mod responses;
mod tokenize;
mod translated;
mod unary;
