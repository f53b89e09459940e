//! The OpenAI-compatible HTTP gateway.
//!
//! A request passes through these modules in order: `http` accepts the connection, `routes`
//! authenticates and admits the request, [`openai`] validates it, [`preprocess`] tokenizes it,
//! `generation` runs it on the [`Backend`], and [`postprocess`] turns the output tokens into text.
//! [`responses`] and `anthropic` translate other APIs to and from Chat Completions.
//! The gateway accesses the cluster only through [`Backend`] and [`responses::ResponseStorage`].
#![forbid(unsafe_code)]

mod anthropic;
mod auth;
pub mod backend;
mod codec;
pub mod config;
mod generation;
mod http;
mod in_process;
mod media;
pub mod openai;
mod output_constraint;
mod parser_choice;
mod pass_through;
pub mod postprocess;
pub mod preprocess;
mod preprocessed;
pub mod responses;
mod routes;
mod token_routes;
mod translate;

mod admission;
mod error;
mod fallback;
#[cfg(test)]
mod fixtures;
mod limits;
mod metrics;
mod request_record;
mod server;
mod session;
mod startup;
mod state;
mod tenant_capacity;
#[cfg(test)]
mod tests;
mod timeout_estimator;
mod ui;

pub use auth::allowlist::{AllowedHost, AllowedOrigin};
pub use auth::api_keys::ApiKeys;
pub use auth::error::ConfigError;
pub use auth::identity::{ApiKey, Caller, RequestIdentity, Scope};
pub use auth::visibility::VisibleTenants;
pub use backend::{Backend, GenerationStream, InspectionQuery, Readiness};
pub use codec::probes::build_probes;
pub use config::{GatewayConfig, TlsFiles};
pub use error::ApiError;
pub use http::tls::TlsError;
pub use in_process::{InProcessClient, InProcessRequest, InProcessResponse};
pub use limits::{Limits, MAX_PRIORITY, MIN_PRIORITY, RequestLimits};
pub use metrics::MetricsRenderer;
pub use parser_choice::ParserChoice;
pub use server::{DrainReport, Gateway, GatewayError};
