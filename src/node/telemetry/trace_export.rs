//! Exports request spans over OTLP/HTTP.
//!
//! The SDK's batch processor sends from its own thread and drops spans when its bounded queue is
//! full, so a slow collector never delays a request. The SDK reads the sampler, the queue size and
//! the request headers from the standard `OTEL_*` variables.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use opentelemetry::KeyValue;
use opentelemetry::trace::TracerProvider;
use opentelemetry_otlp::{Protocol, WithExportConfig};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::error::OTelSdkResult;
use opentelemetry_sdk::trace::{SdkTracerProvider, SpanData, SpanExporter};
use starling_ids::NodeId;
use starling_metrics::Metric;
use starling_platform::thread::spawn_blocking;
use starling_telemetry::SPAN_TARGET;
use tracing::{Level, Subscriber};
use tracing_subscriber::Layer;
use tracing_subscriber::filter::Targets;
use tracing_subscriber::registry::LookupSpan;

use crate::config::TraceEndpoint;

/// Lives as long as the global subscriber that feeds it.
static PROVIDER: OnceLock<SdkTracerProvider> = OnceLock::new();

/// Starts the exporter and returns a layer that sends it request spans, but no log events.
pub(crate) fn layer<S>(
    endpoint: &TraceEndpoint,
    node: Option<&NodeId>,
) -> Result<impl Layer<S> + use<S>, Box<dyn std::error::Error + Send + Sync>>
where
    S: Subscriber + for<'span> LookupSpan<'span>,
{
    let mut builder = opentelemetry_otlp::SpanExporter::builder()
        .with_http()
        .with_protocol(Protocol::HttpBinary);
    if let TraceEndpoint::Url(url) = endpoint {
        builder = builder.with_endpoint(url);
    }
    let inner = builder.build()?;

    let provider = PROVIDER.get_or_init(|| {
        let is_failing = AtomicBool::new(false);
        SdkTracerProvider::builder()
            .with_resource(resource(node))
            .with_batch_exporter(MonitoredExporter { inner, is_failing })
            .build()
    });

    Ok(tracing_opentelemetry::layer()
        .with_tracer(provider.tracer("starling"))
        .with_context_activation(false)
        .with_location(false)
        .with_target(false)
        .with_threads(false)
        .with_tracked_inactivity(false)
        .with_filter(Targets::new().with_target(SPAN_TARGET, Level::INFO)))
}

/// Exports the queued spans. The SDK waits for at most 5 s.
pub(crate) async fn flush() {
    if let Some(provider) = PROVIDER.get()
        && let Ok(Err(error)) = spawn_blocking(|| provider.force_flush()).await
    {
        tracing::warn!(%error, "failed to export the remaining spans");
    }
}

/// Describes this process. `OTEL_SERVICE_NAME` and `OTEL_RESOURCE_ATTRIBUTES` take precedence.
fn resource(node: Option<&NodeId>) -> Resource {
    let configured = Resource::builder().build();
    let is_unset = |default: &KeyValue| {
        let value = configured.get(&default.key);
        value.is_none_or(|value| value.as_str().starts_with("unknown_service"))
    };
    let defaults = [
        KeyValue::new("service.name", "starling"),
        KeyValue::new("service.version", env!("CARGO_PKG_VERSION")),
        KeyValue::new("process.pid", i64::from(std::process::id())),
    ];
    let instance = node.map(|node| KeyValue::new("service.instance.id", node.to_string()));
    Resource::builder()
        .with_attributes(defaults.into_iter().chain(instance).filter(is_unset))
        .build()
}

/// Counts exported spans, and logs when exports start or stop failing.
#[derive(Debug)]
struct MonitoredExporter {
    inner: opentelemetry_otlp::SpanExporter,
    is_failing: AtomicBool,
}

impl SpanExporter for MonitoredExporter {
    async fn export(&self, batch: Vec<SpanData>) -> OTelSdkResult {
        let num_spans = batch.len() as u64;
        let result = self.inner.export(batch).await;
        let outcome = if result.is_ok() { "ok" } else { "failed" };
        metrics::counter!(Metric::TraceSpansExported.name(), "outcome" => outcome)
            .increment(num_spans);
        let was_failing = self.is_failing.swap(result.is_err(), Ordering::Relaxed);
        match &result {
            Err(error) if !was_failing => tracing::warn!(
                %error,
                "failed to export spans; --otlp-traces-endpoint must accept OTLP over HTTP, usually on port 4318"
            ),
            Ok(()) if was_failing => tracing::info!("span export recovered"),
            _ => {}
        }
        result
    }

    fn shutdown_with_timeout(&self, timeout: Duration) -> OTelSdkResult {
        self.inner.shutdown_with_timeout(timeout)
    }

    fn set_resource(&mut self, resource: &Resource) {
        self.inner.set_resource(resource);
    }
}
