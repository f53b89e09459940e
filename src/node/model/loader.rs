//! Downloads the configured model if necessary and loads it for the selected engine.

use std::path::{Path, PathBuf};
use std::sync::Arc;

use starling_backend_cpu::{CpuOptions, EmbeddedModel};
use starling_backend_remote::{RemoteModel, ServerMetadata, ServerOptions};
use starling_engine::model_files::ModelOverrides;
use starling_engine::simulated::SimulatedModel;
use starling_engine::{IdentityOptions, LoadError, LoadedModel, ModelOptions, ProgressUpdate};
use starling_gateway::chat::render::chat_template::ChatTemplate;
use starling_hub::{DownloadScope, Hub, HubError};
use starling_platform::thread::spawn_blocking;
use starling_protocol::constraints::{REVISION_LABEL, WEIGHTS_ID_LABEL};
use starling_protocol::pass_through::ProcessingMode;

use super::engine_discovery::{self, EngineSetupError};
use super::load_progress::LoadProgress;
use crate::config::{Config, EngineKind, ModelSource};

/// Why a node cannot use a model.
#[derive(Debug, thiserror::Error)]
pub enum ModelError {
    /// The remote engine does not match the configuration.
    #[error("engine: {0}")]
    Discovery(#[from] EngineSetupError),
    /// The model failed to load.
    #[error("model: {0}")]
    Load(#[from] LoadError),
    /// The chat template does not compile, or cannot render any conversation.
    #[error(
        "model: {0}; pass --chat-template FILE with a working template, or --processing engine to let a remote engine render it"
    )]
    ChatTemplate(starling_gateway::chat::render::PromptError),
    /// The model download failed.
    #[error("model: {0}")]
    Hub(#[from] HubError),
    /// The thread that loads the model panicked.
    #[error("model: {0}")]
    LoaderPanicked(tokio::task::JoinError),
}

/// Returns the model's local path, downloading it if necessary. Only the embedded engine downloads
/// weights.
pub(crate) async fn resolve_path(
    config: &Config,
    progress: &mut LoadProgress,
) -> Result<Option<PathBuf>, ModelError> {
    let (model, options) = match (&config.model, &config.hub) {
        (Some(ModelSource::Path(path)), _) => return Ok(Some(path.clone())),
        (Some(ModelSource::Hub(model)), Some(options)) => (model, options),
        _ => return Ok(None),
    };

    let hub = Hub::new(options.clone());
    let mut on_progress = |fraction| {
        progress.report(&ProgressUpdate {
            stage: "fetching",
            fraction,
        })
    };
    let metadata_dir = hub
        .snapshot_download(model, DownloadScope::Metadata, &mut on_progress)
        .await?;
    if config.engine != EngineKind::Embedded {
        return Ok(Some(metadata_dir));
    }

    // Reject an unsupported model before downloading its weights.
    starling_backend_cpu::check_supported(&metadata_dir)?;

    // Resolving the branch again could give another commit, or a second timeout.
    let pinned = model.at_snapshot(&metadata_dir);
    let download = hub.snapshot_download(&pinned, DownloadScope::Full, &mut on_progress);
    Ok(Some(download.await?))
}

/// Collects the settings that replace parts of the model, downloading `--tokenizer` if necessary.
async fn resolve_overrides(
    config: &Config,
    reported: Option<&ServerMetadata>,
) -> Result<ModelOverrides, ModelError> {
    let tokenizer = match (&config.tokenizer, &config.hub) {
        (Some(ModelSource::Path(path)), _) => Some(path.clone()),
        (Some(ModelSource::Hub(repo)), Some(options)) => {
            let hub = Hub::new(options.clone());
            Some(
                hub.snapshot_download(repo, DownloadScope::Metadata, &mut |_| {})
                    .await?,
            )
        }
        _ => None,
    };

    let [tool_parser, reasoning_parser] = find_engine_parsers(config, reported).unwrap_or_default();
    Ok(ModelOverrides {
        tokenizer,
        chat_template: config.chat_template.clone(),
        max_model_len: config.max_model_len,
        tool_parser: config
            .tool_call_parser
            .or_named(tool_parser)
            .explicit_name(),
        reasoning_parser: config
            .reasoning_parser
            .or_named(reasoning_parser)
            .explicit_name(),
    })
}

/// Names the tool call and reasoning parsers of an engine whose output only the gateway can parse.
fn find_engine_parsers(
    config: &Config,
    reported: Option<&ServerMetadata>,
) -> Option<[Option<String>; 2]> {
    let renderer = reported?.renderer.clone()?;
    let command = &config.remote_engine.as_ref()?.launch_settings;
    let given = |name: &str| command[name].as_str().map(str::to_owned);
    Some([
        given("tool_call_parser").or(renderer.tool_parser),
        given("reasoning_parser").or(renderer.reasoning_parser),
    ])
}

pub(crate) fn display_name(config: &Config) -> String {
    let name = match &config.model {
        Some(ModelSource::Hub(model)) => Some(model.to_string()),
        Some(ModelSource::Path(path)) => path.file_name().map(|name| name.display().to_string()),
        None => None,
    };
    name.unwrap_or_else(|| config.engine.name().to_owned())
}

/// Loads the model, after waiting for a remote engine and completing `config` from its metadata.
/// Returns `None` if no workers start with this node.
pub(crate) async fn load(
    config: &mut Config,
    data_dir: &Path,
) -> Result<Option<Arc<dyn LoadedModel>>, ModelError> {
    if !config.roles.worker {
        if config.tokenizer.is_some()
            || config.chat_template.is_some()
            || config.max_model_len.is_some()
        {
            tracing::warn!(
                "--tokenizer, --chat-template and --max-model-len have no effect on a node without workers; set them on the model's workers"
            );
        }
        return Ok(None);
    }

    if let Some(server) = &config.remote_engine
        && !config.listed_servers.is_empty()
    {
        server.check_credentials()?;
        return Ok(None);
    }

    Ok(Some(match engine_discovery::discover(config).await? {
        Some(reported) => Arc::new(load_remote(config, &reported, data_dir).await?),
        None => load_in_process(config, data_dir).await?,
    }))
}

/// Completes `config` from what its remote engine has `reported`, and loads that model's tokenizer.
pub(crate) async fn load_remote(
    config: &mut Config,
    reported: &ServerMetadata,
    data_dir: &Path,
) -> Result<RemoteModel, ModelError> {
    let is_model_detected = config.model.is_none();
    engine_discovery::log_metadata(reported);
    engine_discovery::apply(config, reported)?;

    let mut result = load_remote_files(config, reported, data_dir).await;
    if let Err(error) = &result
        && may_do_without_files(config, error)
        && engine_discovery::fall_back_to_engine(config, error)
    {
        config.model = None;
        result = load_remote_files(config, reported, data_dir).await;
    }

    let ask_for_model = |error| ModelError::Discovery(EngineSetupError::Tokenizer(error));

    match result {
        Err(error @ ModelError::Load(LoadError::Options(_) | LoadError::Connection(_))) => {
            Err(error)
        }
        Err(ModelError::Load(error)) if is_model_detected => Err(ask_for_model(error.into())),
        Err(ModelError::Hub(error)) if is_model_detected => Err(ask_for_model(error.into())),
        result => result,
    }
}

/// A failure that may pass must not cost the worker its tokenizer until the next restart.
fn may_do_without_files(config: &Config, error: &ModelError) -> bool {
    let mut servers = config.remote_engine.iter();
    match error {
        ModelError::Hub(error) => {
            error.is_permanent() || servers.any(|server| !server.processing.has_tokenizer())
        }
        ModelError::Load(error) => !matches!(error, LoadError::Connection(_)),
        _ => false,
    }
}

/// Lets the health checks of `server` ask the hub whether `--model` still resolves to `snapshot`.
fn set_revision_check(server: &mut ServerOptions, config: &Config, snapshot: &Path) {
    let (Some(ModelSource::Hub(model)), Some(options)) = (&config.model, &config.hub) else {
        return;
    };

    let source = Arc::new((
        Hub::new(options.clone()),
        model.clone(),
        snapshot.to_owned(),
    ));
    server.has_revision_moved = Some(Arc::new(move || {
        let source = source.clone();
        Box::pin(async move {
            let (hub, model, snapshot) = &*source;
            hub.has_moved(model, snapshot).await
        })
    }));
}

/// Downloads the model's files if necessary, and collects the settings for loading them.
async fn resolve_options(
    config: &Config,
    reported: Option<&ServerMetadata>,
    data_dir: &Path,
    progress: &mut LoadProgress,
) -> Result<ModelOptions, ModelError> {
    let (max_num_seqs, max_num_batched_tokens) = config.batch_limits();
    Ok(ModelOptions {
        path: resolve_path(config, progress).await?,
        overrides: resolve_overrides(config, reported).await?,
        served_name: (config.served_model_name.as_ref()).map(|names| names.name.clone()),
        kv_bytes: config.kv_cache_bytes(),
        max_num_seqs,
        max_waiting: config.max_num_waiting_seqs,
        max_num_batched_tokens,
        identity: IdentityOptions {
            revision: config.labels.get(REVISION_LABEL).cloned(),
            weights_id: config.labels.get(WEIGHTS_ID_LABEL).cloned(),
            digest_cache: Some(data_dir.join("weight-digests")),
        },
    })
}

async fn load_remote_files(
    config: &Config,
    reported: &ServerMetadata,
    data_dir: &Path,
) -> Result<RemoteModel, ModelError> {
    let mut progress = LoadProgress::start(&display_name(config));
    let options = resolve_options(config, Some(reported), data_dir, &mut progress).await?;

    let server = config.remote_engine.clone();
    let mut server = server.expect("only a remote engine reports metadata");
    if config.engine_options.no_connector_reason.get().is_some() {
        server.connector_socket = None;
    }
    if let Some(snapshot) = &options.path {
        set_revision_check(&mut server, config, snapshot);
    }

    let metadata = reported.clone();
    let loading = spawn_blocking(move || {
        let mut on_progress = |update| progress.report(&update);
        RemoteModel::load(&options, &server, &metadata, &mut on_progress)
    });
    let model = loading.await.map_err(ModelError::LoaderPanicked)??;

    // Such an engine renders the chats if the gateway cannot.
    let has_codec = reported.token_routes.is_some() && config.processing != ProcessingMode::Gateway;
    if !has_codec {
        ChatTemplate::validate(model.bundle()).map_err(ModelError::ChatTemplate)?;
    }
    Ok(model)
}

async fn load_in_process(
    config: &Config,
    data_dir: &Path,
) -> Result<Arc<dyn LoadedModel>, ModelError> {
    let mut progress = LoadProgress::start(&display_name(config));
    let options = resolve_options(config, None, data_dir, &mut progress).await?;

    let cpu = CpuOptions {
        threads: config.threads,
        kernel: config.kernel,
    };
    let timing = config.engine_options.timing;
    let wrap = config.wrap_simulated_model;
    let is_simulated = config.engine == EngineKind::Simulated;
    let load = move || -> Result<Arc<dyn LoadedModel>, LoadError> {
        let mut on_progress = |update| progress.report(&update);
        Ok(if is_simulated {
            wrap(SimulatedModel::with_timing(&options, timing)?)
        } else {
            Arc::new(EmbeddedModel::load(&options, cpu, &mut on_progress)?)
        })
    };

    let loaded = spawn_blocking(load).await;
    let model = loaded.map_err(ModelError::LoaderPanicked)??;
    ChatTemplate::validate(model.bundle()).map_err(ModelError::ChatTemplate)?;
    Ok(model)
}
