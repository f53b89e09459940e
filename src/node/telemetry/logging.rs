//! Initializes text or JSON logging on standard error, and trace export.
//!
//! A thread of its own writes the log, so that a reader that stalls costs log lines and not requests.

use std::io::IsTerminal;

use starling_metrics::Metric;
use starling_telemetry::{ACCESS_LOG_TARGET, SPAN_TARGET};
use tracing::subscriber::set_global_default;
use tracing_appender::non_blocking::{NonBlockingBuilder, WorkerGuard};
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::{EnvFilter, Layer, Registry};

use super::json_format::JsonFormat;
use super::trace_export;
use crate::config::{Config, LogFormat, env_var};

/// Suppresses ractor's per-session logs and spans, since Starling logs the relevant events itself.
/// A user filter that names these crates takes precedence.
const BASE_FILTER: &str = "ractor=error,ractor_cluster=error";

/// Lines that may wait to be written before further ones are dropped.
const MAX_BUFFERED_LINES: usize = 8_192;

/// Writes the buffered log lines when dropped, waiting for up to a second. Later lines are lost.
#[derive(Debug)]
#[must_use = "logging stops when the guard is dropped"]
pub struct LogGuard {
    _worker: WorkerGuard,
}

/// An error from installing the global subscriber.
#[derive(Debug, thiserror::Error)]
pub enum LoggingError {
    /// The log filter is invalid.
    #[error(transparent)]
    Filter(#[from] tracing_subscriber::filter::ParseError),
    /// The span exporter could not be built.
    #[error("cannot export traces: {0}; check --otlp-traces-endpoint and OTEL_EXPORTER_OTLP_*")]
    TraceExport(Box<dyn std::error::Error + Send + Sync>),
    /// The process already has a subscriber.
    #[error(transparent)]
    Install(#[from] tracing::subscriber::SetGlobalDefaultError),
}

/// Installs the global subscriber. Records of the `log` crate are not forwarded, because
/// `tokenizers` logs prompt text through it.
pub fn init(config: &Config) -> Result<LogGuard, LoggingError> {
    let mut directives = format!("{BASE_FILTER},{SPAN_TARGET}=off,{}", config.log_level);
    if config.access_log {
        directives += &format!(",{ACCESS_LOG_TARGET}=info");
    }
    let filter = EnvFilter::try_new(directives)?;

    let (writer, worker) = NonBlockingBuilder::default()
        .buffered_lines_limit(MAX_BUFFERED_LINES)
        .thread_name("log-writer")
        .finish(std::io::stderr());
    let errors = writer.error_counter();
    let make_writer = move || {
        metrics::counter!(Metric::LogLinesDropped.name()).absolute(errors.dropped_lines() as u64);
        writer.clone()
    };

    let use_color =
        std::io::stderr().is_terminal() && env_var("NO_COLOR").is_none_or(|v| v.is_empty());
    let fmt_layer = tracing_subscriber::fmt::layer().with_writer(make_writer);
    let layer: Box<dyn Layer<Registry> + Send + Sync> = match config.log {
        LogFormat::Human => fmt_layer.with_ansi(use_color).with_filter(filter).boxed(),
        LogFormat::Json => fmt_layer
            .json()
            .event_format(JsonFormat)
            .with_filter(filter)
            .boxed(),
    };

    let subscriber = tracing_subscriber::registry().with(layer);
    // Avoid an `Option` layer: `None` has no filter, so it would enable request spans.
    match &config.otlp_traces_endpoint {
        Some(endpoint) => {
            let spans = trace_export::layer(endpoint, config.name.as_ref());
            set_global_default(subscriber.with(spans.map_err(LoggingError::TraceExport)?))?;
        }
        None => set_global_default(subscriber)?,
    }
    Ok(LogGuard { _worker: worker })
}
