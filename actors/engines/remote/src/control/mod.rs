//! Changes the adapters, weights and phase of vLLM or SGLang through the server's own API.

mod validation;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use futures::future::{BoxFuture, try_join_all};
use itertools::Itertools;
use parking_lot::Mutex;
use serde_json::{Value, json};
use starling_engine::control::{ControlError, EngineAction, EngineControl};
use starling_platform::thread::spawn_blocking;
use starling_protocol::weights::WeightsTag;

use self::validation::{check_adapter, check_checkpoint, rejected};
use crate::checkpoint_identity::CheckpointSource;
use crate::discovery::ServerMetadata;
use crate::health::confirm_weights;
use crate::http::{HttpClient, read_body};
use crate::protocol::EngineProtocol;
use crate::task_context::TaskContext;

/// Each pair has vLLM's route, then SGLang's.
const BEGIN_TRANSFER: [&str; 2] = ["/start_weight_update", "/begin_weight_update"];
const END_TRANSFER: [&str; 2] = ["/finish_weight_update", "/end_weight_update"];
const VLLM_TRANSFER_ROUTES: &[&str] = &[
    "/init_weight_transfer_engine",
    "/update_weights",
    "/shutdown_weight_transfer_engine",
];
const SGLANG_TRANSFER_ROUTES: &[&str] = &[
    "/init_weights_update_group",
    "/update_weights_from_distributed",
    "/update_weights_from_ipc",
    "/update_weights_from_tensor",
    "/destroy_weights_update_group",
];

/// vLLM is slow to answer its first `/server_info`.
const GET_TIMEOUT: Duration = Duration::from_secs(60);

type Outcome = Result<String, ControlError>;

pub(crate) struct ServerControl {
    pub(crate) protocol: EngineProtocol,
    /// Has no connection pool, and so never repeats a request.
    pub(crate) client: HttpClient,
    pub(crate) is_loopback: bool,
    pub(crate) source: CheckpointSource,
    /// By worker index.
    pub(crate) ranks: Mutex<BTreeMap<u16, Weak<TaskContext>>>,
    pub(crate) has_open_transfer: AtomicBool,
}

impl EngineControl for ServerControl {
    fn perform(&self, action: EngineAction) -> BoxFuture<'_, Outcome> {
        Box::pin(async move {
            if !self.is_loopback {
                return Err(rejected("--engine-url must be a loopback address"));
            }
            let result = self.execute(action).await;
            if matches!(result, Err(ControlError::Unavailable(_))) {
                return result;
            }

            // Waiting keeps the health checks from missing a state between two actions.
            let ranks = self.list_ranks();
            let checks = Vec::from_iter(ranks.iter().map(|rank| confirm_weights(rank, true, None)));
            match try_join_all(checks).await {
                Ok(_) => result,
                // A dying server also refuses valid input.
                Err(_) => result.map_err(unavailable),
            }
        })
    }

    fn transfer_routes(&self) -> Vec<&'static str> {
        let mut routes = vec![self.select(BEGIN_TRANSFER), self.select(END_TRANSFER)];
        routes.extend_from_slice(self.select([VLLM_TRANSFER_ROUTES, SGLANG_TRANSFER_ROUTES]));
        routes
    }
}

impl ServerControl {
    async fn execute(&self, action: EngineAction) -> Outcome {
        match action {
            EngineAction::CheckWeights(path) => return self.check_weights(path).await,
            EngineAction::Forward { route, body } => return self.forward(&route, &body).await,
            EngineAction::LoadAdapter { name, path } if !self.has_adapter(&name) => {
                self.load_adapter(&name, path).await?
            }
            EngineAction::UnloadAdapter(name) if self.has_adapter(&name) => {
                let route = self.select(["/v1/unload_lora_adapter", "/unload_lora_adapter"]);
                self.post(route, json!({"lora_name": name})).await?
            }
            EngineAction::LoadAdapter { .. } | EngineAction::UnloadAdapter(_) => String::new(),
            EngineAction::Pause => self.call(["/pause", "/pause_generation"]).await?,
            EngineAction::Resume => self.call(["/resume", "/continue_generation"]).await?,
            EngineAction::LoadWeights(path) => self.load_weights(path).await?,
            EngineAction::DeclareWeights(tag) => self.declare(tag).await?,
            EngineAction::Sleep => self.sleep().await?,
            EngineAction::Wake => {
                // The pause timeout applies again if the server fails to wake.
                self.set_asleep(false);
                self.call(["/wake_up", "/resume_memory_occupation"]).await?
            }
        };
        Ok(String::new())
    }

    async fn load_adapter(&self, name: &str, path: PathBuf) -> Outcome {
        let body = json!({"lora_name": name, "lora_path": path.to_str()});
        let model = self.find_startup_model().await?;
        let check = spawn_blocking(move || check_adapter(&path, &model));
        check.await.map_err(unavailable)??;

        let route = self.select(["/v1/load_lora_adapter", "/load_lora_adapter"]);
        match self.post(route, body).await {
            // Clients see the reason, so paths are removed.
            Err(ControlError::Rejected(reason)) => {
                let mut words = reason.split(' ').filter(|word| !word.contains('/'));
                Err(rejected(words.join(" ")))
            }
            result => result,
        }
    }

    async fn check_weights(&self, path: Option<PathBuf>) -> Outcome {
        let is_vllm = self.protocol == EngineProtocol::Vllm;
        if is_vllm && self.get("/is_paused").await?["is_paused"].is_null() {
            return Err(rejected("start vLLM with VLLM_SERVER_DEV_MODE=1"));
        }

        let model = self.find_startup_model().await?;
        let source = self.source.clone();
        let check = spawn_blocking(move || check_checkpoint(path.as_deref(), &model, &source));
        check.await.map_err(unavailable)?
    }

    async fn load_weights(&self, path: Option<PathBuf>) -> Outcome {
        if self.has_open_transfer.swap(false, Ordering::Relaxed)
            && let Err(error) = self.call(END_TRANSFER).await
        {
            tracing::warn!(%error, "failed to end an abandoned weight transfer");
        }

        let path = path.unwrap_or(self.find_startup_model().await?);
        let route = self.select(["/collective_rpc", "/update_weights_from_disk"]);
        let body = self.select([
            json!({"method": "reload_weights", "kwargs": {"weights_path": path.to_str()}}),
            json!({"model_path": path.to_str()}),
        ]);
        self.post(route, body).await
    }

    async fn forward(&self, route: &str, body: &str) -> Outcome {
        // The engine also executes a call that is canceled.
        if BEGIN_TRANSFER.contains(&route) {
            self.has_open_transfer.store(true, Ordering::Relaxed);
        }

        let response = self.post(route, body.parse().map_err(rejected)?).await?;
        if END_TRANSFER.contains(&route) {
            self.has_open_transfer.store(false, Ordering::Relaxed);
        }
        Ok(response)
    }

    async fn declare(&self, tag: WeightsTag) -> Outcome {
        if tag != WeightsTag::UNKNOWN && self.has_open_transfer.load(Ordering::Relaxed) {
            let route = self.select(END_TRANSFER);
            return Err(rejected(format!("call {route} before the commit")));
        }

        let version = (tag != WeightsTag::default()).then(|| tag.to_string());
        let body = json!({"new_version": version.as_deref().unwrap_or("default")});
        self.post("/update_weight_version", body).await
    }

    async fn sleep(&self) -> Outcome {
        let info = self.get("/server_info?config_format=json").await?;
        let vllm = &info["vllm_config"];
        let can_sleep = vllm["model_config"]["enable_sleep_mode"] == true
            || vllm["device_config"]["device"] == "cpu"
            || (info["enable_memory_saver"] == true && info["enable_weights_cpu_backup"] == true);
        if !can_sleep {
            return Err(rejected(self.select([
                "start vLLM with --enable-sleep-mode and VLLM_SERVER_DEV_MODE=1",
                "start SGLang with --enable-memory-saver and --enable-weights-cpu-backup",
            ])));
        }

        let routes = ["/sleep?level=1", "/release_memory_occupation"];
        self.call(routes).await.inspect(|_| self.set_asleep(true))
    }

    fn set_asleep(&self, is_asleep: bool) {
        for rank in self.list_ranks() {
            rank.is_put_to_sleep.store(is_asleep, Ordering::Relaxed);
        }
    }

    fn has_adapter(&self, name: &str) -> bool {
        let mut ranks = self.list_ranks().into_iter();
        ranks.any(|rank| rank.adapter_digests.borrow().contains_key(name))
    }

    fn list_ranks(&self) -> Vec<Arc<TaskContext>> {
        let ranks = self.ranks.lock();
        ranks.values().filter_map(Weak::upgrade).collect()
    }

    /// Asks the server, which may have restarted with another model.
    async fn find_startup_model(&self) -> Result<PathBuf, ControlError> {
        let metadata = ServerMetadata::fetch(&self.client, Some(self.protocol)).await;
        let path = metadata.map_err(unavailable)?.model_path;
        Ok(self.source.resolve(path.as_deref()))
    }

    fn select<T>(&self, [vllm, sglang]: [T; 2]) -> T {
        match self.protocol {
            EngineProtocol::Sglang => sglang,
            _ => vllm,
        }
    }

    async fn get(&self, route: &str) -> Result<Value, ControlError> {
        let response = self.client.get(route, GET_TIMEOUT).await;
        let (_, body) = response.map_err(unavailable)?;
        Ok(serde_json::from_slice(&body).unwrap_or_default())
    }

    async fn call(&self, routes: [&str; 2]) -> Outcome {
        self.post(self.select(routes), json!({})).await
    }

    async fn post(&self, route: &str, body: Value) -> Outcome {
        let response = self.client.post(route, &body).await.map_err(unavailable)?;
        let status = response.status().as_u16();
        let bytes = read_body(response).await.map_err(unavailable)?;
        let text = String::from_utf8_lossy(&bytes).into_owned();

        let answer: Value = text.parse().unwrap_or_default();
        // SGLang's whole answer would list the other adapters.
        let reason = answer["error_message"].as_str().unwrap_or(&text);
        match status {
            200 if answer["success"] != false => Ok(text),
            404 if route == "/pause" => Err(rejected("start vLLM with VLLM_SERVER_DEV_MODE=1")),
            401 | 403 => Err(rejected(self.select([
                "put vLLM's --api-key in --engine-api-key-file",
                "start SGLang with --admin-api-key, and put that key in --engine-api-key-file",
            ]))),
            _ => Err(rejected(format!("the engine refused: {reason:.500}"))),
        }
    }
}

fn unavailable(error: impl ToString) -> ControlError {
    ControlError::Unavailable(error.to_string())
}
