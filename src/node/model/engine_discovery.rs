//! Waits for a remote engine at startup and completes the configuration from what it reports.

use std::error::Error;
use std::path::Path;
use std::time::{Duration, Instant};

use starling_backend_remote::{
    DiscoveryError, PREFIX_CACHE_OFF, ServerMetadata, ServerOptions, ServerUrl, discover_server,
};
use starling_engine::model_files::repo_from_snapshot;
use starling_protocol::pass_through::ProcessingMode;

use crate::config::{Config, ConfigError, EngineKind, ModelSource};

/// Interval between the first two progress messages. While the reason for waiting stays the same,
/// each later interval is as long as the whole wait so far, so an hour's download logs eight lines.
const PROGRESS_INTERVAL: Duration = Duration::from_secs(30);

/// A remote engine that the node cannot use with its settings.
#[derive(Debug, thiserror::Error)]
pub enum EngineSetupError {
    /// The engine did not describe itself.
    #[error("{0}: {1}")]
    Query(Box<ServerUrl>, DiscoveryError),
    /// The settings contradict what the engine reported.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// The files of the model that the engine reported are missing or unusable.
    #[error(
        "cannot load the tokenizer of the engine's model: {0}; pass --model with its Hugging Face ID, directory or GGUF file"
    )]
    Tokenizer(Box<dyn Error + Send + Sync>),
}

/// Waits for the remote engine, if there is one. There is no deadline, because an engine may download
/// weights for hours.
pub(crate) async fn discover(config: &Config) -> Result<Option<ServerMetadata>, EngineSetupError> {
    let Some(server) = &config.remote_engine else {
        return Ok(None);
    };
    let kind = config.engine.server_kind();
    let url = server.url.clone();

    let started = Instant::now();
    let mut last_logged = started;
    let mut last_reason = String::new();
    let log_progress = |reason: &str| {
        let interval = PROGRESS_INTERVAL.max(last_logged - started);
        if reason != last_reason || last_logged.elapsed() >= interval {
            let elapsed_secs = started.elapsed().as_secs();
            tracing::info!(%url, elapsed_secs, reason, "waiting for the engine");
            last_logged = Instant::now();
            reason.clone_into(&mut last_reason);
        }
    };

    let metadata = discover_server(server, kind, log_progress)
        .await
        .map_err(|error| EngineSetupError::Query(Box::new(url), error))?;
    Ok(Some(metadata))
}

/// Logs what an engine has reported.
pub(crate) fn log_metadata(metadata: &ServerMetadata) {
    tracing::info!(
        engine = %metadata.kind,
        model = metadata.served_name.as_deref(),
        context_length = metadata.context_length,
        block_size = metadata.block_size,
        data_parallel_size = metadata.ranks.len(),
        "discovered the engine"
    );
    for warning in &metadata.warnings {
        tracing::warn!("{warning}");
    }
}

/// Fills in the engine kind, the worker count and a missing `--model` from what the remote engine
/// reported, and validates the result.
pub(crate) fn apply(
    config: &mut Config,
    metadata: &ServerMetadata,
) -> Result<(), EngineSetupError> {
    let Some(server) = &mut config.remote_engine else {
        return Ok(());
    };

    server.kind = metadata.kind;
    server.processing = resolve_processing(server, metadata)?;
    config.engine = EngineKind::Remote(metadata.kind);
    config.engine_options.kv_events_disabled |= !server.has_kv_events();
    config.engine_options.prefix_cache_disabled = metadata.warnings.contains(&PREFIX_CACHE_OFF);
    config.workers = metadata.ranks.len() as u16;

    for alias in &metadata.aliases {
        if let Err(error) = config.engine_options.aliases.insert(alias) {
            tracing::warn!(?alias, %error, "ignoring one of the engine's model names");
        }
    }

    if config.model.is_none() {
        let reported = metadata
            .model_path
            .as_ref()
            .or(metadata.served_name.as_ref());
        let located = locate_model(reported.map_or("", String::as_str));
        match located.or_else(|error| config.tokenizer.clone().ok_or(error)) {
            Ok(model) => config.model = Some(model),
            Err(error) if fall_back_to_engine(config, &error) => {}
            Err(error) => return Err(error),
        }
    }

    // Some constraints depend on the engine kind.
    config.clone().validate()?;
    Ok(())
}

/// Reconciles `--processing` with what the server can do.
fn resolve_processing(
    server: &ServerOptions,
    metadata: &ServerMetadata,
) -> Result<ProcessingMode, ConfigError> {
    // Pass-through requests are not disaggregated.
    let is_single_phase = server.runs_one_phase();
    match server.processing {
        ProcessingMode::Gateway if metadata.is_pooling => Err(ConfigError::Constraint(
            "the engine serves a pooling model; omit --processing gateway",
        )),
        _ if metadata.is_pooling => Ok(ProcessingMode::Pooling),
        ProcessingMode::Gateway if metadata.is_speech_only => Err(ConfigError::Constraint(
            "the engine serves a speech-to-text model; omit --processing gateway",
        )),
        _ if metadata.is_speech_only => Ok(ProcessingMode::Engine),
        ProcessingMode::Engine if is_single_phase => Err(ConfigError::Constraint(
            "this engine cannot combine --processing engine with --native-disaggregation; omit one",
        )),
        _ if is_single_phase => Ok(ProcessingMode::Gateway),
        mode => Ok(mode),
    }
}

/// Leaves all processing to the engine because the model's files are unusable. Returns false if the
/// settings require the gateway to process the model.
pub(crate) fn fall_back_to_engine(config: &mut Config, reason: &dyn Error) -> bool {
    let has_overrides = config.tokenizer.is_some() || config.chat_template.is_some();
    let Some(server) = &mut config.remote_engine else {
        return false;
    };
    if server.processing == ProcessingMode::Auto && !has_overrides {
        tracing::warn!(
            %reason,
            "the model's files are unusable; continuing with --processing engine"
        );
        server.processing = ProcessingMode::Engine;
    }
    !server.processing.has_tokenizer()
}

/// Resolves the path or Hugging Face ID that an engine reports, possibly from another machine.
fn locate_model(reported: &str) -> Result<ModelSource, EngineSetupError> {
    match ModelSource::resolve(reported) {
        ModelSource::Path(path) if !path.exists() => hub_revision(&path).ok_or_else(|| {
            let reason = format!("{reported:?} does not exist on this machine");
            EngineSetupError::Tokenizer(reason.into())
        }),
        source => Ok(source),
    }
}

/// Converts a snapshot directory of a Hugging Face cache to `ORG/NAME@COMMIT`.
fn hub_revision(path: &Path) -> Option<ModelSource> {
    let id = format!(
        "{}@{}",
        repo_from_snapshot(path)?,
        path.file_name()?.display()
    );
    id.parse().ok().map(ModelSource::Hub)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reported_model_resolves_to_a_local_path_or_the_hub() {
        let hub = |id: &str| ModelSource::Hub(id.parse().unwrap());
        assert_eq!(
            locate_model("src").unwrap(),
            ModelSource::Path("src".into())
        );
        assert_eq!(locate_model("org/name").unwrap(), hub("org/name"));
        assert_eq!(
            locate_model("/nowhere/models--org--name/snapshots/abc").unwrap(),
            hub("org/name@abc")
        );
    }

    #[test]
    fn unreachable_model_asks_for_the_model_flag() {
        assert!(
            locate_model("/nowhere/llama")
                .unwrap_err()
                .to_string()
                .contains("pass --model")
        );
    }
}
