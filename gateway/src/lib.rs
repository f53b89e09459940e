//! The OpenAI HTTP API in front of the cluster.
//!
//! A request passes through the files in this order: `connection` takes it, `server` finds its route, `admission` counts it,
//! [`openai`] validates it, `dispatch` selects a model version,
//! [`prompt`] turns it into tokens, the [`Backend`] finds a worker, `run` follows the
//! answer, [`text`] turns tokens into text, `sse` or `reply` writes it. The gateway knows the cluster only as a
//! [`Backend`]; it holds no actor and no link.
#![forbid(unsafe_code)]

pub mod backend;
pub mod config;
pub mod openai;
pub mod prompt;
pub mod text;

mod admission;
mod api_keys;
mod batch;
mod caller;
mod chat;
mod completions;
mod connection;
mod console;
mod context;
mod dispatch;
mod error;
#[cfg(test)]
mod fixtures;
mod limits;
mod manner;
mod metrics;
mod models;
mod pool;
mod quota;
mod ratelimit;
mod read_ahead;
mod reply;
mod respond;
mod run;
mod server;
mod sse;
#[cfg(test)]
mod tests;
mod version_affinity;

pub use api_keys::ApiKeys;
pub use backend::Backend;
pub use backend::Call;
pub use backend::Generation;
pub use backend::Readiness;
pub use backend::View;
pub use caller::ApiKey;
pub use caller::Caller;
pub use caller::PRIORITY_MAX;
pub use caller::PRIORITY_MIN;
pub use caller::Scope;
pub use caller::Who;
pub use config::ConfigError;
pub use config::GatewayConfig;
pub use config::ParserChoice;
pub use limits::Limits;
pub use limits::RequestLimits;
pub use server::DrainReport;
pub use server::Gateway;
pub use server::GatewayError;
pub use server::MetricsRender;
