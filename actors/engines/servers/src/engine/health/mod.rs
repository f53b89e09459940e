//! Polls the server's health, load and state every second, and at once on a sign of a change.
//!
//! A connection or authentication failure marks the server unavailable at once. Other errors do so
//! after [`MAX_CONSECUTIVE_FAILURES`] checks, but never while tokens arrive: a saturated API server
//! responds to probes slowly, on every replica at once. A timeout is only a stall, because a server with
//! one process does not respond while it compiles a kernel.
//!
//! When the server comes up, its model metadata is fetched, and it is used only if its tokenizer and
//! configuration still match the worker's.

mod adapters;
pub(crate) mod codec_qualification;
mod observer;

use std::sync::Arc;
use std::time::Duration;

use starling_engine::SequenceError;
use starling_engine::identity::Checkpoint;
use starling_ids::TokenId;
use starling_kv_connector::StateReport;
use starling_platform::thread::spawn_blocking;
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use self::observer::{ObserveError, Observer};
use crate::engine::messages::{EventSender, IoEvent};
use crate::engine::task_context::TaskContext;
use crate::registry::discovery;
use crate::shared::api::capabilities::HealthRoutes;
use crate::shared::api::metadata::ServerMetadata;
use crate::shared::api::query::{DiscoveryError, POLL_TIMEOUT};
use crate::shared::http::HttpError;
use crate::shared::protocol::tokenizer::{CodecError, TOKENIZER_PROBE};

const CHECK_INTERVAL: Duration = Duration::from_secs(1);
const RETRY_INTERVAL: Duration = Duration::from_millis(500);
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
    Observe(#[from] ObserveError),
    #[error(transparent)]
    Codec(#[from] CodecError),
    #[error(
        "the server's tokenizer differs from that of --model; check that both use the same model"
    )]
    TokenizerMismatch,
}

/// Runs health checks until the engine is dropped.
pub(crate) async fn monitor(
    context: Arc<TaskContext>,
    sender: EventSender,
    reports: watch::Receiver<Option<Arc<StateReport>>>,
) {
    let mut trigger = context.health_check_trigger.subscribe();
    let mut is_up = false;
    let mut failures = 0;
    let mut num_outputs = context.traffic.borrow().num_outputs;
    let mut checks_while_down = 0u32;
    let mut last_reason = String::new();
    let mut observer = Observer::new(&context, &sender, reports.clone());

    loop {
        let started_at = Instant::now();
        let result = match check_health(&context, is_up).await {
            Ok(is_ready) => inspect(&context, &mut observer, is_up, is_ready)
                .await
                .map_err(|error| HealthError::Unavailable(error.to_string())),
            Err(error @ HealthError::Unavailable(_)) => {
                // The server that comes back is another process.
                observer = Observer::new(&context, &sender, reports.clone());
                Err(error)
            }
            Err(error) => Err(error),
        };

        let earlier_outputs =
            std::mem::replace(&mut num_outputs, context.traffic.borrow().num_outputs);
        let is_generating = num_outputs != earlier_outputs;
        match result {
            Ok(metadata) => {
                failures = 0;
                checks_while_down = 0;

                if let Some(metadata) = metadata {
                    tracing::info!(engine = %context.kind, url = %context.options.url, model = ?metadata.served_name, "remote engine is available");
                    is_up = true;
                    sender.send(IoEvent::Available(Box::new(metadata))).await;
                }
            }
            Err(HealthError::Transient(_)) if is_up && is_generating => failures = 0,
            Err(HealthError::Transient(_))
                if is_up
                    && observer.is_serving()
                    && started_at.elapsed() >= HealthRoutes::TIMEOUT =>
            {
                sender.send(IoEvent::Unresponsive).await
            }
            Err(HealthError::Transient(_))
                if is_up
                    && failures + 1 < MAX_CONSECUTIVE_FAILURES
                    && started_at.elapsed() < HealthRoutes::TIMEOUT =>
            {
                failures += 1
            }
            Err(HealthError::Unavailable(reason) | HealthError::Transient(reason)) => {
                let is_new_reason = std::mem::replace(&mut last_reason, reason.clone()) != reason;
                if std::mem::take(&mut is_up)
                    || is_new_reason
                    || checks_while_down.is_multiple_of(CHECKS_PER_WARNING)
                {
                    tracing::warn!(engine = %context.kind, url = %context.options.url, reason, "remote engine is unavailable");
                }

                failures = 0;
                checks_while_down = checks_while_down.wrapping_add(1);

                context.metrics.send_replace(None);
                let reason = context.describe_error(reason);
                sender.send(IoEvent::Unavailable(reason)).await;
            }
        }

        let interval = if is_up && observer.is_serving() {
            CHECK_INTERVAL
        } else {
            RETRY_INTERVAL
        };
        tokio::select! {
            () = tokio::time::sleep(interval) => {}
            _ = trigger.changed(), if is_up => {}
        }
    }
}

/// Waits for a new health check if `is_required`, or if `adapter_files` have changed. The engine then
/// learns of any change, and ends the request, before it sees any output.
pub(crate) async fn confirm_weights(
    context: &TaskContext,
    is_required: bool,
    adapter_files: Option<Arc<Checkpoint>>,
) -> Result<(), SequenceError> {
    if !is_required && adapter_files.is_none() {
        return Ok(());
    }

    let confirm = async {
        if !is_required && let Some(files) = adapter_files {
            let check = spawn_blocking(move || files.ensure_unchanged());
            if let Ok(Ok(())) = check.await {
                return;
            }
        }

        let now = Some(Instant::now().into_std());
        context.trigger_health_check();
        // The sender lives in `context`, so waiting cannot fail.
        context
            .weights_check
            .subscribe()
            .wait_for(|check| check.confirmed_at >= now)
            .await
            .ok();
    };
    timeout(HealthRoutes::TIMEOUT, confirm).await.map_err(|_| {
        SequenceError::Busy(context.describe_error("timed out confirming the server's weights"))
    })
}

/// Reports the state of a healthy server. Returns its metadata if it has just come up.
async fn inspect(
    context: &TaskContext,
    observer: &mut Observer,
    is_up: bool,
    is_ready: bool,
) -> Result<Option<ServerMetadata>, ValidationError> {
    let mut metadata = None;
    if !is_up {
        let fetched = metadata.insert(fetch_metadata(context).await?);
        observer.connect(fetched).await?;
    }

    observer.poll(is_ready).await?;
    Ok(metadata)
}

/// Returns `false` for a server that is up but not ready, as in a pause.
async fn check_health(context: &TaskContext, is_up: bool) -> Result<bool, HealthError> {
    let routes = &context.kind.capabilities.health;
    let readiness = routes.readiness.filter(|_| is_up);
    let (path, limit) = match readiness {
        Some(path) => (path, HealthRoutes::TIMEOUT),
        None => (routes.health, routes.timeout),
    };

    match context.client.get(path, limit).await {
        Ok((200, _)) => Ok(true),
        // An older release lacks the route, but the response shows that the server is up.
        Ok((404, _)) if readiness.is_some() => Ok(true),
        Ok((503, _)) if readiness.is_some() => Ok(false),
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
async fn fetch_metadata(context: &TaskContext) -> Result<ServerMetadata, ValidationError> {
    let metadata = discovery::fetch_metadata(&context.client, Some(context.kind)).await?;
    let compatibility = context.expected.check_compatible(&metadata);
    compatibility.inspect_err(|error| context.report_replacement(error))?;
    if !context.options.processing.has_tokenizer() {
        return Ok(metadata);
    }

    match tokenize_on_server(context, metadata.served_name.as_deref()).await {
        Some(server_tokens) if server_tokens != context.codec.encode(TOKENIZER_PROBE)? => {
            Err(ValidationError::TokenizerMismatch)
        }
        _ => Ok(metadata),
    }
}

/// Tokenizes `TOKENIZER_PROBE` on the server, for comparison with the local tokenizer. Returns
/// `None` if that fails or is unsupported.
async fn tokenize_on_server(context: &TaskContext, model: Option<&str>) -> Option<Vec<TokenId>> {
    let request = context.kind.api.tokenize_body(model, TOKENIZER_PROBE)?;
    let (_, value) = context
        .client
        .call("/tokenize", &request, POLL_TIMEOUT)
        .await
        .ok()?;
    serde_json::from_value(value.get("tokens")?.clone()).ok()
}
