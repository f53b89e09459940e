//! The commands that download a model or use one through a gateway, and their HTTP client.

pub(super) mod batch;
pub(super) mod chat;
pub(super) mod client_config;
pub(super) mod fetch;
mod gateway_client;
mod gateway_tls;
