//! The HTTP APIs, one folder each: `openai`, `anthropic`, `responses` and `tokens`.
//!
//! `dispatch` is the path that all generation requests share. `translate` helps the other APIs to
//! become OpenAI completions, and `pass_through` forwards what only an engine can process. The
//! files are the routes that belong to no single API.

pub(crate) mod admin;
pub(crate) mod anthropic;
pub(crate) mod dispatch;
pub(crate) mod invocations;
pub(crate) mod json_endpoint;
pub(crate) mod models;
pub(crate) mod openai;
pub(crate) mod openapi;
pub(crate) mod pass_through;
pub(crate) mod responses;
pub(crate) mod tokens;
pub(crate) mod translate;
