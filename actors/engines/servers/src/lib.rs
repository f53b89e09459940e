//! Backend for remote engines: vLLM, SGLang, llama.cpp or any OpenAI-compatible completions server.
//!
//! All that is specific to one server is in its folder: [`vllm`], [`sglang`], [`trtllm`], [`llama_cpp`]
//! or [`generic`]. Its command-line flags are in that folder's `launch.rs`. The folders are built from
//! [`shared`], [`registry`] lists and recognizes them, and [`engine`] runs any of them for a worker.
//!
//! Requests and responses carry token IDs where the protocol allows, which keeps routers' block
//! hashes exact and lets failed requests resume elsewhere. Background tasks run HTTP
//! requests, health checks and the KV event subscription, so [`Engine`] steps never block.
//!
//! KV transfer and offloading need the KV connector; see [`engine::kv_connector`]. If the
//! server goes down, its requests fail, and the worker reports itself unavailable and its prefix
//! cache empty.

#![forbid(unsafe_code)]

mod engine;
#[cfg(feature = "fuzzing")]
pub mod fuzzing;
mod generic;
mod llama_cpp;
mod registry;
mod sglang;
mod shared;
#[cfg(test)]
mod tests;
mod trtllm;
mod vllm;

use std::path::Path;
use std::sync::Arc;
use std::time::Instant;

pub use registry::command::ServerCommand;
pub use registry::discovery::{discover_server, query_server};
pub use registry::{GENERIC_SERVER, SERVERS, find_server};
pub use shared::api::ServerKind;
pub use shared::api::metadata::{ServerMetadata, TokenRoutes};
pub use shared::api::query::DiscoveryError;
use shared::checkpoint_identity::CheckpointSource;
pub use shared::http::addresses::{
    AddressError, BootstrapAddress, DataParallelRank, EndpointError, ZmqEndpoint,
};
pub use shared::http::sse;
pub use shared::http::{ServerUrl, UrlError};
pub use shared::launch::config_file::YamlError;
pub use shared::launch::error::PlanError;
pub use shared::launch::group::{GroupOptions, GroupPlan, GroupSpec, RankAssignment};
pub use shared::launch::launcher::{ConnectorProbe, OptionalFlag};
pub use shared::launch::plan::{HTTP_SOCKET, LaunchPlan, LaunchResources, PREFIX_CACHE_OFF};
pub use shared::launch::settings::{
    LaunchSetting, LaunchSettings, MAX_NATIVE_LEASE_SECS, MAX_NUM_SEQS,
};
pub use shared::options::{NativeDisaggOptions, ServerOptions, UnsupportedOption};
pub use shared::protocol::tokenizer::{CodecError, TextCodec};
pub use shared::state::metrics::MetricLine;
pub use shared::state::relayed_metrics::merge_metrics;
use starling_engine::identity::KvIdentity;
use starling_engine::interface::control::EngineControl;
use starling_engine::interface::native_disagg::NativeDisaggSupport;
use starling_engine::model_files::{ModelMetadata, ModelOverrides};
use starling_engine::{
    CacheIsolation, Engine, LoadError, LoadedModel, ModelOptions, ProgressUpdate, TransferSupport,
    model_files,
};
use starling_ids::{ModelId, NodeId, WorkerId};
use starling_kv::hash::HashSeed;
use starling_kv_connector::ConnectorSocket;
use starling_protocol::generate::GenerateSpec;
use starling_protocol::model::{Capabilities, EngineLimits, ModelCard};
use starling_protocol::tokenizer::TokenizerBundle;
use tokio::sync::watch;

use self::engine::RemoteEngine;
use self::engine::control::ServerControl;
use self::engine::kv_connector::ConnectorEngine;
use self::engine::task_context::{ProbeCache, TaskContext};
use self::shared::http::HttpClient;
use self::shared::options::OptionsError;

/// Context length for load estimates if neither the server nor a model file gives one.
const ASSUMED_CONTEXT_LENGTH: u32 = 32_768;

/// A worker's connection to one data-parallel rank.
struct RankConnection {
    options: ServerOptions,
    client: Arc<HttpClient>,
    connector: Option<Arc<ConnectorSocket>>,
}

/// A model served by a remote engine. Run exactly one worker per data-parallel rank.
#[derive(derive_more::Debug, Clone)]
#[debug("RemoteModel({} at {})", options.kind, options.url)]
pub struct RemoteModel {
    card: ModelCard,
    files: ModelFiles,
    limits: EngineLimits,
    /// Caps the context length that the server reports.
    max_model_len: Option<u32>,
    /// Indexed by worker, like `connectors`. Not empty.
    ranks: Vec<Arc<TaskContext>>,
    connectors: Vec<Option<Arc<ConnectorSocket>>>,
    options: ServerOptions,
    control: Option<Arc<ServerControl>>,
    /// See [`Self::for_rank`].
    selected_rank: Option<u16>,
}

/// What the node has loaded of a model. Clones share the tokenizer.
#[derive(Clone)]
struct ModelFiles {
    bundle: Arc<TokenizerBundle>,
    codec: Arc<TextCodec>,
    probes: Arc<ProbeCache>,
    checkpoint: CheckpointSource,
    hash_seed: HashSeed,
    /// Whether the model is served under another name than the server's, which may then change.
    is_renamed: bool,
}

impl ModelFiles {
    fn create_contexts(
        &self,
        connections: &[RankConnection],
        reported: &ServerMetadata,
    ) -> Vec<Arc<TaskContext>> {
        let mut expected = reported.clone();
        if self.is_renamed {
            expected.served_name = None;
        }

        // The ranks share one API server.
        let parse_queue = Arc::default();
        let create_context = |rank: &RankConnection| TaskContext {
            kind: rank.options.kind,
            client: rank.client.clone(),
            codec: self.codec.clone(),
            bundle: self.bundle.clone(),
            probes: self.probes.clone(),
            hash_seed: self.hash_seed,
            options: rank.options.clone(),
            expected: expected.clone(),
            checkpoint: self.checkpoint.clone(),
            health_check_trigger: watch::Sender::default(),
            phase_request: watch::Sender::default(),
            traffic: watch::Sender::default(),
            weights_check: watch::Sender::default(),
            adapter_digests: watch::Sender::default(),
            metrics: watch::Sender::default(),
            parse_queue: Arc::clone(&parse_queue),
        };
        Vec::from_iter(connections.iter().map(create_context).map(Arc::new))
    }
}

impl RemoteModel {
    /// Loads the tokenizer from `options.path`, a GGUF file or a Hugging Face directory with or
    /// without weights. The values in `reported` take precedence over those files, which are
    /// optional if the server does all the processing.
    ///
    /// # Errors
    /// Fails if the files cannot be read. Returns [`LoadError::Options`] for a missing path or a
    /// tokenizer that is incompatible with a text-only server, and [`LoadError::Connection`] for an
    /// invalid API key file, colliding event sockets or a connector socket that cannot be bound.
    pub fn load(
        options: &ModelOptions,
        server: &ServerOptions,
        reported: &ServerMetadata,
        progress: &mut dyn FnMut(ProgressUpdate),
    ) -> Result<Self, LoadError> {
        let (metadata, codec) = load_tokenizer(options, server, reported)?;
        let id = served_name(options, reported)?;
        let connections = connect_ranks(server, &reported.ranks)?;
        let bundle_digest = metadata.bundle.digest();

        let mut on_hashed = |fraction| {
            progress(ProgressUpdate {
                stage: "hashing",
                fraction,
            })
        };
        let source = match &options.path {
            Some(path) => CheckpointSource::load(path, &options.identity, &mut on_hashed)?,
            None => CheckpointSource::without_files(&options.identity),
        };
        let checkpoint = source.identify(reported.model_path.as_deref())?;

        let identity = KvIdentity {
            model: &id,
            checkpoint: &checkpoint,
            numerics: server.kind.name,
            bundle_digest: &bundle_digest,
            revision: options.identity.revision.as_deref(),
        };
        let hash_seed = identity.hash_seed();

        let files = ModelFiles {
            bundle: Arc::new(metadata.bundle),
            codec: Arc::new(codec),
            probes: Arc::default(),
            checkpoint: source,
            hash_seed,
            is_renamed: options.served_name.is_some(),
        };
        let ranks = files.create_contexts(&connections, reported);

        let control = match server.kind.capabilities.control {
            Some(api) => Some(Arc::new(ServerControl {
                api,
                client: server.http_client().map_err(LoadError::options)?,
                ranks: ranks.clone(),
                scanned_digest: Arc::default(),
            })),
            None => None,
        };

        let media = server.kind.capabilities.media.as_ref();
        let context_length = metadata.context_length;
        // Until the server reports its capacity, assume that every sequence fits at full length.
        let blocks = context_length
            .div_ceil(reported.block_size)
            .saturating_mul(options.max_num_seqs);

        Ok(Self {
            card: ModelCard {
                hash_seed,
                id,
                architecture: server.kind.name.to_owned(),
                checkpoint,
                context_length,
                vocab_size: metadata.vocab_size,
                block_size: reported.block_size,
                bundle_digest,
                eos_ids: metadata.eos_ids,
                processing: server.processing,
                weights: Default::default(),
                retokenizes_media_prompts: media.is_some_and(|media| media.retokenizes_prompt),
            },
            files,
            limits: options.limits(blocks),
            max_model_len: options.overrides.max_model_len,
            ranks,
            connectors: connections.into_iter().map(|rank| rank.connector).collect(),
            options: server.clone(),
            control,
            selected_rank: None,
        })
    }

    /// Returns this model on the server at `url`, without loading its files again. That server has
    /// reported the same model, though maybe other ranks. Its adapters and weights are left alone.
    ///
    /// # Errors
    /// Returns [`LoadError::Connection`] if the API key or the CA certificates are unreadable.
    pub fn for_server(&self, url: ServerUrl, reported: &ServerMetadata) -> Result<Self, LoadError> {
        let options = ServerOptions {
            url,
            replaced: watch::Sender::default(),
            ..self.options.clone()
        };
        let connections = connect_ranks(&options, &reported.ranks)?;

        Ok(Self {
            ranks: self.files.create_contexts(&connections, reported),
            connectors: connections.into_iter().map(|rank| rank.connector).collect(),
            options,
            control: None,
            ..self.clone()
        })
    }

    /// Returns a model whose engine is the server's `index`th rank, whatever its worker's index.
    #[must_use]
    pub fn for_rank(&self, index: u16) -> Self {
        Self {
            selected_rank: Some(index),
            ..self.clone()
        }
    }

    /// Returns the connection settings.
    pub fn options(&self) -> &ServerOptions {
        &self.options
    }

    /// Returns whether the model's files have changed since they were loaded. May block.
    pub fn has_outdated_files(&self) -> bool {
        let engine_path = self.ranks[0].expected.model_path.as_deref();
        self.files.checkpoint.is_outdated(engine_path)
    }

    /// Returns the server's own metrics, each labeled with the worker that `worker_of` gives for the
    /// index of its rank. The ranks share one API server, so the first rank's scrape has them all.
    pub fn relay_metrics(&self, worker_of: impl Fn(u16) -> WorkerId) -> String {
        let Some(scrape) = self.ranks[0].metrics.borrow().clone() else {
            return String::new();
        };
        let support = self.options.kind.capabilities.data_parallel.as_ref();

        scrape.relay(Instant::now(), |sample| {
            let id = support.and_then(|support| sample.integer_label(support.rank_label));
            let mut ranks = self.ranks.iter().filter_map(|context| context.options.rank);
            let rank = ranks.find(|rank| Some(u64::from(rank.id)) == id);
            worker_of(rank.map_or(0, |rank| rank.index))
        })
    }
}

/// Reads what gateways need to check a request that only the server tokenizes, if the files allow.
fn read_vocabulary(
    path: &Path,
    overrides: &ModelOverrides,
    context_length: u32,
) -> Option<ModelMetadata> {
    let overrides = ModelOverrides {
        max_model_len: Some(context_length),
        ..overrides.clone()
    };
    let files = model_files::read_metadata(path, &overrides)
        .inspect_err(
            |error| tracing::warn!(%error, "gateways will not know the model's vocabulary"),
        )
        .ok()?;

    Some(ModelMetadata {
        bundle: TokenizerBundle {
            tokenizer_json: files.bundle.tokenizer_json,
            ..TokenizerBundle::default()
        },
        eos_ids: Vec::new(),
        ..files
    })
}

/// Reads the model's files, or returns an empty tokenizer if the server does all the processing.
fn load_tokenizer(
    options: &ModelOptions,
    server: &ServerOptions,
    reported: &ServerMetadata,
) -> Result<(ModelMetadata, TextCodec), LoadError> {
    let max_model_len = context_limit(options.overrides.max_model_len, reported.context_length);
    if !server.processing.has_tokenizer() {
        if max_model_len.is_none() {
            tracing::warn!(
                assumed = ASSUMED_CONTEXT_LENGTH,
                "the engine reports no context length; pass --max-model-len"
            );
        }
        let context_length = max_model_len.unwrap_or(ASSUMED_CONTEXT_LENGTH);
        let read = |path| read_vocabulary(path, &options.overrides, context_length);
        let vocabulary = options.path.as_deref().and_then(read);
        let metadata = vocabulary.unwrap_or_else(|| ModelMetadata {
            bundle: TokenizerBundle::default(),
            eos_ids: Vec::new(),
            vocab_size: 0,
            context_length,
        });
        return Ok((metadata, TextCodec::empty()));
    }
    let Some(path) = &options.path else {
        return Err(LoadError::Options(format!(
            "engine {} needs the model's tokenizer; set --model PATH",
            server.kind
        )));
    };
    let overrides = ModelOverrides {
        max_model_len,
        ..options.overrides.clone()
    };
    let metadata = model_files::read_metadata(path, &overrides)?;

    let codec = TextCodec::new(&metadata.bundle, &metadata.eos_ids, metadata.vocab_size)
        .map_err(LoadError::tokenizer(path))?;
    if server.kind.capabilities.is_text_only && !codec.supports_chunked_encoding() {
        return Err(LoadError::Options(format!(
            "{}: --engine {} requires a tokenizer that round-trips text encoded in separate chunks",
            path.display(),
            server.kind
        )));
    }
    Ok((metadata, codec))
}

/// Returns the smaller of `--max-model-len` and the server's context length.
fn context_limit(configured: Option<u32>, reported: Option<u32>) -> Option<u32> {
    if reported.is_some() && configured > reported {
        tracing::warn!(
            context_length = reported,
            "--max-model-len exceeds the engine's context length, which applies instead"
        );
    }
    configured.into_iter().chain(reported).min()
}

/// Returns `--served-model-name`, or else the server's name for the model.
fn served_name(options: &ModelOptions, reported: &ServerMetadata) -> Result<ModelId, LoadError> {
    match (&options.served_name, &reported.served_name) {
        (Some(name), _) => Ok(name.clone()),
        (None, Some(name)) => ModelId::new(name)
            .map_err(|error| LoadError::Options(format!("{error}; pass --served-model-name"))),
        (None, None) => model_files::default_model_name(&options.path.clone().unwrap_or_default()),
    }
}

fn connect_ranks(
    server: &ServerOptions,
    ranks: &[u32],
) -> Result<Vec<RankConnection>, OptionsError> {
    let connect = |options: ServerOptions| {
        let mut client = options.http_client()?;
        if options.kind.capabilities.keeps_connections {
            client = client.with_pool()?;
        }

        let connector = bind_connector(&options)?;
        Ok(RankConnection {
            options,
            client: Arc::new(client),
            connector,
        })
    };
    shared::data_parallel::split_by_rank(server, ranks)?
        .into_iter()
        .map(connect)
        .collect()
}

fn bind_connector(options: &ServerOptions) -> Result<Option<Arc<ConnectorSocket>>, OptionsError> {
    let Some(path) = &options.connector_socket else {
        return Ok(None);
    };
    if options.kind.capabilities.connector.is_none() {
        return Err(OptionsError::ConnectorUnsupported(options.kind));
    }
    let socket = ConnectorSocket::bind(path)
        .map_err(|error| OptionsError::ConnectorSocket(path.clone(), error))?;
    Ok(Some(Arc::new(socket)))
}

impl LoadedModel for RemoteModel {
    fn card(&self) -> &ModelCard {
        &self.card
    }

    fn computes(&self) -> bool {
        false
    }

    fn can_crash_node(&self) -> bool {
        false
    }

    fn bundle(&self) -> &TokenizerBundle {
        &self.files.bundle
    }

    fn native_disagg(&self) -> Option<NativeDisaggSupport> {
        let options = self.options.native_disagg.as_ref()?;
        Some(NativeDisaggSupport {
            group: options.group.clone(),
            lease: options.lease,
            requires_remote_prefill: self.options.runs_one_phase(),
        })
    }

    fn cache_isolation(&self) -> CacheIsolation {
        self.options.kind.capabilities.cache_isolation
    }

    fn control(&self) -> Option<Arc<dyn EngineControl>> {
        Some(self.control.clone()?)
    }

    fn engine_metrics(&self, node: &NodeId) -> String {
        self.relay_metrics(|index| WorkerId {
            node: node.clone(),
            index,
        })
    }

    fn create_engine(&self) -> Box<dyn Engine> {
        self.create_worker_engine(0)
    }

    fn create_worker_engine(&self, index: u16) -> Box<dyn Engine> {
        let index = self.selected_rank.unwrap_or(index);
        let context = &self.ranks[usize::from(index)];
        // The layout digest is set when a KV connector registers.
        let capabilities = Capabilities {
            card: self.card.clone(),
            layout_digest: None,
            limits: self.limits.clone(),
        };
        let engine = RemoteEngine::start(capabilities, context.clone(), self.max_model_len);

        let identity = context.checkpoint.options.clone();
        let support = context.kind.capabilities.connector.as_ref();
        match support.zip(self.connectors[usize::from(index)].clone()) {
            Some((support, socket)) => Box::new(ConnectorEngine::new(
                engine, support, index, socket, identity,
            )),
            None => Box::new(engine),
        }
    }

    /// Only KV blocks move between servers. The state of the sampler and the grammar is rebuilt
    /// from the output.
    fn transfer_support(&self, spec: &GenerateSpec) -> TransferSupport {
        let adapter = spec.adapter.as_deref();
        let blocks = !spec.codec.is_pass_through()
            && ConnectorEngine::can_share_blocks(&self.ranks[0].checkpoint.options, adapter);
        TransferSupport {
            blocks,
            first_token: false,
        }
    }
}
