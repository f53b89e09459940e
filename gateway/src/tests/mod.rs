//! HTTP-level tests against a mock backend.

mod api;
mod batches;
mod cancel;
mod client;
mod connections;
mod ui;
mod drain;
mod tenant_isolation;
mod request_body;
mod malformed;
mod routing_headers;
mod metrics;
mod streaming;
mod timeouts;
mod tool_calling;
mod model_versions;
