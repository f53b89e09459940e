//! HTTP connection handling, headers and response bodies.

pub(crate) mod connection;
pub(crate) mod json_response;
pub(crate) mod keep_alive;
pub(crate) mod media_client;
pub(crate) mod origin_policy;
pub(crate) mod rate_limit_headers;
pub(crate) mod request_record;
pub(crate) mod routing_headers;
mod session_headers;
pub(crate) mod timeout_headers;
pub(crate) mod tls;
