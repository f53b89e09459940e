//! Handlers for the API endpoints.

pub(crate) mod admin;
pub(crate) mod audio;
pub(crate) mod chat;
mod cold_start;
pub(crate) mod completions;
pub(crate) mod dispatch;
mod engine_codec;
pub(crate) mod invocations;
pub(crate) mod json_endpoint;
mod media;
mod media_urls;
pub(crate) mod messages;
pub(crate) mod models;
pub(crate) mod openapi;
mod prompt_output;
mod tokenize;
pub(crate) mod translated;
mod unary;
