//! CPU backend for Llama-architecture models (the embedded engine).
//!
//! Weights are repacked once at load time. A model's engines share the weights and one thread pool,
//! and each has its own paged KV cache. Results are bit-identical on every CPU.

/// Like `debug_assert!`, and also checked in this crate's tests. The dev profile turns debug
/// assertions off for this crate, because they slow down the kernels.
macro_rules! test_assert {
    ($($argument:tt)*) => {
        if cfg!(any(test, debug_assertions)) {
            assert!($($argument)*);
        }
    };
}

mod backend;
mod error;
mod forward_pass;
mod kernels;
mod kv_cache;
mod llama_config;
mod loader;
mod matmul;
mod options;
mod quantization;
mod repack;
#[cfg(test)]
mod tests;
mod thread_pool;
mod weights;

use std::sync::Arc;
use std::time::SystemTime;

use backend::{CpuBackend, Model};
pub use kernels::benchmark::{KernelSpeedup, measure_kernel_speedups};
use kv_cache::{KV_BLOCK_SIZE, KvShape};
pub use loader::check_supported;
use loader::open;
pub use options::{CpuOptions, KernelChoice};
use starling_engine::core::CoreEngine;
use starling_engine::identity::{Checkpoint, KvIdentity};
use starling_engine::model_files::default_model_name;
use starling_engine::structured_output::GrammarCache;
use starling_engine::{Engine, LoadError, LoadedModel, ModelOptions, ProgressUpdate, SubmitError};
use starling_protocol::model::{Capabilities, ModelCard};
use starling_protocol::structured_output::StructuredOutput;
use starling_protocol::tokenizer::TokenizerBundle;
use thread_pool::{ReplaceablePool, ThreadPool};
use twox_hash::XxHash3_64;

/// Smallest KV cache that can hold a conversation.
const MIN_KV_BLOCKS: usize = 16;
/// Increment when load-time quantization or the kernels change their results, to invalidate KV
/// blocks on disk.
const NUMERICS_VERSION: u32 = 1;

/// Weights and tokenizer of one model.
#[derive(Debug)]
pub struct EmbeddedModel {
    model: Arc<Model>,
    card: ModelCard,
    bundle: TokenizerBundle,
    grammar_cache: Arc<GrammarCache>,
    options: ModelOptions,
}

impl EmbeddedModel {
    /// Opens, validates and repacks the model at `options.path`.
    ///
    /// # Errors
    /// Fails if the files are unreadable, malformed or unsupported, or the options are invalid.
    pub fn load(
        options: &ModelOptions,
        cpu: CpuOptions,
        progress: &mut dyn FnMut(ProgressUpdate),
    ) -> Result<Self, LoadError> {
        let missing = || LoadError::Options("the embedded engine needs a model file".to_owned());
        let path = options.path.clone().ok_or_else(missing)?;

        let mut report = |stage, fraction| progress(ProgressUpdate { stage, fraction });
        report("reading", 0.0);
        let files = Checkpoint::list(&path)?;
        let parsed = open(&path, &options.overrides)?;
        let checkpoint = files.digest(
            options.identity.digest_cache.as_deref(),
            SystemTime::now(),
            &mut |fraction| report("hashing", fraction),
        )?;
        let kernels = kernels::dispatch::select(cpu.kernel).map_err(LoadError::options)?;
        let pool = ThreadPool::new(cpu.threads);
        let weights = weights::load(
            &parsed.tensors,
            &parsed.config,
            &mut pool.acquire(),
            &mut |fraction| report("repacking", fraction),
        )
        .map_err(|reason| LoadError::malformed(&path, reason))?;
        files.ensure_unchanged()?;

        let id = options
            .served_name
            .clone()
            .map_or_else(|| default_model_name(&path), Ok)?;
        let bundle_digest = parsed.metadata.bundle.digest();
        let numerics = format!("embedded {NUMERICS_VERSION} Int16");
        let identity = KvIdentity {
            model: &id,
            checkpoint: &checkpoint,
            numerics: &numerics,
            bundle_digest: &bundle_digest,
            revision: options.identity.revision.as_deref(),
        };

        let to_u32 = |value: usize| u32::try_from(value).unwrap_or(u32::MAX);
        let card = ModelCard {
            hash_seed: identity.hash_seed(),
            id,
            architecture: "llama".to_owned(),
            checkpoint,
            context_length: parsed.metadata.context_length,
            vocab_size: to_u32(parsed.config.vocab_size),
            block_size: to_u32(KV_BLOCK_SIZE),
            bundle_digest,
            processing: Default::default(),
            eos_ids: parsed.metadata.eos_ids,
            weights: Default::default(),
            retokenizes_media_prompts: false,
        };

        tracing::info!(model = %card.id, kernels = kernels.name, threads = pool.num_threads(), "model loaded");
        let pool = ReplaceablePool::new(pool);
        let model = Arc::new(Model {
            config: parsed.config,
            weights,
            kernels,
            pool,
        });

        report("checking", 1.0);
        let grammar_cache = Arc::new(GrammarCache::new(&parsed.metadata.bundle, &card));
        Ok(Self {
            model,
            card,
            bundle: parsed.metadata.bundle,
            grammar_cache,
            options: options.clone(),
        })
    }

    /// The kernels in use: `avx2` or `portable`.
    pub fn kernels(&self) -> &'static str {
        self.model.kernels.name
    }

    /// Number of compute threads.
    pub fn threads(&self) -> usize {
        self.model.pool.current().num_threads()
    }

    /// Size of one KV block in bytes.
    pub fn block_bytes(&self) -> usize {
        KvShape::from_config(&self.model.config).block_bytes()
    }

    /// Creates a backend without a scheduler. Also returns its number of KV blocks, derived from
    /// `kv_bytes`.
    ///
    /// # Errors
    /// Fails if the KV cache cannot be mapped.
    pub fn backend(&self) -> Result<(CpuBackend, u32), std::io::Error> {
        let blocks = self.options.kv_bytes / self.block_bytes();
        let blocks = blocks.clamp(MIN_KV_BLOCKS, u32::MAX as usize);
        let backend = CpuBackend::new(Arc::clone(&self.model), blocks)?;
        Ok((backend, blocks as u32))
    }

    /// Digest of the KV block layout and precision. It omits the weights, because the checkpoint
    /// digest already seeds the block hashes.
    fn layout_digest(&self) -> u64 {
        let config = &self.model.config;
        let angles: Vec<u8> = config
            .rope_inv_freq
            .iter()
            .flat_map(|angle| angle.to_le_bytes())
            .collect();
        let endianness = if cfg!(target_endian = "little") {
            "le"
        } else {
            "be"
        };
        let angles = XxHash3_64::oneshot(&angles);
        let text = format!(
            "embedded 1; f16 {endianness}; layer, head, keys [dim][16], values [16][dim]; \
             {} layers, {} heads, {} dim; pairs {angles:016x}; Int16",
            config.num_layers, config.num_kv_heads, config.head_dim
        );
        XxHash3_64::oneshot(text.as_bytes())
    }
}

impl LoadedModel for EmbeddedModel {
    fn card(&self) -> &ModelCard {
        &self.card
    }

    fn bundle(&self) -> &TokenizerBundle {
        &self.bundle
    }

    fn create_engine(&self) -> Box<dyn Engine> {
        let (backend, kv_blocks) = self.backend().unwrap_or_else(|error| {
            tracing::error!(%error, "failed to allocate the KV cache; the engine will reject all requests");
            (CpuBackend::without_cache(Arc::clone(&self.model)), 0)
        });
        let capabilities = Capabilities {
            card: self.card.clone(),
            layout_digest: Some(self.layout_digest()),
            limits: self.options.limits(kv_blocks),
        };
        Box::new(
            CoreEngine::new(backend, capabilities).with_grammar_cache(self.grammar_cache.clone()),
        )
    }

    fn recover_from_stall(&self) {
        self.model.pool.replace();
    }

    fn compile_grammar(&self, structured_output: &StructuredOutput) -> Result<(), SubmitError> {
        Ok(self.grammar_cache.precompile(structured_output)?)
    }
}
