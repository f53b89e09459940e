//! The HTTP gateway, which serves OpenAI's, Anthropic's and the engines' APIs.
//!
//! `http` accepts a connection, and `server` passes each request to its handler in `api`. Every
//! generation API is parsed into one [typed request](chat::request), which `api::pipeline` takes
//! through six stages: admit, render, route, generate, parse and encode. Start reading there.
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
pub use metrics::model_table::SERIES_RETENTION;
pub use server::in_process::{InProcessClient, InProcessRequest, InProcessResponse};
pub use server::{DrainReport, Gateway, GatewayError};
