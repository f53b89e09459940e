//! TODO: describe this module.

pub(crate) mod json_response;
pub(crate) mod rate_limit_headers;
pub(crate) mod routing_headers;
pub(crate) mod connection;
