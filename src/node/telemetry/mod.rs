//! Sets up a node's logs, Prometheus metrics and trace export.

mod json_format;
pub mod logging;
pub mod prometheus;
mod scoped_metrics;
pub(crate) mod trace_export;
