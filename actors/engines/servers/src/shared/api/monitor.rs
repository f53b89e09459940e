//! How a server shows its load, its phase and its weights.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use serde_json::Value;

use super::query::DiscoveryError;
use crate::shared::http::HttpClient;
use crate::shared::http::addresses::DataParallelRank;
use crate::shared::state::metrics::ServerLoad;
use crate::shared::state::provenance::WeightLoad;
use crate::shared::state::{ServerPhase, ServerTraits};

/// Polls one run of a server.
#[async_trait]
pub(crate) trait ServerMonitor: Send + Sync {
    /// Reads what only a restart changes. Called whenever the server comes up.
    async fn connect(&mut self, _: &MonitorContext<'_>) -> Result<ServerTraits, DiscoveryError> {
        Ok(ServerTraits::default())
    }

    /// Returns `None` if the server generates although its readiness route says otherwise.
    ///
    /// The phase must be read before the weights, so that an update within a pause is seen before
    /// the end of that pause.
    async fn poll(&mut self, context: &MonitorContext<'_>) -> Option<Observation>;
}

/// Monitors a server that shows nothing but its health.
pub(crate) struct HealthOnly;

#[async_trait]
impl ServerMonitor for HealthOnly {
    async fn poll(&mut self, _: &MonitorContext<'_>) -> Option<Observation> {
        Some(Observation::serving(None))
    }
}

/// What the node knows about the server at the start of a poll.
pub(crate) struct MonitorContext<'a> {
    pub(crate) client: &'a Arc<HttpClient>,
    pub(crate) rank: Option<DataParallelRank>,
    /// See [`crate::ServerOptions::pause_timeout`].
    pub(crate) pause_timeout: Duration,
    /// See [`crate::ServerOptions::launch_settings`].
    pub(crate) launch_settings: &'a Value,
    /// Whether a KV connector is configured.
    pub(crate) expects_connector: bool,
    /// Whether a KV connector reports the weights, which then need no polling.
    pub(crate) has_report: bool,
    /// The answer of the readiness route.
    pub(crate) is_ready: bool,
    /// Whether the node waits for the server to finish a request.
    pub(crate) has_requests: bool,
    /// Whether the server sleeps at this node's request, which makes polling its phase pointless.
    pub(crate) is_put_to_sleep: bool,
}

/// The result of one poll.
pub(crate) struct Observation {
    pub(crate) phase: ServerPhase,
    pub(crate) load: Option<ServerLoad>,
    /// The server's `/metrics`, which the node exports again.
    pub(crate) metrics: Option<String>,
    /// `None` if they were not polled, or a busy server did not answer.
    pub(crate) weights: Option<PolledWeights>,
    /// How many adapters the node can load without evicting one, or `None` if unknown.
    pub(crate) adapter_capacity: Option<u64>,
}

impl Observation {
    /// Describes a server whose phase and weights never change.
    pub(crate) fn serving(load: Option<ServerLoad>) -> Self {
        Self {
            phase: ServerPhase::Serving,
            load,
            metrics: None,
            weights: Some(PolledWeights::default()),
            adapter_capacity: None,
        }
    }
}

/// What a server's API shows of its weights.
#[derive(Default)]
pub(crate) struct PolledWeights {
    /// Whether a change of weights would show.
    pub(crate) shows_changes: bool,
    pub(crate) path: Option<String>,
    pub(crate) version: Option<String>,
    /// `None` if unknown.
    pub(crate) loads: Option<Vec<WeightLoad>>,
    /// Whether an update has failed, and no version has been declared since.
    pub(crate) has_failed: bool,
}

impl PolledWeights {
    /// Reads an object with `model_path` and `weight_version`, or null for a missing route.
    pub(crate) fn parse(answer: &Value) -> Self {
        let text = |name: &str| answer[name].as_str().map(str::to_owned);
        Self {
            shows_changes: !answer.is_null(),
            path: text("model_path"),
            version: text("weight_version").filter(|version| version != "default"),
            loads: None,
            has_failed: false,
        }
    }
}
