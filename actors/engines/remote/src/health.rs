//! Polls the server's health and load every second, and immediately after a transport error.
//!
//! A connection or authentication failure marks the server unavailable at once. Other errors do so
//! after [`MAX_CONSECUTIVE_FAILURES`] checks or one timeout, but never while tokens arrive: a
//! saturated API server answers probes slowly, on every replica at once.
//!
//! When the server comes up, its model metadata is
//! fetched, and it is used only if its tokenizer and configuration still match the worker's.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use serde_json::Value;
use starling_engine::LoadError;
use starling_ids::TokenId;
use starling_metrics::Metric;
use tokio::time::{Instant, timeout};

use crate::adapters::AdapterTracker;
use crate::discovery::{DiscoveryError, ServerMetadata};
use crate::http::{HttpError, read_body};
use crate::protocol::{EngineProtocol, tokenize_request};
use crate::server_metrics;
use crate::task_context::{EventSender, IoEvent, ServerInfo, TaskContext};
use crate::tokenizer::{CodecError, TOKENIZER_PROBE};

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
const HEALTH_TIMEOUT: Duration = Duration::from_secs(10);
/// SGLang's `/health` generates a token and waits up to 20 s for it.
const SGLANG_HEALTH_TIMEOUT: Duration = Duration::from_secs(25);
/// Number of transient failures that marks the server unavailable.
const MAX_CONSECUTIVE_FAILURES: u32 = 3;
/// Limits repeated warnings while the server is down.
const CHECKS_PER_WARNING: u32 = 60;

enum HealthError {
    /// The server is unreachable, rejects the API key or fails model validation.
    Unavailable(String),
    /// A timeout, broken connection or error status that may clear up.
    Transient(String),
}

/// Why a server that is up cannot be used.
#[derive(Debug, thiserror::Error)]
enum ValidationError {
    #[error(transparent)]
    Discovery(#[from] DiscoveryError),
    #[error(transparent)]
    Checkpoint(#[from] LoadError),
    #[error(transparent)]
    Hashing(#[from] tokio::task::JoinError),
    #[error(transparent)]
    Codec(#[from] CodecError),
    #[error(
        "the server's tokenizer differs from that of --model; check that both use the same model"
    )]
    TokenizerMismatch,
}

/// Runs health checks until the runtime shuts down.
pub(crate) async fn monitor(context: Arc<TaskContext>, sender: EventSender) {
    let mut is_up = false;
    let mut failures = 0;
    let mut checks_while_down = 0u32;
    let mut last_reason = String::new();
    let mut adapters = AdapterTracker::default();

    loop {
        let started_at = Instant::now();
        let result = match check_health(&context, is_up).await {
            Ok(()) if !is_up => fetch_server_info(&context)
                .await
                .map(Some)
                .map_err(|error| HealthError::Unavailable(error.to_string())),
            Ok(()) => Ok(None),
            Err(error) => Err(error),
        };

        let is_generating = context.has_new_tokens.swap(false, Ordering::Relaxed);
        let gauge = metrics::gauge!(Metric::EngineUp.name(), "engine" => context.protocol.label());
        match result {
            Ok(server_info) => {
                failures = 0;
                checks_while_down = 0;

                // Send the load first, so that the KV capacity is known when the engine becomes
                // available.
                if let Some(load) = fetch_load(&context).await {
                    sender.send(IoEvent::Load(load)).await;
                }
                if let Some(adapters) = adapters.poll(&context).await {
                    sender.send(IoEvent::Adapters(adapters)).await;
                }

                if let Some(server_info) = server_info {
                    tracing::info!(engine = %context.protocol, url = %context.options.url, model = ?server_info.model, "remote engine is available");
                    is_up = true;
                    gauge.set(1.0);
                    sender.send(IoEvent::Available(server_info)).await;
                }
            }
            Err(HealthError::Transient(_)) if is_up && is_generating => failures = 0,
            Err(HealthError::Transient(_))
                if is_up
                    && failures + 1 < MAX_CONSECUTIVE_FAILURES
                    && started_at.elapsed() < HEALTH_TIMEOUT =>
            {
                failures += 1
            }
            Err(HealthError::Unavailable(reason) | HealthError::Transient(reason)) => {
                let is_new_reason = std::mem::replace(&mut last_reason, reason.clone()) != reason;
                if std::mem::take(&mut is_up)
                    || is_new_reason
                    || checks_while_down.is_multiple_of(CHECKS_PER_WARNING)
                {
                    tracing::warn!(engine = %context.protocol, url = %context.options.url, reason, "remote engine is unavailable");
                }
                gauge.set(0.0);

                // A restarted server reads its adapters again, and may have other flags.
                adapters = AdapterTracker::default();
                *context.defers_grammar.lock() = None;
                failures = 0;
                checks_while_down = checks_while_down.wrapping_add(1);

                let reason = context.describe_error(reason);
                sender.send(IoEvent::Unavailable(reason)).await;
            }
        }

        let interval = if is_up {
            CHECK_INTERVAL
        } else {
            RETRY_INTERVAL
        };
        tokio::select! {
            () = tokio::time::sleep(interval) => {}
            () = context.health_check_trigger.notified(), if is_up => {}
        }
    }
}

async fn check_health(context: &TaskContext, is_up: bool) -> Result<(), HealthError> {
    let (path, limit) = match context.protocol {
        EngineProtocol::OpenAi => ("/v1/models", HEALTH_TIMEOUT),
        // SGLang's `/health` fails during a long prefill. The watchdog detects a real stall.
        EngineProtocol::Sglang if is_up => ("/ready", HEALTH_TIMEOUT),
        EngineProtocol::Sglang => ("/health", SGLANG_HEALTH_TIMEOUT),
        _ => ("/health", HEALTH_TIMEOUT),
    };
    match context.client.get(path, limit).await {
        Ok((200, _)) => Ok(()),
        // Older SGLang releases lack the endpoint, but the response shows that the server is up.
        Ok((404, _)) if path == "/ready" => Ok(()),
        Ok((status @ (401 | 403), _)) => Err(HealthError::Unavailable(format!(
            "{path} returned status {status}; check --engine-api-key-file"
        ))),
        Ok((status, _)) => Err(HealthError::Transient(format!(
            "{path} returned status {status}"
        ))),
        Err(error @ (HttpError::Connect(_) | HttpError::Certificate(_))) => {
            Err(HealthError::Unavailable(error.to_string()))
        }
        Err(error) => Err(HealthError::Transient(error.to_string())),
    }
}

/// Fetches model metadata and verifies the server's tokenizer.
async fn fetch_server_info(context: &TaskContext) -> Result<ServerInfo, ValidationError> {
    let metadata = ServerMetadata::fetch(&context.client, Some(context.protocol)).await?;
    context.expected.check_compatible(&metadata)?;

    let source = context.checkpoint.clone();
    let identify = move || source.identify(metadata.model_path.as_deref());
    let server_info = ServerInfo {
        model: metadata.served_name,
        context_length: metadata.context_length,
        checkpoint: tokio::task::spawn_blocking(identify).await??,
    };
    if !context.options.processing.has_tokenizer() {
        return Ok(server_info);
    }

    match tokenize_on_server(context, server_info.model.as_deref()).await {
        Some(server_tokens) if server_tokens != context.codec.encode(TOKENIZER_PROBE)? => {
            Err(ValidationError::TokenizerMismatch)
        }
        _ => Ok(server_info),
    }
}

/// Tokenizes `TOKENIZER_PROBE` on the server, for comparison with the local tokenizer. Returns
/// `None` if that fails or is unsupported.
async fn tokenize_on_server(context: &TaskContext, model: Option<&str>) -> Option<Vec<TokenId>> {
    let request = tokenize_request(context.protocol, model, TOKENIZER_PROBE)?;
    let fetch = async {
        let response = context.client.post(request.path, &request.body).await;
        let response = response.ok().filter(|response| response.status() == 200)?;
        read_body(response).await.ok()
    };
    let body = timeout(REQUEST_TIMEOUT, fetch).await.ok()??;
    let value: Value = serde_json::from_slice(&body).ok()?;
    serde_json::from_value(value.get("tokens")?.clone()).ok()
}

/// Scrapes `/metrics`. Returns `None` if the endpoint is unavailable.
async fn fetch_load(context: &TaskContext) -> Option<server_metrics::ServerLoad> {
    // TensorRT-LLM's `/metrics` is a queue of iteration statistics that each request drains.
    if matches!(
        context.protocol,
        EngineProtocol::Trtllm | EngineProtocol::OpenAi
    ) {
        return None;
    }
    let (status, body) = context.client.get("/metrics", REQUEST_TIMEOUT).await.ok()?;
    let rank = context.options.rank.map(|rank| rank.id);
    (status == 200).then(|| server_metrics::parse(&String::from_utf8_lossy(&body), rank))
}
