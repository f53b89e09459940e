//! Initializes text or JSON logging on standard error.

use std::io::IsTerminal;

use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;
use tracing_subscriber::{EnvFilter, Layer, Registry};

use crate::config::{LogFormat, env_var};

/// Suppresses ractor's per-session logs and spans, since Starling logs the relevant events itself.
/// A user filter that names these crates takes precedence.
const BASE_FILTER: &str = "ractor=error,ractor_cluster=error";

/// Installs the global subscriber. `level` is a log level or an `EnvFilter` expression.
pub fn init(format: LogFormat, level: &str) -> Result<(), String> {
    let filter = EnvFilter::try_new(format!("{BASE_FILTER},{level}")).map_err(|e| e.to_string())?;
    let use_color =
        std::io::stderr().is_terminal() && env_var("NO_COLOR").is_none_or(|v| v.is_empty());
    let fmt_layer = tracing_subscriber::fmt::layer().with_writer(std::io::stderr);
    let layer: Box<dyn Layer<Registry> + Send + Sync> = match format {
        LogFormat::Human => fmt_layer.with_ansi(use_color).with_filter(filter).boxed(),
        LogFormat::Json => fmt_layer
            .json()
            .flatten_event(true)
            .with_filter(filter)
            .boxed(),
    };
    tracing_subscriber::registry()
        .with(layer)
        .try_init()
        .map_err(|e| e.to_string())
}
