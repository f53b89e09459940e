//! Loads a Python model's tokenizer and builds its model card.

use std::path::PathBuf;
use std::sync::Arc;

use starling_backend_remote::TextCodec;
use starling_cluster::transport::stream::RpcError;
use starling_engine::model_files::{ModelMetadata, ModelOverrides, read_metadata};
use starling_engine::simulated::byte_level_metadata;
use starling_engine::{Engine, KvIdentity, LoadedModel};
use starling_hub::{DownloadScope, Hub, HubError, ModelSource};
use starling_ids::ModelId;
use starling_platform::thread::spawn_blocking;
use starling_protocol::model::{Capabilities, EngineLimits, ModelCard, PYTHON_ARCHITECTURE};
use starling_protocol::tokenizer::TokenizerBundle;

use super::engine::{ENGINE_NAME, EngineContext, PythonEngine, TextEncoding};
use super::handler::PythonHandler;
use super::options::{PythonOptions, TemplateValidator};
use super::wire::{ServeModel, invalid};

/// Granularity of prefix-aware routing, in tokens.
const BLOCK_SIZE: u32 = 16;

/// Chat template of the byte-level tokenizer. The Python package parses the messages back; JSON
/// keeps a message's content from forging another message.
const JSON_CHAT_TEMPLATE: &str = "<|im_start|>{{ messages | tojson }}";

pub(super) struct PythonModel {
    context: Arc<EngineContext>,
    bundle: TokenizerBundle,
}

impl PythonModel {
    pub(super) async fn load(
        spec: ServeModel,
        handler: PythonHandler,
        options: &PythonOptions,
    ) -> Result<Self, RpcError> {
        let path = match &spec.tokenizer {
            Some(source) => Some(fetch_tokenizer(source, options).await?),
            None => None,
        };

        let max_waiting = options.max_num_waiting_seqs;
        let validate_template = options.validate_template;
        let load = move || {
            let metadata = load_metadata(path, spec.context_length, validate_template)?;
            let codec = TextCodec::new(&metadata.bundle, &metadata.eos_ids, metadata.vocab_size)
                .map_err(tokenizer_error)?;
            let text_encoding = match spec.tokenizer {
                None => TextEncoding::Bytes,
                Some(_) if codec.supports_chunked_encoding() => TextEncoding::Tokenizer,
                Some(_) => TextEncoding::Unsupported,
            };

            let context = EngineContext {
                capabilities: build_capabilities(&spec, &metadata, max_waiting)?,
                codec,
                text_encoding,
                handler,
            };
            Ok(Self {
                context: Arc::new(context),
                bundle: metadata.bundle,
            })
        };

        let loaded = spawn_blocking(load).await;
        loaded.map_err(tokenizer_error)?
    }
}

impl LoadedModel for PythonModel {
    fn card(&self) -> &ModelCard {
        &self.context.capabilities.card
    }

    fn computes(&self) -> bool {
        false
    }

    fn can_crash_node(&self) -> bool {
        false
    }

    fn bundle(&self) -> &TokenizerBundle {
        &self.bundle
    }

    fn create_engine(&self) -> Box<dyn Engine> {
        Box::new(PythonEngine::new(self.context.clone()))
    }
}

async fn fetch_tokenizer(source: &str, options: &PythonOptions) -> Result<PathBuf, RpcError> {
    match (ModelSource::resolve(source), &options.hub) {
        (ModelSource::Path(path), _) => Ok(path),
        (ModelSource::Hub(model), Some(hub)) => Hub::new(hub.clone())
            .snapshot_download(&model, DownloadScope::Metadata, &mut |_| {})
            .await
            .map_err(|error| match error {
                // The Python process retries these.
                HubError::Unreachable { .. } | HubError::UnexpectedResponse { .. } => {
                    RpcError::unavailable(error.to_string())
                }
                error => tokenizer_error(error),
            }),
        (ModelSource::Hub(_), None) => Err(tokenizer_error(
            "the node has no cache directory; start it with --download-dir DIR",
        )),
    }
}

fn load_metadata(
    path: Option<PathBuf>,
    max_model_len: Option<u32>,
    validate_template: TemplateValidator,
) -> Result<ModelMetadata, RpcError> {
    if let Some(path) = path {
        let overrides = ModelOverrides {
            max_model_len,
            ..Default::default()
        };
        let metadata = read_metadata(&path, &overrides).map_err(tokenizer_error)?;
        validate_template(&metadata.bundle).map_err(tokenizer_error)?;
        return Ok(metadata);
    }
    let mut metadata = byte_level_metadata();
    metadata.bundle.chat_template = Some(JSON_CHAT_TEMPLATE.to_owned());
    Ok(metadata)
}

fn build_capabilities(
    spec: &ServeModel,
    metadata: &ModelMetadata,
    max_waiting: u32,
) -> Result<Capabilities, RpcError> {
    let id = ModelId::new(&spec.name).map_err(invalid)?;
    let bundle_digest = metadata.bundle.digest();
    let identity = KvIdentity {
        model: &id,
        checkpoint: "",
        numerics: ENGINE_NAME,
        bundle_digest: &bundle_digest,
        revision: spec.revision.as_deref(),
    };

    let context_length = spec.context_length.unwrap_or(metadata.context_length);
    let max_num_seqs = u32::from(spec.max_concurrency);
    // Every sequence fits at full length, so only `max_concurrency` makes routers queue.
    let kv_blocks = max_num_seqs.saturating_mul(context_length.div_ceil(BLOCK_SIZE));

    Ok(Capabilities {
        card: ModelCard {
            hash_seed: identity.hash_seed(),
            id,
            architecture: PYTHON_ARCHITECTURE.to_owned(),
            checkpoint: String::new(),
            context_length,
            vocab_size: metadata.vocab_size,
            block_size: BLOCK_SIZE,
            bundle_digest,
            eos_ids: metadata.eos_ids.clone(),
            processing: Default::default(),
            weights: Default::default(),
            retokenizes_media_prompts: false,
        },
        layout_digest: None,
        limits: EngineLimits {
            max_num_seqs,
            max_waiting,
            max_num_batched_tokens: kv_blocks.saturating_mul(BLOCK_SIZE),
            kv_blocks,
        },
    })
}

fn tokenizer_error(error: impl std::fmt::Display) -> RpcError {
    RpcError::invalid(format!("tokenizer: {error}"))
}
