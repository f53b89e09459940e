//! The OpenAI-compatible HTTP gateway.
//!
//! A request passes through these modules in order: `http` accepts the connection, `routes`
//! authenticates and admits the request, [`openai`] validates it, [`preprocess`] tokenizes it,
//! `generation` runs it on the [`Backend`], and [`postprocess`] turns the output tokens into text.
//! The gateway accesses the cluster only through [`Backend`].
#![forbid(unsafe_code)]

mod http;
mod routes;
mod generation;
mod auth;
pub mod backend;
pub mod config;
pub mod openai;
pub mod preprocess;
pub mod postprocess;

mod admission;
mod ui;
mod state;
mod error;
#[cfg(test)]
mod fixtures;
mod limits;
mod metrics;
mod quota;
mod server;
#[cfg(test)]
mod tests;

pub use auth::api_keys::ApiKeys;
pub use backend::Backend;
pub use backend::BackendRequest;
pub use backend::GenerationStream;
pub use backend::Readiness;
pub use backend::InspectionQuery;
pub use auth::identity::ApiKey;
pub use auth::identity::Caller;
pub use limits::MAX_PRIORITY;
pub use limits::MIN_PRIORITY;
pub use auth::identity::Scope;
pub use auth::identity::RequestIdentity;
pub use limits::ConfigError;
pub use config::GatewayConfig;
pub use config::ParserChoice;
pub use limits::Limits;
pub use limits::RequestLimits;
pub use server::DrainReport;
pub use server::Gateway;
pub use server::GatewayError;
pub use metrics::MetricsRenderer;
