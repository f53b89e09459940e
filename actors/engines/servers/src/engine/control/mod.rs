//! Changes the adapters, weights and phase of a server through its own API.

mod validation;

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use futures::future::{BoxFuture, try_join_all};
use itertools::Itertools;
use parking_lot::Mutex;
use serde_json::{Value, json};
use starling_engine::interface::control::{ControlError, EngineAction, EngineControl};
use starling_platform::thread::spawn_blocking;
use starling_protocol::weights::WeightsTag;
use tokio::time::{Instant, sleep};

use self::validation::{check_adapter, check_checkpoint, check_finite, rejected};
use crate::engine::health::confirm_weights;
use crate::engine::messages::PhaseRequest;
use crate::engine::task_context::TaskContext;
use crate::registry::discovery::fetch_metadata;
use crate::shared::api::control::{ControlApi, Precondition};
use crate::shared::http::{HttpClient, read_body};

/// A server can be slow to answer the first request for its settings.
const GET_TIMEOUT: Duration = Duration::from_secs(60);
/// How long a server may refuse to sleep because it has requests. Covers a long prefill step.
const BUSY_TIMEOUT: Duration = Duration::from_secs(30);
const BUSY_RETRY_INTERVAL: Duration = Duration::from_millis(50);

type Outcome = Result<String, ControlError>;

pub(crate) struct ServerControl {
    pub(crate) api: &'static ControlApi,
    /// Has no connection pool, and so never repeats a request.
    pub(crate) client: HttpClient,
    /// Not empty.
    pub(crate) ranks: Vec<Arc<TaskContext>>,
    /// The digest of the last checkpoint that was found finite. An update checks its files several times.
    pub(crate) scanned_digest: Arc<Mutex<String>>,
}

impl EngineControl for ServerControl {
    fn perform(&self, action: EngineAction) -> BoxFuture<'_, Outcome> {
        Box::pin(async move {
            if !self.server().options.url.is_loopback() {
                return Err(rejected("--engine-url must be a loopback address"));
            }
            let result = self.execute(action).await;
            if matches!(result, Err(ControlError::Unavailable(_))) {
                return result;
            }

            // Waiting keeps the health checks from missing a state between two actions.
            let mut checks = Vec::new();
            for rank in self.running_ranks() {
                checks.push(confirm_weights(rank, true, None));
            }
            match try_join_all(checks).await {
                Ok(_) => result,
                // A dying server also refuses valid input.
                Err(_) => result.map_err(unavailable),
            }
        })
    }
}

impl ServerControl {
    async fn execute(&self, action: EngineAction) -> Outcome {
        match action {
            EngineAction::CheckWeights(path) => self.check_weights(path).await,
            EngineAction::LoadAdapter { name, path } if !self.has_adapter(&name) => {
                self.load_adapter(&name, path).await
            }
            EngineAction::UnloadAdapter(name) if self.has_adapter(&name) => {
                let body = json!({"lora_name": name});
                self.post(self.api.unload_adapter, body).await
            }
            EngineAction::LoadAdapter { .. } | EngineAction::UnloadAdapter(_) => Ok(String::new()),
            EngineAction::Pause => self.call(self.api.pause).await,
            EngineAction::Resume => self.call(self.api.resume).await,
            EngineAction::LoadWeights(path) => self.load_weights(path).await,
            EngineAction::DeclareWeights(tag) => self.declare(tag).await,
            EngineAction::Sleep => self.sleep().await,
            EngineAction::Wake => {
                // The pause timeout applies again if the server fails to wake.
                self.announce(PhaseRequest::Wake);
                self.call(self.api.wake).await
            }
        }
    }

    async fn load_adapter(&self, name: &str, path: PathBuf) -> Outcome {
        let body = json!({"lora_name": name, "lora_path": path.to_str()});
        let model = self.find_startup_model().await?;
        let check = spawn_blocking(move || check_adapter(&path, &model));
        check.await.map_err(unavailable)??;

        match self.post(self.api.load_adapter, body).await {
            // Clients see the reason, so paths are removed.
            Err(ControlError::Rejected(reason)) => {
                let mut words = reason.split(' ').filter(|word| !word.contains('/'));
                Err(rejected(words.join(" ")))
            }
            result => result,
        }
    }

    async fn check_weights(&self, path: Option<PathBuf>) -> Outcome {
        if let Some(precondition) = &self.api.update_precondition {
            self.require(precondition).await?;
        }

        let model = self.find_startup_model().await?;
        let source = self.server().checkpoint.clone();
        let scanned = self.scanned_digest.clone();
        let check = spawn_blocking(move || {
            let digest = check_checkpoint(path.as_deref(), &model, &source)?;
            if let Some(path) = path.filter(|_| *scanned.lock() != digest) {
                check_finite(&path)?;
                scanned.lock().clone_from(&digest);
            }
            Ok(digest)
        });
        check.await.map_err(unavailable)?
    }

    async fn load_weights(&self, path: Option<PathBuf>) -> Outcome {
        let path = path.unwrap_or(self.find_startup_model().await?);
        let request = (self.api.load_weights)(path.to_str());
        self.post(request.path, request.body).await
    }

    async fn declare(&self, tag: WeightsTag) -> Outcome {
        let version = (tag != WeightsTag::default()).then(|| tag.to_string());
        let body = json!({"new_version": version.as_deref().unwrap_or("default")});
        self.post(self.api.declare_version, body).await
    }

    async fn sleep(&self) -> Outcome {
        self.require(&self.api.sleep_precondition).await?;

        // A server drops a preempted request only at its next step, after the worker has become idle.
        let is_busy = |reason: &str| {
            let message = self.api.sleep_busy_message;
            message.is_some_and(|message| reason.contains(message))
        };
        let deadline = Instant::now() + BUSY_TIMEOUT;
        loop {
            match self.call(self.api.sleep).await {
                Err(ControlError::Rejected(reason))
                    if is_busy(&reason) && Instant::now() < deadline =>
                {
                    sleep(BUSY_RETRY_INTERVAL).await
                }
                result => return result.inspect(|_| self.announce(PhaseRequest::Sleep)),
            }
        }
    }

    /// Sets the phase that the health check of each rank expects.
    fn announce(&self, request: PhaseRequest) {
        for rank in &self.ranks {
            rank.phase_request.send_replace(request);
        }
    }

    fn has_adapter(&self, name: &str) -> bool {
        let mut ranks = self.running_ranks();
        ranks.any(|rank| rank.adapter_digests.borrow().contains_key(name))
    }

    /// Returns a rank, for the settings that all have in common.
    fn server(&self) -> &TaskContext {
        &self.ranks[0]
    }

    /// Returns the ranks whose workers check their health.
    fn running_ranks(&self) -> impl Iterator<Item = &Arc<TaskContext>> {
        let ranks = self.ranks.iter();
        ranks.filter(|rank| rank.health_check_trigger.receiver_count() > 0)
    }

    /// Asks the server, which may have restarted with another model.
    async fn find_startup_model(&self) -> Result<PathBuf, ControlError> {
        let metadata = fetch_metadata(&self.client, Some(self.server().kind)).await;
        let path = metadata.map_err(unavailable)?.model_path;
        Ok(self.server().checkpoint.resolve(path.as_deref()))
    }

    async fn require(&self, precondition: &Precondition) -> Result<(), ControlError> {
        let response = self.client.get(precondition.route, GET_TIMEOUT).await;
        let (_, body) = response.map_err(unavailable)?;

        let answer = serde_json::from_slice(&body).unwrap_or_default();
        if !(precondition.is_met)(&answer) {
            return Err(rejected(precondition.remedy));
        }
        Ok(())
    }

    async fn call(&self, route: &str) -> Outcome {
        self.post(route, json!({})).await
    }

    async fn post(&self, route: &str, body: Value) -> Outcome {
        let response = self.client.post(route, &body).await.map_err(unavailable)?;
        let status = response.status().as_u16();
        let bytes = read_body(response).await.map_err(unavailable)?;
        let text = String::from_utf8_lossy(&bytes);

        let answer: Value = text.parse().unwrap_or_default();
        // The whole answer may list the other adapters.
        let reason = answer["error_message"].as_str().unwrap_or(&text);
        match (status, &self.api.update_precondition) {
            (200, _) if answer["success"] != false => Ok(String::new()),
            (404, Some(unmet)) if route == self.api.pause => Err(rejected(unmet.remedy)),
            (401 | 403, _) => Err(rejected(self.api.key_remedy)),
            _ => Err(rejected(format!("the engine refused: {reason:.500}"))),
        }
    }
}

fn unavailable(error: impl ToString) -> ControlError {
    ControlError::Unavailable(error.to_string())
}
