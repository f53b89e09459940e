//! An engine in a process of its own, fronted: vLLM, SGLang, llama.cpp, or any server that completes text over HTTP.
//!
//! Prompts go out as tokens and answers come back as tokens (`dialect`), so that routers' block hashes are exact and an answer
//! that broke goes on elsewhere. One thread with a small runtime has the sockets (`io`, `call`, `http`), looks after the server's
//! health and load (`health`, `gauges`) and listens to its KV events (`events`, `zmtp`). The [`Engine`] that a worker steps
//! (`engine`) never waits for any of that. Called by the node that starts workers.
//! Never: moves KV blocks; the server keeps its own, so splits, pulls and moves with blocks are not for such a worker.
//! Bounds: see [`ServerOptions`] and the constants of each file. If the server goes: its sequences end with a typed fault, the
//! worker says that it is away, and its blocks are forgotten.

#![forbid(unsafe_code)]

mod kv_events;
mod task_context;
mod options;
mod request;
mod checkpoint;
mod protocol;
mod engine;
mod sequence;
mod server_metrics;
mod health;
mod http;
mod io_thread;
pub mod sse;
#[cfg(test)]
mod tests;
mod watchdog;
mod tokenizer;

use starling_engine::model_files;
use starling_engine::CacheIsolation;
pub use options::ServerOptions;
pub use http::ServerUrl;
pub use protocol::Dialect;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;

use self::checkpoint::CheckpointSource;
use self::engine::SidecarEngine;
use self::http::Server;
use tokenizer::Words;
use starling_engine::Engine;

use starling_engine::identity::KvIdentity;
use starling_engine::LoadError;
use starling_engine::LoadedModel;
use starling_engine::ModelOptions;
use starling_engine::Progress;
use starling_protocol::model::Capabilities;
use starling_protocol::model::EngineLimits;
use starling_protocol::model::ModelCard;
use starling_protocol::tokenizer::TokenizerBundle;

pub use options::Endpoint;
pub use options::EndpointError;
pub use http::UrlError;

/// Tokens of our blocks; the server's own may be any multiple or part of that.
const BLOCK_TOKENS: u32 = 16;









/// A tokenizer and the way to a server. Its engines are all the same server, so there should be one.
pub struct SidecarModel {
    card: ModelCard,
    bundle: TokenizerBundle,
    limits: EngineLimits,
    server: Arc<Server>,
    words: Arc<Words>,
    options: ServerOptions,
    source: CheckpointSource,
    /// Whether the server's cache may hold a salted prompt. Kept here to survive restarts of the worker actor.
    has_salted_prompts: Arc<AtomicBool>,
}

impl fmt::Debug for SidecarModel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "SidecarModel({} at {})", self.options.dialect, self.options.url)
    }
}

impl SidecarModel {
    /// Reads the tokenizer at `options.path`: a GGUF file, or a Hugging Face folder, which needs no weights. The server is not
    /// asked yet: it may start later.
    ///
    /// # Errors
    /// Those of reading the files; [`LoadError::Options`] without a path, for a key file that cannot be used, or for a
    /// tokenizer that a server of text alone does not do for.
    pub fn load(
        options: &ModelOptions,
        server: &ServerOptions,
        progress: &mut dyn FnMut(Progress),
    ) -> Result<Self, LoadError> {
        let wanted = || format!("an engine of kind {} needs the model's tokenizer: give --model PATH", server.dialect);
        let path = options.path.as_ref().ok_or_else(|| LoadError::Options(wanted()))?;
        let voice = model_files::voice_from(path)?;
        let id = options.served_name.clone().map_or_else(|| model_files::suggested_name(path), Ok)?;
        let malformed = |reason| LoadError::Malformed { path: path.clone(), reason };
        let words = Words::new(&voice.bundle, &voice.eos_ids, voice.vocab_size).map_err(malformed)?;
        if server.dialect == Dialect::OpenAi && !words.joins_anywhere() {
            return Err(LoadError::Options(format!(
                "{}: with --engine openai the tokenizer must give the same text whether it reads it whole or in pieces",
                path.display()
            )));
        }
        let key = server.key_file.as_deref().map(http::read_key).transpose().map_err(LoadError::Options)?;
        let client = Server::new(server.url.clone(), key)
            .map_err(|error| LoadError::Options(format!("failed to create the HTTP client: {error}")))?;
        let bundle_digest = voice.bundle.digest();
        let mut on_hashed = |share| progress(Progress { stage: "hashing", share });
        let source = CheckpointSource::load(path, &options.identity, &mut on_hashed)?;
        let checkpoint = source.loaded.clone();
        // What the engine reports later changes the model version but not this seed. That is safe because an external
        // engine's block hashes are only routing hints: its KV is never transferred.
        let identity = KvIdentity {
            model: &id,
            checkpoint: &checkpoint,
            numerics: server.dialect.label(),
            bundle_digest: &bundle_digest,
            revision: options.identity.revision.as_deref(),
        };
        // Until the server says how many it has: enough for all sequences at their longest.
        let blocks = voice.context_length.div_ceil(BLOCK_TOKENS).saturating_mul(options.sequences_max);
        Ok(Self {
            card: ModelCard {
                hash_seed: identity.hash_seed(),
                id,
                architecture: server.dialect.label().to_owned(),
                checkpoint,
                context_length: voice.context_length,
                vocab_size: voice.vocab_size,
                block_tokens: BLOCK_TOKENS,
                bundle_digest,
                eos_ids: voice.eos_ids,
            },
            bundle: voice.bundle,
            limits: EngineLimits {
                sequences_max: options.sequences_max,
                waiting_max: options.waiting_max,
                batch_tokens_max: options.batch_tokens_max,
                kv_blocks: blocks,
            },
            server: Arc::new(client),
            words: Arc::new(words),
            options: server.clone(),
            source,
            has_salted_prompts: Arc::default(),
        })
    }
}

impl LoadedModel for SidecarModel {
    fn card(&self) -> &ModelCard {
        &self.card
    }

    fn bundle(&self) -> &TokenizerBundle {
        &self.bundle
    }

    fn cache_isolation(&self) -> CacheIsolation {
        match self.options.dialect {
            Dialect::Vllm | Dialect::Sglang => CacheIsolation::Salted,
            Dialect::LlamaCpp => CacheIsolation::DisablesCache,
            Dialect::OpenAi => CacheIsolation::Unsupported,
        }
    }

    fn engine(&self) -> Box<dyn Engine> {
        // No layout: its blocks are not for anybody else.
        let capabilities = Capabilities { card: self.card.clone(), layout_digest: 0, limits: self.limits.clone() };
        Box::new(SidecarEngine::start(capabilities, self))
    }
}
