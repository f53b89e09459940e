//! Polls vLLM. Its phase, weights and settings show only with `VLLM_SERVER_DEV_MODE`.

use std::time::Duration;

use async_trait::async_trait;
use serde_json::{Value, json};
use starling_protocol::pass_through::EngineApi;
use tokio::time::timeout;

use super::update_history::UpdateHistory;
use super::{control, generate, metrics};
use crate::shared::api::monitor::{MonitorContext, Observation, PolledWeights, ServerMonitor};
use crate::shared::api::query::{DiscoveryError, POLL_TIMEOUT, poll_json, poll_metrics};
use crate::shared::http::HttpClient;
use crate::shared::state::metrics::{Samples, StatedLimits};
use crate::shared::state::{ServerPhase, ServerTraits};

/// vLLM lists the installed packages for its first `/server_info`.
const SERVER_INFO_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Default)]
pub(super) struct VllmMonitor {
    has_dev_routes: bool,
    has_lora_routes: Option<bool>,
    max_cpu_loras: Option<u64>,
    is_paused: bool,
    updates: UpdateHistory,
}

#[async_trait]
impl ServerMonitor for VllmMonitor {
    async fn connect(
        &mut self,
        context: &MonitorContext<'_>,
    ) -> Result<ServerTraits, DiscoveryError> {
        let client = context.client;
        // A busy engine answers late, but a missing route is refused at once.
        let answer = poll_json(client, "/is_paused").await;
        self.has_dev_routes = answer.is_none_or(|answer| answer["is_paused"].is_boolean());
        self.has_lora_routes = None;

        let settings = self.fetch_settings(context).await?;
        self.max_cpu_loras = settings["max_cpu_loras"].as_u64();

        let version = poll_json(client, "/version").await;
        Ok(ServerTraits {
            limits: StatedLimits::parse(
                &settings["max_num_seqs"],
                &settings["max_num_batched_tokens"],
            ),
            settings: settings.into(),
            lacks_token_media: lacks_token_media(client).await,
            unsalted_apis: find_unsalted_apis(
                version.as_ref().and_then(|it| it["version"].as_str()),
            ),
            // A server that does not answer in time may be an affected release.
            has_seed_bug: version
                .is_none_or(|answer| answer["version"].as_str().is_some_and(has_seed_bug)),
        })
    }

    async fn poll(&mut self, context: &MonitorContext<'_>) -> Option<Observation> {
        let client = context.client;
        if self.has_dev_routes
            && !context.is_put_to_sleep
            && let Some(answer) = poll_json(client, "/is_paused").await
        {
            self.is_paused = answer["is_paused"] == true;
        }

        let weights = match (context.has_report, self.has_dev_routes) {
            (true, _) => None,
            (false, true) => poll_json(client, "/weight_info").await,
            (false, false) => Some(Value::Null),
        };

        let text = poll_metrics(client).await;
        let samples = text.as_deref().map(Samples::parse);
        if let Some(samples) = &samples {
            self.updates.observe(samples);
        }
        let weights = weights.as_ref().map(PolledWeights::parse);
        if let Some(weights) = &weights {
            self.updates.observe_version(weights.version.as_deref());
        }

        let phase = if !self.has_dev_routes || !self.is_paused {
            ServerPhase::Serving
        } else if samples.as_ref().is_some_and(metrics::is_asleep) {
            ServerPhase::Asleep
        } else {
            ServerPhase::Paused
        };

        let rank = context.rank.map(|rank| rank.id);
        Some(Observation {
            phase,
            load: samples.map(|samples| metrics::load(samples, rank)),
            weights: weights.map(|weights| PolledWeights {
                has_failed: self.updates.has_failed(),
                ..weights
            }),
            adapter_capacity: self.find_adapter_capacity(client, text.as_deref()).await,
            metrics: text,
        })
    }
}

impl VllmMonitor {
    async fn fetch_settings(&self, context: &MonitorContext<'_>) -> Result<Value, DiscoveryError> {
        // A connector reports the settings itself.
        if !self.has_dev_routes || context.expects_connector {
            return Ok(context.launch_settings.clone());
        }

        let response = context
            .client
            .get(control::SERVER_INFO, SERVER_INFO_TIMEOUT);
        let (_, body) = response
            .await
            .map_err(|error| DiscoveryError::NotReady(format!("/server_info: {error}")))?;
        let info: Value = serde_json::from_slice(&body).unwrap_or_default();
        let config = &info["vllm_config"];

        let mut settings = config["model_config"].clone();
        if !settings.is_object() {
            return Ok(context.launch_settings.clone());
        }
        settings["kv_cache_dtype"] = config["cache_config"]["cache_dtype"].clone();
        settings["max_cpu_loras"] = config["lora_config"]["max_cpu_loras"].clone();
        for name in ["max_num_seqs", "max_num_batched_tokens"] {
            settings[name] = config["scheduler_config"][name].clone();
        }
        Ok(settings)
    }

    async fn find_adapter_capacity(
        &mut self,
        client: &HttpClient,
        metrics: Option<&str>,
    ) -> Option<u64> {
        let max_loras = metrics::max_loras(metrics?)?;
        if self.has_lora_routes.is_none() {
            let probe = client.get(control::API.load_adapter, POLL_TIMEOUT);
            self.has_lora_routes = Some(probe.await.ok()?.0 == 405);
        }

        let limit = self.max_cpu_loras.unwrap_or(max_loras);
        Some(if self.has_lora_routes? { limit } else { 0 })
    }
}

async fn lacks_token_media(client: &HttpClient) -> bool {
    match client.get(generate::PATH, POLL_TIMEOUT).await {
        Ok((404, _)) => true,
        // The route exists, but a disabled one refuses a request before validating it.
        Ok((405, _)) => {
            let invalid = json!({"token_ids": null});
            let answer = timeout(POLL_TIMEOUT, client.post(generate::PATH, &invalid)).await;
            matches!(answer, Ok(Ok(response)) if response.status() == 403)
        }
        _ => false,
    }
}

/// Returns the endpoints on which a vLLM release is not known to apply `cache_salt`. 0.32 applies it
/// to generative scoring, and 0.36 also to Cohere's embeddings.
fn find_unsalted_apis(version: Option<&str>) -> &'static [EngineApi] {
    match version.and_then(parse_release) {
        Some((1.., _) | (0, 36..)) => &[],
        Some((0, 32..)) => &[EngineApi::EmbedV2],
        _ => &[EngineApi::EmbedV2, EngineApi::GenerativeScoring],
    }
}

/// Returns the major and the minor version.
fn parse_release(version: &str) -> Option<(u32, u32)> {
    let mut numbers = version.split('.').map(str::parse);
    Some((numbers.next()?.ok()?, numbers.next()?.ok()?))
}

/// Returns whether this vLLM release crashes on a CPU when it splits the prefill of a seeded request.
/// Its API does not reveal the device.
fn has_seed_bug(version: &str) -> bool {
    matches!(parse_release(version), Some((0, ..34)))
}
