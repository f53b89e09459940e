//! Serves the probes and `/metrics` while the node waits for its model or engine.
//!
//! The supervision tree does not exist yet, so the server is a plain task. Starting it also reports
//! an unusable address, certificate or API key before the model loads.

use std::sync::Arc;

use metrics_exporter_prometheus::PrometheusHandle;
use starling_gateway::{Gateway, GatewayConfig, GatewayError};
use tokio::task::JoinSet;

use starling_managed_engine::group::EngineGroup;

/// Stops serving when dropped. The default value serves nothing.
#[derive(Debug, Default)]
pub(super) struct StartupServer {
    task: JoinSet<()>,
}

impl StartupServer {
    pub(super) async fn start(
        config: Option<GatewayConfig>,
        metrics: PrometheusHandle,
        group: Option<EngineGroup>,
    ) -> Result<Self, GatewayError> {
        let Some(config) = config else {
            return Ok(Self::default());
        };

        let render_metrics = Arc::new(move || metrics.render());
        let reason = move || group.as_ref().map(EngineGroup::describe);
        let gateway = Gateway::bind_starting(config, render_metrics, reason).await?;

        let mut task = JoinSet::new();
        task.spawn(async move {
            Box::pin(gateway.serve(std::future::pending())).await;
        });
        Ok(Self { task })
    }

    /// Closes the connections and returns once the address is free.
    pub(super) async fn stop(mut self) {
        self.task.shutdown().await;
    }
}
