//! The HTTP gateway, which serves OpenAI's, Anthropic's and the engines' APIs.
//!
//! `http` accepts a connection, and `server` passes each request to its handler in `api`, which
//! takes it through these stages:
//!
//! 1. Admit: `admit` authenticates the caller and grants a permit.
//! 2. Render: [`chat::request`] validates the body, and [`chat::render`] turns it into tokens.
//! 3. Route: `api::dispatch` selects a model version, and the [`Backend`] finds a worker.
//! 4. Generate: `generate` reads the worker's stream.
//! 5. Parse: [`chat::parse`] turns the output tokens into text, reasoning and tool calls.
//! 6. Encode: [`chat::encode`], or the encoder of a translated API, writes the response.
//!
//! The gateway accesses the cluster only through [`Backend`] and [`ResponseStorage`].
#![forbid(unsafe_code)]

mod admit;
mod api;
pub mod backend;
pub mod chat;
pub mod config;
mod error;
#[cfg(test)]
mod fixtures;
mod generate;
mod http;
mod limits;
mod metrics;
mod server;
mod state;
#[cfg(test)]
mod tests;
mod ui;

pub use admit::auth::allowlist::{AllowedHost, AllowedOrigin};
pub use admit::auth::api_keys::ApiKeys;
pub use admit::auth::error::ConfigError;
pub use admit::auth::identity::{ApiKey, Caller, RequestIdentity, Scope};
pub use admit::auth::visibility::VisibleTenants;
pub use api::responses::ResponseStorage;
pub use backend::{Backend, GenerationStream, InspectionQuery, Readiness};
pub use chat::codec::probes::build_probes;
pub use chat::parse::parser_choice::ParserChoice;
pub use config::{GatewayConfig, TlsFiles};
pub use error::ApiError;
pub use http::tls::TlsError;
pub use limits::{Limits, MAX_PRIORITY, MIN_PRIORITY, RequestLimits};
pub use metrics::MetricsRenderer;
pub use server::in_process::{InProcessClient, InProcessRequest, InProcessResponse};
pub use server::{DrainReport, Gateway, GatewayError};
