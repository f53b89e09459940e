//! From the setting `model` to a model in memory: fetched when it has a name on the hub, then loaded.
//!
//! Called by a starting node; `starling fetch` does the first half alone. Bounds: those of [`starling_hub`].

use starling_backend_cpu::CpuOptions;
use std::path::Path;
use std::path::PathBuf;
use std::sync::Arc;

use crate::config::EngineKind;
use starling_engine::IdentityOptions;
use starling_engine::LoadError;
use starling_engine::LoadedModel;
use starling_engine::ModelOptions;
use starling_engine::Progress;
use starling_backend_cpu::EmbeddedModel;
use starling_backend_remote::SidecarModel;
use starling_engine::simulated::SimulatedModel;
use starling_protocol::constraints::REVISION;

use crate::config::Config;
use crate::config::ModelSource;
use starling_hub::Hub;
use starling_hub::Part;
use crate::node::StartError;
use super::load_progress::LoadProgress;

/// The word for an engine in labels.
pub(crate) fn engine_label(engine: EngineKind) -> &'static str {
    match engine {
        EngineKind::Embedded => "embedded",
        EngineKind::Simulated => "simulated",
        EngineKind::Sidecar(dialect) => dialect.label(),
    }
}

/// The model's file or folder. What an engine elsewhere, or a simulated one, does not read is not fetched.
pub(crate) async fn place(config: &Config, progress: &mut LoadProgress) -> Result<Option<PathBuf>, StartError> {
    let (model, options) = match (&config.model, &config.hub) {
        (Some(ModelSource::Path(path)), _) => return Ok(Some(path.clone())),
        (Some(ModelSource::Hub(model)), Some(options)) => (model, options),
        _ => return Ok(None),
    };
    let hub = Hub::new(options.clone());
    let mut heard = |share| progress.report(&Progress { stage: "fetching", share });
    let texts = hub.folder(model, Part::Texts, &mut heard).await?;
    if config.engine != EngineKind::Embedded {
        return Ok(Some(texts));
    }
    // A model that cannot be computed is refused before its weights come.
    starling_backend_cpu::check(&texts)?;
    Ok(Some(hub.folder(model, Part::Whole, &mut heard).await?))
}

/// What a person calls the model while it loads.
pub(crate) fn title(config: &Config) -> String {
    match &config.model {
        Some(ModelSource::Hub(model)) => model.to_string(),
        Some(ModelSource::Path(path)) if path.file_name().is_some() => {
            path.file_name().unwrap_or_default().to_string_lossy().into_owned()
        }
        _ => engine_label(config.engine).to_owned(),
    }
}

/// The model of the workers, on a thread that may block; nothing without the worker role.
pub(crate) async fn load(config: &Config, data_dir: &Path) -> Result<Option<Arc<dyn LoadedModel>>, StartError> {
    if !config.roles.worker {
        return Ok(None);
    }
    let mut progress = LoadProgress::begin(&title(config));
    let path = place(config, &mut progress).await?;
    let options = ModelOptions {
        path,
        served_name: config.served_name.clone(),
        kv_bytes: config.kv_bytes,
        sequences_max: config.sequences_max,
        waiting_max: config.waiting_max,
        batch_tokens_max: config.batch_tokens_max,
        identity: IdentityOptions {
            revision: config.labels.get(REVISION).cloned(),
            digest_cache: Some(data_dir.join("weight-digests")),
        },
    };
    let cpu = CpuOptions { threads: config.threads, kernel: config.kernel, activations: config.activations };
    let (server, timing) = (config.server.clone(), config.timing);
    let kind = config.engine;
    let loading = tokio::task::spawn_blocking(move || -> Result<Arc<dyn LoadedModel>, LoadError> {
        match &server {
            Some(server) => Ok(Arc::new(SidecarModel::load(&options, server, &mut |update| progress.report(&update))?)),
            None if kind == EngineKind::Simulated => {
                Ok(Arc::new(SimulatedModel::with_timing(&options, timing)?))
            }
            None => Ok(Arc::new(EmbeddedModel::load(&options, cpu, &mut |update| progress.report(&update))?)),
        }
    });
    loading.await.map_err(|error| StartError::Ended(error.to_string()))?.map(Some).map_err(StartError::Model)
}
