//! Calls the server's OpenAI-compatible API with requests that it renders and parses itself.

pub(crate) mod document;
pub(crate) mod request;
pub(crate) mod stream_parser;
