//! Anthropic's Messages API, translated to and from Chat Completions.

mod content;
mod encoder;
pub(crate) mod error;
pub(crate) mod request;
pub(crate) mod routes;
mod tool_list;

/// The header that Anthropic's clients send with every request.
pub(crate) const VERSION_HEADER: &str = "anthropic-version";
