//! The embedded engine: a Llama-architecture model on this machine's CPU.
//!
//! A file becomes repacked weights once (`gguf`, `hf`, `weights`, `repack`); every engine of the process shares them
//! and one pool of threads (`compute`). An engine computes batches over its own cache (`forward`, `pass`, `kv_store`)
//! with kernels that give the same bits on every CPU (`kernels`). Called by [`crate::loader::load`].

mod compute;
mod config;
mod forward;
mod gguf;
mod gguf_model;
mod hf;
mod kernels;
mod kv_store;
mod matmul;
mod pass;
mod quant;
mod repack;
#[cfg(test)]
mod tests;
mod tokenizer;
mod weights;

use std::fs::File;
use std::path::Path;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::SystemTime;

use memmap2::Mmap;
use starling_ids::ModelId;
use starling_ids::TokenId;
use starling_kv::layout::KvLayout;
use twox_hash::XxHash3_64;

use self::compute::Pool;
use self::compute::ReplaceablePool;
use self::config::LlamaConfig;
use self::forward::CpuBackend;
use self::forward::Model;
use self::gguf_model::GgufModel;
use self::kernels::Kernels;
pub use self::kernels::speed::Gain as KernelGain;
pub use self::kernels::speed::gains as kernel_gains;
use self::kv_store::BLOCK_TOKENS;
use self::kv_store::KvShape;
use self::tokenizer::GgufTokenizer;
use self::weights::Tensors;
use crate::contract::Engine;
use crate::contract::SubmitError;
use crate::core::CoreEngine;
use crate::identity::Checkpoint;
use crate::identity::KvIdentity;
use crate::loader::LoadError;
use crate::loader::LoadedModel;
use crate::loader::ModelOptions;
use crate::loader::Progress;
use crate::structured_output::Guides;
use starling_protocol::model::Capabilities;
use starling_protocol::model::EngineLimits;
use starling_protocol::model::ModelCard;
use starling_protocol::structured_output::Guide;
use starling_protocol::tokenizer::TokenizerBundle;

/// Fewer blocks hold no conversation.
const KV_BLOCKS_MIN: usize = 16;
/// Increment when load-time quantization or the kernels change their results, to invalidate KV blocks on disk.
const NUMERICS_VERSION: u32 = 1;

/// A file or folder, opened and understood, weights still inside.
struct Opened {
    config: LlamaConfig,
    bundle: TokenizerBundle,
    eos_ids: Vec<TokenId>,
    tensors: Box<dyn Tensors>,
}

/// Weights and tokenizer of one model.
#[derive(Debug)]
pub struct EmbeddedModel {
    model: Arc<Model>,
    card: ModelCard,
    bundle: TokenizerBundle,
    guides: Arc<Guides>,
    options: ModelOptions,
}

/// Maps a file into memory.
fn map(path: &Path) -> Result<Mmap, LoadError> {
    let io = |source| LoadError::Io { path: path.to_owned(), source };
    let file = File::open(path).map_err(io)?;
    // SAFETY: the map is read only; a file that another process truncates meanwhile ends this one with SIGBUS, as
    // with every program that maps its input.
    unsafe { Mmap::map(&file) }.map_err(io)
}

fn open(path: &Path) -> Result<Opened, LoadError> {
    if !path.is_dir() {
        return open_gguf(path);
    }
    let hf::HfFolder { config, bundle, eos_ids, tensors } = hf::open(path)?;
    Ok(Opened { config, bundle, eos_ids, tensors: Box::new(tensors) })
}

fn open_gguf(path: &Path) -> Result<Opened, LoadError> {
    let malformed = |reason| LoadError::Malformed { path: path.to_owned(), reason };
    let file = GgufModel::open(map(path)?).map_err(malformed)?;
    if file.architecture() != "llama" {
        let architecture = file.architecture().to_owned();
        return Err(LoadError::Architecture { path: path.to_owned(), architecture });
    }
    let GgufTokenizer { bundle, eos_ids, vocab } = GgufTokenizer::build(file.header()).map_err(malformed)?;
    let config = file.config(vocab).map_err(malformed)?;
    Ok(Opened { config, bundle, eos_ids, tensors: Box::new(file) })
}

/// What an engine borrows of a real model whose weights it does not read.
pub(crate) struct Borrowed {
    pub(crate) bundle: TokenizerBundle,
    pub(crate) eos_ids: Vec<TokenId>,
    pub(crate) vocab_size: u32,
    pub(crate) context_length: u32,
}

/// Whether the model of a Hugging Face folder is one that this engine computes, by its `config.json` alone.
///
/// # Errors
/// Says what is not supported.
pub fn check(folder: &Path) -> Result<(), LoadError> {
    hf::understand(folder).map(drop)
}

/// The tokenizer of a model of any architecture, which another engine computes: weights are not looked at.
pub(crate) fn voice_from(path: &Path) -> Result<Borrowed, LoadError> {
    if path.is_dir() {
        return hf::voice(path);
    }
    let malformed = |reason| LoadError::Malformed { path: path.to_owned(), reason };
    let file = GgufModel::open(map(path)?).map_err(malformed)?;
    let GgufTokenizer { bundle, eos_ids, vocab } = GgufTokenizer::build(file.header()).map_err(malformed)?;
    let key = format!("{}.context_length", file.architecture());
    let context = file.header().unsigned(&key).ok_or_else(|| malformed(format!("metadata {key:?} is missing")))?;
    let (vocab_size, context_length) =
        (u32::try_from(vocab).unwrap_or(u32::MAX), u32::try_from(context).unwrap_or(u32::MAX));
    Ok(Borrowed { bundle, eos_ids, vocab_size, context_length })
}

/// The name a folder or file suggests: on the hub, or a file's stem without the suffix that tells the quantization.
pub(crate) fn suggested_name(path: &Path) -> Result<ModelId, LoadError> {
    if let Some(id) = starling_hub::repo_of(path).and_then(|repo| ModelId::new(&repo).ok()) {
        return Ok(id);
    }
    // `.` has a name only once it is resolved; a link keeps its own, it may point at a hash.
    let resolved = if path.file_name().is_none() { path.canonicalize().ok() } else { None };
    let full = resolved.unwrap_or_else(|| path.to_owned());
    let part = if full.is_dir() { full.file_name() } else { full.file_stem() };
    let stem = part.unwrap_or(path.as_os_str()).to_string_lossy();
    let is_quantization = |suffix: &str| {
        let mut chars = suffix.chars();
        let first = chars.next().map(|c| c.to_ascii_uppercase());
        let digit = chars.next().is_some_and(|c| c.is_ascii_digit());
        matches!(first, Some('Q' | 'F')) && digit || suffix.eq_ignore_ascii_case("bf16")
    };
    let name = match stem.rsplit_once(['.', '-']) {
        Some((name, suffix)) if is_quantization(suffix) && !name.is_empty() => name,
        _ => &stem,
    };
    ModelId::new(name).map_err(|error| LoadError::Options(format!("{error}; give the model a name")))
}

impl EmbeddedModel {
    /// Opens, checks and repacks the model at `options.path`.
    ///
    /// # Errors
    /// Every [`LoadError`]; each names the file and what would be right.
    pub fn load(options: &ModelOptions, progress: &mut dyn FnMut(Progress)) -> Result<Self, LoadError> {
        let missing = || LoadError::Options("the embedded engine needs a model file".to_owned());
        let path: PathBuf = options.path.clone().ok_or_else(missing)?;
        progress(Progress { stage: "reading", share: 0.0 });
        let files = Checkpoint::list(&path)?;
        let opened = open(&path)?;
        let mut on_hashed = |share| progress(Progress { stage: "hashing", share });
        let checkpoint = files.digest(options.identity.digest_cache.as_deref(), SystemTime::now(), &mut on_hashed)?;
        let kernels = Kernels::choose(options.kernel).map_err(LoadError::Options)?;
        let pool = Pool::new(options.threads);
        let mut heard = |share| progress(Progress { stage: "repacking", share });
        let weights = weights::load(&*opened.tensors, &opened.config, &mut pool.turn(), &mut heard)
            .map_err(|reason| LoadError::Malformed { path: path.clone(), reason })?;
        files.ensure_unchanged()?;
        let id = options.served_name.clone().map_or_else(|| suggested_name(&path), Ok)?;
        let bundle_digest = opened.bundle.digest();
        let numerics = format!("embedded {NUMERICS_VERSION} {:?}", options.activations);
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
        let model = Arc::new(Model { config: opened.config, weights, kernels, pool, activations: options.activations });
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
        let activations = self.options.activations;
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
