//! The embedded engine: a Llama-architecture model on this machine's CPU.
//!
//! A file becomes repacked weights once (`gguf`, `hf`, `weights`, `repack`); every engine of the process shares them
//! and one pool of threads (`compute`). An engine computes batches over its own cache (`forward`, `pass`, `kv_store`)
//! with kernels that give the same bits on every CPU (`kernels`).

mod loader;
mod options;
mod thread_pool;
mod llama_config;
mod backend;
mod kernels;
mod kv_cache;
mod matmul;
mod forward_pass;
mod quantization;
mod repack;
#[cfg(test)]
mod tests;
mod weights;

pub use loader::check;
pub use options::Activations;
pub use options::CpuOptions;
pub use options::KernelChoice;
use loader::open;
use starling_engine::model_files::suggested_name;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::SystemTime;

use starling_kv::layout::KvLayout;
use twox_hash::XxHash3_64;

use thread_pool::Pool;
use thread_pool::ReplaceablePool;
use backend::CpuBackend;
use backend::Model;
pub use kernels::benchmark::Gain as KernelGain;
pub use kernels::benchmark::gains as kernel_gains;
use kv_cache::BLOCK_TOKENS;
use kv_cache::KvShape;
use starling_engine::Engine;
use starling_engine::SubmitError;
use starling_engine::core::CoreEngine;
use starling_engine::identity::Checkpoint;
use starling_engine::identity::KvIdentity;
use starling_engine::LoadError;
use starling_engine::LoadedModel;
use starling_engine::ModelOptions;
use starling_engine::Progress;
use starling_engine::structured_output::Guides;
use starling_protocol::model::Capabilities;
use starling_protocol::model::EngineLimits;
use starling_protocol::model::ModelCard;
use starling_protocol::structured_output::Guide;
use starling_protocol::tokenizer::TokenizerBundle;

/// Fewer blocks hold no conversation.
const KV_BLOCKS_MIN: usize = 16;
/// Increment when load-time quantization or the kernels change their results, to invalidate KV blocks on disk.
const NUMERICS_VERSION: u32 = 1;


/// Weights and tokenizer of one model.
#[derive(Debug)]
pub struct EmbeddedModel {
    model: Arc<Model>,
    card: ModelCard,
    bundle: TokenizerBundle,
    guides: Arc<Guides>,
    options: ModelOptions,
}








impl EmbeddedModel {
    /// Opens, checks and repacks the model at `options.path`.
    ///
    /// # Errors
    /// Every [`LoadError`]; each names the file and what would be right.
    pub fn load(options: &ModelOptions, cpu: CpuOptions, progress: &mut dyn FnMut(Progress)) -> Result<Self, LoadError> {
        let missing = || LoadError::Options("the embedded engine needs a model file".to_owned());
        let path: PathBuf = options.path.clone().ok_or_else(missing)?;
        progress(Progress { stage: "reading", share: 0.0 });
        let files = Checkpoint::list(&path)?;
        let opened = open(&path)?;
        let mut on_hashed = |share| progress(Progress { stage: "hashing", share });
        let checkpoint = files.digest(options.identity.digest_cache.as_deref(), SystemTime::now(), &mut on_hashed)?;
        let kernels = kernels::dispatch::choose(cpu.kernel).map_err(LoadError::Options)?;
        let pool = Pool::new(cpu.threads);
        let mut heard = |share| progress(Progress { stage: "repacking", share });
        let weights = weights::load(&*opened.tensors, &opened.config, &mut pool.turn(), &mut heard)
            .map_err(|reason| LoadError::Malformed { path: path.clone(), reason })?;
        files.ensure_unchanged()?;
        let id = options.served_name.clone().map_or_else(|| suggested_name(&path), Ok)?;
        let bundle_digest = opened.bundle.digest();
        let numerics = format!("embedded {NUMERICS_VERSION} {:?}", cpu.activations);
        let identity = KvIdentity {
            model: &id,
            checkpoint: &checkpoint,
            numerics: &numerics,
            bundle_digest: &bundle_digest,
            revision: options.identity.revision.as_deref(),
        };
        let narrow = |value: usize| u32::try_from(value).unwrap_or(u32::MAX);
        let card = ModelCard {
            hash_seed: identity.hash_seed(),
            id,
            architecture: "llama".to_owned(),
            checkpoint,
            context_length: narrow(opened.config.context),
            vocab_size: narrow(opened.config.vocab),
            block_tokens: narrow(BLOCK_TOKENS),
            bundle_digest,
            eos_ids: opened.eos_ids,
        };
        tracing::info!(model = %card.id, kernels = kernels.name, threads = pool.width(), "model loaded");
        let pool = ReplaceablePool::new(pool);
        let model = Arc::new(Model { config: opened.config, weights, kernels, pool, activations: cpu.activations });
        progress(Progress { stage: "checking", share: 1.0 });
        let guides = Arc::new(Guides::new(&opened.bundle, &card));
        Ok(Self { model, card, bundle: opened.bundle, guides, options: options.clone() })
    }

    /// The kernels in use: `avx512`, `avx2` or `portable`.
    #[must_use]
    pub fn kernels(&self) -> &'static str {
        self.model.kernels.name
    }

    /// Threads that compute.
    #[must_use]
    pub fn threads(&self) -> usize {
        self.model.pool.current().width()
    }

    /// Bytes of one KV block.
    #[must_use]
    pub fn block_bytes(&self) -> usize {
        KvShape::of(&self.model.config).block_bytes()
    }

    /// A backend alone, without a scheduler, with the blocks that `kv_bytes` pays for, and their number.
    ///
    /// # Errors
    /// When the system has no address space for the cache.
    pub fn backend(&self) -> Result<(CpuBackend, u32), std::io::Error> {
        let blocks = (self.options.kv_bytes / self.block_bytes()).max(KV_BLOCKS_MIN).min(u32::MAX as usize);
        Ok((CpuBackend::new(Arc::clone(&self.model), blocks)?, blocks as u32))
    }

    /// Digest of the block layout and precision. The weights are covered by the block hashes.
    fn layout_digest(&self) -> u64 {
        self.digest("layer, head, keys [dim][16], values [16][dim]; ")
    }

    fn digest(&self, order: &str) -> u64 {
        let c = &self.model.config;
        let angles: Vec<u8> = c.rotary.iter().flat_map(|angle| angle.to_le_bytes()).collect();
        let (bytes, angles) = (if cfg!(target_endian = "little") { "le" } else { "be" }, XxHash3_64::oneshot(&angles));
        let activations = self.model.activations;
        let text = format!(
            "embedded 1; f16 {bytes}; {order}{} layers, {} heads, {} dim; pairs {angles:016x}; {activations:?}",
            c.layers, c.kv_heads, c.head_dim
        );
        XxHash3_64::oneshot(text.as_bytes())
    }
}

impl LoadedModel for EmbeddedModel {
    fn card(&self) -> &ModelCard {
        &self.card
    }

    fn layout(&self) -> Option<KvLayout> {
        Some(KvShape::of(&self.model.config).layout())
    }

    fn numbers(&self) -> u64 {
        self.digest("")
    }

    fn bundle(&self) -> &TokenizerBundle {
        &self.bundle
    }

    fn engine(&self) -> Box<dyn Engine> {
        let (backend, kv_blocks) = self.backend().unwrap_or_else(|error| {
            tracing::error!(%error, "no memory for keys and values: the engine will refuse every prompt");
            (CpuBackend::without_cache(Arc::clone(&self.model)), 0)
        });
        let limits = EngineLimits {
            sequences_max: self.options.sequences_max,
            waiting_max: self.options.waiting_max,
            batch_tokens_max: self.options.batch_tokens_max,
            kv_blocks,
        };
        let capabilities = Capabilities { card: self.card.clone(), layout_digest: self.layout_digest(), limits };
        Box::new(CoreEngine::new(backend, capabilities).with_guides(self.guides.clone()))
    }

    fn recover_from_stall(&self) {
        self.model.pool.replace();
    }

    fn prepare(&self, guide: &Guide) -> Result<(), SubmitError> {
        Ok(self.guides.prepare(guide)?)
    }
}
