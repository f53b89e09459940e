//! Reads the load, phase, weights and adapters of a server that has passed its health check.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use serde_json::{Value, json};
use starling_engine::LoadError;
use starling_platform::thread::spawn_blocking;
use starling_protocol::adapters::is_on_demand;
use starling_protocol::weights::WeightsTag;
use tokio::task::JoinError;
use tokio::time::timeout;

use super::adapters::{AdapterPaths, AdapterTracker, parse_listing};
use super::sglang_phase::SglangPhase;
use crate::discovery::{DiscoveryError, get_sglang_info};
use crate::http::HttpError;
use crate::protocol::EngineProtocol;
use crate::protocol::media::VLLM_MEDIA_PATH;
use crate::resume::has_seed_bug;
use crate::server_metrics;
use crate::server_state::provenance::{Provenance, WeightInfo};
use crate::server_state::{ServerPhase, ServerState, configuration};
use crate::task_context::{EventSender, IoEvent, POLL_TIMEOUT, TaskContext};

/// vLLM lists the installed packages for its first `/server_info`.
const SERVER_INFO_TIMEOUT: Duration = Duration::from_secs(60);

/// How long an unloaded adapter stays advertised if the connector would report its return. Requests
/// then outlast an unload that is directly followed by a load.
const UNLOAD_GRACE: Duration = Duration::from_secs(2);

/// More adapters may not fit in the discovery record.
const MAX_ADAPTER_SLOTS: u64 = 96;

/// Why a server that passed its health check cannot be used.
#[derive(Debug, thiserror::Error)]
pub(super) enum ObserveError {
    #[error(transparent)]
    Discovery(#[from] DiscoveryError),
    #[error("/server_info: {0}")]
    ServerInfo(#[from] HttpError),
    #[error(transparent)]
    Checkpoint(#[from] LoadError),
    #[error(transparent)]
    Hashing(#[from] JoinError),
    #[error("/ready returned status 503, but the server is not paused")]
    NotReady,
    #[error("the server has been {0} for longer than --engine-pause-timeout-secs ({1:?})")]
    PauseTimeout(ServerPhase, Duration),
}

/// Follows one server process.
pub(super) struct Observer {
    context: Arc<TaskContext>,
    sender: EventSender,
    state: ServerState,
    /// The settings that the server's API or command line shows.
    settings: Value,
    model_path: Option<String>,
    /// Whether vLLM serves the routes of `VLLM_SERVER_DEV_MODE`, without which it cannot pause.
    has_dev_routes: bool,
    has_lora_routes: Option<bool>,
    is_vllm_paused: bool,
    sglang_phase: SglangPhase,
    not_serving_since: Option<Instant>,
    weight_info: WeightInfo,
    /// What `state.weights` was derived from.
    provenance: Option<Provenance>,
    adapters: AdapterTracker,
    adapter_missing_since: Option<Instant>,
}

impl Observer {
    pub(super) fn new(context: &Arc<TaskContext>, sender: &EventSender) -> Self {
        Self {
            context: context.clone(),
            sender: sender.clone(),
            state: ServerState::default(),
            settings: Value::Null,
            model_path: None,
            has_dev_routes: false,
            has_lora_routes: None,
            is_vllm_paused: false,
            sglang_phase: SglangPhase::default(),
            not_serving_since: None,
            weight_info: WeightInfo::default(),
            provenance: None,
            adapters: AdapterTracker::default(),
            adapter_missing_since: None,
        }
    }

    pub(super) fn is_serving(&self) -> bool {
        self.state.phase == ServerPhase::Serving
    }

    /// Reads what only a restart changes. Call whenever the server comes up.
    pub(super) async fn connect(&mut self, model_path: Option<String>) -> Result<(), ObserveError> {
        self.model_path = model_path;
        self.has_lora_routes = None;
        self.context.is_put_to_sleep.store(false, Ordering::Relaxed);
        self.provenance
            .take_if(|provenance| matches!(provenance, Provenance::Startup(_)));

        let client = &self.context.client;
        match self.context.protocol {
            EngineProtocol::Sglang => {
                self.settings = get_sglang_info(client, "server_info").await?
            }
            EngineProtocol::Vllm => {
                // A busy engine answers late, but a missing route is refused at once.
                let answer = self.context.poll_json("/is_paused").await;
                self.has_dev_routes = answer.is_none_or(|answer| answer["is_paused"].is_boolean());
                self.settings = self.fetch_vllm_settings().await?;
                self.state.lacks_token_media = self.lacks_token_media().await;

                // A server that does not answer in time may be an affected release.
                let answer = self.context.poll_json("/version").await;
                self.state.has_seed_bug = answer
                    .is_none_or(|answer| answer["version"].as_str().is_some_and(has_seed_bug));
            }
            _ => {}
        }
        Ok(())
    }

    async fn lacks_token_media(&self) -> bool {
        let client = &self.context.client;
        match client.get(VLLM_MEDIA_PATH, POLL_TIMEOUT).await {
            Ok((404, _)) => true,
            // The route exists, but a disabled one refuses a request before validating it.
            Ok((405, _)) => {
                let invalid = json!({"token_ids": null});
                let answer = timeout(POLL_TIMEOUT, client.post(VLLM_MEDIA_PATH, &invalid)).await;
                matches!(answer, Ok(Ok(response)) if response.status() == 403)
            }
            _ => false,
        }
    }

    async fn fetch_vllm_settings(&self) -> Result<Value, HttpError> {
        let options = &self.context.options;
        // A connector reports the settings itself.
        if !self.has_dev_routes || options.connector_socket.is_some() {
            return Ok(options.launch_settings.clone());
        }

        let path = "/server_info?config_format=json";
        let (_, body) = self.context.client.get(path, SERVER_INFO_TIMEOUT).await?;
        let info: Value = serde_json::from_slice(&body).unwrap_or_default();
        let config = &info["vllm_config"];
        let mut settings = config["model_config"].clone();
        if !settings.is_object() {
            return Ok(options.launch_settings.clone());
        }
        settings["kv_cache_dtype"] = config["cache_config"]["cache_dtype"].clone();
        settings["max_cpu_loras"] = config["lora_config"]["max_cpu_loras"].clone();
        Ok(settings)
    }

    /// Sends the server's load and state to the engine. `is_ready` is SGLang's readiness.
    ///
    /// The phase is read before the weights, so that an update within a pause is seen before the
    /// end of that pause.
    pub(super) async fn poll(&mut self, is_ready: bool) -> Result<(), ObserveError> {
        let started_at = Instant::now();
        let mut phase = self.fetch_phase(is_ready).await?;
        let weights = self.fetch_weight_info().await;
        let metrics = self.fetch_metrics().await;
        let listing = self.fetch_adapters().await;
        if let Some(capacity) = self.find_adapter_capacity(metrics.as_deref()).await {
            self.state.max_adapters = capacity.min(MAX_ADAPTER_SLOTS) as u32;
        }

        if let Some(text) = &metrics {
            let rank = self.context.options.rank.map(|rank| rank.id);
            self.sender
                .send(IoEvent::Load(server_metrics::parse(text, rank)))
                .await;
            if phase == ServerPhase::Paused && server_metrics::is_vllm_asleep(text) {
                phase = ServerPhase::Asleep;
            }
        }

        let report = self.context.report.lock().clone();
        let model = report.as_ref().map(|report| &report.model);
        if let Some(model) = model {
            let tag = model.version.as_deref().and_then(WeightsTag::parse);
            self.state.tag = tag.unwrap_or_default();
        }
        match (model, weights) {
            (Some(model), _) if model.is_updating => phase = ServerPhase::Updating,
            (Some(model), _) => {
                let has_revision = self.context.checkpoint.options.revision.is_some();
                let path = self.model_path.clone();
                self.identify(Provenance::from_report(model, path, has_revision))
                    .await?;
            }
            (None, Some(weights)) => self.follow_api(&weights, metrics.as_deref()).await?,
            // A busy engine has not answered, so its weights are unconfirmed.
            (None, None) if self.provenance.is_some() => return self.publish(phase).await,
            (None, None) => return self.publish(ServerPhase::Updating).await,
        }

        let settings = model
            .map(|model| &model.configuration)
            .filter(|reported| !reported.is_null())
            .unwrap_or(&self.settings);
        self.state.configuration = configuration::digest(settings);
        self.state.are_weights_polled &= report.is_none();
        self.state.report = report;
        self.update_adapters(listing).await?;

        self.state.confirmed_at = Some(started_at);
        self.publish(phase).await?;
        self.context.confirmed_at.send_replace(Some(started_at));
        Ok(())
    }

    async fn publish(&mut self, phase: ServerPhase) -> Result<(), ObserveError> {
        let limit = self.context.options.pause_timeout;
        if phase == ServerPhase::Serving || self.context.is_put_to_sleep.load(Ordering::Relaxed) {
            self.not_serving_since = None;
        } else if self
            .not_serving_since
            .get_or_insert_with(Instant::now)
            .elapsed()
            > limit
        {
            return Err(ObserveError::PauseTimeout(phase, limit));
        }

        let digests = self.state.identity().adapters;
        self.context.adapter_digests.send_replace(digests);

        self.state.phase = phase;
        self.sender
            .send(IoEvent::State(Box::new(self.state.clone())))
            .await;
        Ok(())
    }

    async fn follow_api(
        &mut self,
        answer: &Value,
        metrics: Option<&str>,
    ) -> Result<(), ObserveError> {
        let text = |name: &str| answer[name].as_str().map(str::to_owned);
        let loads = metrics.map(server_metrics::sglang_weight_loads);
        let info = WeightInfo {
            path: text("model_path").or_else(|| self.model_path.clone()),
            version: text("weight_version").filter(|version| version != "default"),
            loads: loads.unwrap_or_else(|| self.weight_info.loads.clone()),
        };
        self.state.are_weights_polled = !answer.is_null();

        let was_polled = self.provenance.is_some() && self.state.report.is_none();
        if was_polled && info == self.weight_info {
            return Ok(());
        }
        if was_polled {
            self.state.cache_epoch = rand::random();
            // Hashing the new weights can take minutes.
            self.publish(ServerPhase::Updating).await?;
        }

        let was_tagged = was_polled && self.state.tag != WeightsTag::default();
        let tag = match info.version.as_deref().map(WeightsTag::parse) {
            Some(Some(tag)) if !was_tagged || info.version != self.weight_info.version => Some(tag),
            // Another client has changed the weights.
            Some(_) if was_tagged => Some(WeightsTag::UNKNOWN),
            _ => None,
        };
        let provenance = match tag {
            Some(tag) => Provenance::Tagged(tag, self.state.cache_epoch),
            None if was_tagged => Provenance::Startup(info.path.clone()),
            None => Provenance::from_api(&info, was_polled.then_some(&self.weight_info)),
        };

        self.identify(provenance).await?;
        self.state.tag = tag.unwrap_or_default();
        self.weight_info = info;
        Ok(())
    }

    async fn identify(&mut self, provenance: Provenance) -> Result<(), ObserveError> {
        if self.provenance.as_ref() != Some(&provenance) {
            let source = self.context.checkpoint.clone();
            let loaded = provenance.clone();
            self.state.weights = spawn_blocking(move || source.identify_loaded(&loaded)).await??;
            self.provenance = Some(provenance);
        }
        Ok(())
    }

    async fn update_adapters(
        &mut self,
        mut listing: Option<AdapterPaths>,
    ) -> Result<(), JoinError> {
        if let (Some(paths), Some(report)) = (&mut listing, &self.state.report) {
            let is_missing =
                |name| self.state.adapters.contains_key(name) && !paths.contains_key(name);
            let missing: Vec<_> = report
                .adapters
                .iter()
                .filter(|(name, _)| is_missing(*name) && !is_on_demand(name))
                .collect();

            let since = self
                .adapter_missing_since
                .take()
                .unwrap_or_else(Instant::now);
            if !missing.is_empty() && since.elapsed() < UNLOAD_GRACE {
                self.adapter_missing_since = Some(since);
                for (name, load) in missing {
                    paths.insert(name.clone(), load.files.path.clone());
                }
            }
        }

        let mut tracker = std::mem::take(&mut self.adapters);
        let report = self.state.report.clone();
        let num_ranks = self.context.expected.ranks.len();
        let update = move || {
            tracker.update(listing, report.as_deref(), num_ranks);
            tracker
        };

        self.adapters = spawn_blocking(update).await?;
        self.state.adapters = self.adapters.adapters();
        Ok(())
    }

    /// Returns how many adapters the server holds without evicting one, or `None` if unknown.
    async fn find_adapter_capacity(&mut self, metrics: Option<&str>) -> Option<u64> {
        let context = &self.context;
        if !context.options.url.is_loopback() {
            return Some(0);
        }
        // SGLang cannot load adapters into data-parallel ranks.
        if self.settings["enable_lora"] == true && context.options.rank.is_none() {
            let limit = self.settings["max_host_loras"].as_u64();
            return limit.or(self.settings["max_device_loras"].as_u64());
        }

        let max_loras = server_metrics::vllm_max_loras(metrics?)?;
        if self.has_lora_routes.is_none() {
            let probe = context.client.get("/v1/load_lora_adapter", POLL_TIMEOUT);
            self.has_lora_routes = Some(probe.await.ok()?.0 == 405);
        }
        let limit = self.settings["max_cpu_loras"].as_u64().unwrap_or(max_loras);
        Some(if self.has_lora_routes? { limit } else { 0 })
    }

    async fn fetch_phase(&mut self, is_ready: bool) -> Result<ServerPhase, ObserveError> {
        if self.context.is_put_to_sleep.load(Ordering::Relaxed) {
            self.sglang_phase = SglangPhase::default();
            return Ok(ServerPhase::Asleep);
        }
        if self.context.protocol == EngineProtocol::Sglang {
            let can_sleep = self.settings["enable_memory_saver"] == true;
            let phase = self
                .sglang_phase
                .poll(&self.context, is_ready, can_sleep)
                .await;
            return phase.ok_or(ObserveError::NotReady);
        }

        if !self.has_dev_routes {
            return Ok(ServerPhase::Serving);
        }
        if let Some(answer) = self.context.poll_json("/is_paused").await {
            self.is_vllm_paused = answer["is_paused"] == true;
        }
        Ok(if self.is_vllm_paused {
            ServerPhase::Paused
        } else {
            ServerPhase::Serving
        })
    }

    async fn fetch_weight_info(&self) -> Option<Value> {
        let context = &self.context;
        let has_connector = context.report.lock().is_some();
        match context.protocol {
            _ if has_connector => None,
            EngineProtocol::Sglang => match context.poll_json("/model_info").await? {
                Value::Null => context.poll_json("/get_model_info").await,
                answer => Some(answer),
            },
            _ if self.has_dev_routes => context.poll_json("/weight_info").await,
            _ => Some(Value::Null),
        }
    }

    async fn fetch_metrics(&self) -> Option<String> {
        // TensorRT-LLM's `/metrics` is a queue of iteration statistics that each request drains.
        if matches!(
            self.context.protocol,
            EngineProtocol::Trtllm | EngineProtocol::OpenAi
        ) {
            return None;
        }
        let (status, body) = self
            .context
            .client
            .get("/metrics", POLL_TIMEOUT)
            .await
            .ok()?;
        (status == 200).then(|| String::from_utf8_lossy(&body).into_owned())
    }

    async fn fetch_adapters(&self) -> Option<AdapterPaths> {
        if !matches!(
            self.context.protocol,
            EngineProtocol::Vllm | EngineProtocol::Sglang
        ) {
            return None;
        }
        parse_listing(&self.context.poll_json("/v1/models").await?)
    }
}
