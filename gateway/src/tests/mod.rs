//! HTTP-level tests against a mock backend.

mod adapters;
mod anthropic;
mod api;
mod batches;
mod browsers;
mod cancel;
mod cold_start;
mod connections;
mod drain;
mod extensions;
mod harness;
mod malformed;
mod metrics;
mod model_families;
mod model_versions;
mod openapi;
mod output_constraints;
mod request_body;
mod responses;
mod routing_headers;
mod streaming;
mod tenant_isolation;
mod timeouts;
mod tool_calling;
mod ui;
