//! Serves the probes and `/metrics` while the node waits for its peers, model or engine.
//!
//! The supervision tree does not exist yet, so the server is a plain task. Starting it also reports
//! an unusable address, certificate or API key before the model loads.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use starling_gateway::{Gateway, GatewayConfig, GatewayError};
use tokio::task::JoinSet;

use starling_managed_engine::group::EngineGroup;

use super::join::JOINING;
use super::telemetry::prometheus::MetricsHandle;

/// Stops serving when dropped. The default value serves nothing.
#[derive(Debug, Default)]
pub(super) struct StartupServer {
    task: JoinSet<()>,
    is_joining: Arc<AtomicBool>,
}

impl StartupServer {
    pub(super) async fn start(
        config: Option<GatewayConfig>,
        metrics: MetricsHandle,
        group: Option<EngineGroup>,
    ) -> Result<Self, GatewayError> {
        let Some(config) = config else {
            return Ok(Self::default());
        };

        let render_metrics = Arc::new(move || metrics.render());
        let is_joining = Arc::<AtomicBool>::default();
        let shared = is_joining.clone();
        let reason = move || {
            let joining = shared.load(Ordering::Relaxed).then(|| JOINING.to_owned());
            group.as_ref().map(EngineGroup::describe).or(joining)
        };
        let gateway = Gateway::bind_starting(config, render_metrics, reason).await?;

        let mut task = JoinSet::new();
        task.spawn(async move {
            Box::pin(gateway.serve(std::future::pending())).await;
        });
        Ok(Self { task, is_joining })
    }

    /// Sets whether the probes report that the node has yet to join.
    pub(super) fn set_joining(&self, is_joining: bool) {
        self.is_joining.store(is_joining, Ordering::Relaxed);
    }

    /// Closes the connections and returns once the address is free.
    pub(super) async fn stop(mut self) {
        self.task.shutdown().await;
    }
}
