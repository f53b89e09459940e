//! The OpenAI HTTP API in front of the cluster.
//!
//! A request passes through the files in this order: `connection` takes it, `server` finds its route, `admission` counts it,
//! [`openai`] validates it, `dispatch` selects a model version,
//! [`prompt`] turns it into tokens, the [`Backend`] finds a worker, `run` follows the
//! answer, [`text`] turns tokens into text, `sse` or `reply` writes it. The gateway knows the cluster only as a
//! [`Backend`]; it holds no actor and no link.
#![forbid(unsafe_code)]

pub mod http;
pub mod routes;
pub mod generation;
pub mod auth;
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
pub use backend::Call;
pub use backend::Generation;
pub use backend::Readiness;
pub use backend::View;
pub use auth::identity::ApiKey;
pub use auth::identity::Caller;
pub use auth::identity::PRIORITY_MAX;
pub use auth::identity::PRIORITY_MIN;
pub use auth::identity::Scope;
pub use auth::identity::Who;
pub use config::ConfigError;
pub use config::GatewayConfig;
pub use config::ParserChoice;
pub use limits::Limits;
pub use limits::RequestLimits;
pub use server::DrainReport;
pub use server::Gateway;
pub use server::GatewayError;
pub use server::MetricsRender;
