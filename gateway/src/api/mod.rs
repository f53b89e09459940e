//! The HTTP APIs, one folder each: `openai`, `anthropic`, `responses`, `tokens` and `batches`.
//!
//! Each parses its generation requests into one typed request, and `pipeline` serves that.
//! `translate` helps the APIs other than OpenAI's completions to do so, and `pass_through` forwards
//! what only an engine can process. The files are the routes that belong to no single API.

pub(crate) mod admin;
pub(crate) mod anthropic;
pub(crate) mod batches;
pub(crate) mod json_endpoint;
pub(crate) mod models;
pub(crate) mod openai;
pub(crate) mod openapi;
pub(crate) mod pass_through;
pub(crate) mod pipeline;
pub(crate) mod responses;
pub(crate) mod tokens;
pub(crate) mod translate;
