//! Reads model metadata and tokenizers from GGUF files and Hugging Face directories, without
//! loading weights.

mod gguf;
mod huggingface;
pub mod json_file;
#[cfg(test)]
mod tests;
mod tokenizer;

use std::fs::File;
use std::path::{Path, PathBuf};

use gguf::Gguf;
use huggingface::ModelConfig;
use itertools::Itertools;
use memmap2::Mmap;
use starling_ids::{ModelId, TokenId};
use starling_protocol::tokenizer::TokenizerBundle;
use tokenizer::LoadedTokenizer;

use crate::error::LoadError;

/// Maps a file into memory.
#[expect(unsafe_code, reason = "memory mapping has no safe API")]
pub fn map_file(path: &Path) -> Result<Mmap, LoadError> {
    let file = File::open(path).map_err(LoadError::io(path))?;
    // SAFETY: the mapping is read-only. If another process truncates the file, this process
    // receives SIGBUS, as with any memory-mapped input.
    unsafe { Mmap::map(&file) }.map_err(LoadError::io(path))
}

/// A model's tokenizer and limits, without its weights.
pub struct ModelMetadata {
    /// Tokenizer and chat template.
    pub bundle: TokenizerBundle,
    /// End-of-sequence tokens.
    pub eos_ids: Vec<TokenId>,
    /// Number of token IDs.
    pub vocab_size: u32,
    /// Maximum sequence length in tokens.
    pub context_length: u32,
}

/// Settings that take precedence over a model's files.
#[derive(Debug, Clone, Default)]
pub struct ModelOverrides {
    /// A tokenizer file, a GGUF file, or a directory with a tokenizer.
    pub tokenizer: Option<PathBuf>,
    /// Jinja source that replaces all of the model's chat templates.
    pub chat_template: Option<String>,
    /// Maximum sequence length in tokens.
    pub max_model_len: Option<u32>,
    /// Name of the tool call parser.
    pub tool_parser: Option<String>,
    /// Name of the reasoning parser.
    pub reasoning_parser: Option<String>,
}

impl ModelMetadata {
    /// Applies the chat template, the parsers and the context length of `overrides`.
    #[must_use]
    pub(crate) fn with_overrides(mut self, overrides: &ModelOverrides) -> Self {
        if let Some(source) = &overrides.chat_template {
            self.bundle.chat_template = Some(source.clone());
            self.bundle.tool_chat_template = None;
        }
        self.bundle.tool_parser.clone_from(&overrides.tool_parser);
        self.bundle
            .reasoning_parser
            .clone_from(&overrides.reasoning_parser);
        self.context_length = overrides.max_model_len.unwrap_or(self.context_length);
        self
    }
}

/// Reads the metadata of a model of any architecture.
///
/// # Errors
/// Returns [`LoadError::Tokenizer`] if the tokenizer is missing or unsupported, and
/// [`LoadError::Options`] if the context length is unknown.
pub fn read_metadata(path: &Path, overrides: &ModelOverrides) -> Result<ModelMetadata, LoadError> {
    let custom = overrides.tokenizer.as_deref();
    let (config, tokenizer) = if path.is_dir() {
        let config = huggingface::read_config(path)?;
        (config, read_tokenizer(custom.unwrap_or(path), path)?)
    } else {
        read_gguf(path, custom)?
    };

    let context_length = config
        .context_length
        .or(overrides.max_model_len)
        .ok_or_else(|| {
            LoadError::Options(format!(
                "{}: the model's configuration has no context length; pass --max-model-len",
                path.display()
            ))
        })?;

    let metadata = ModelMetadata {
        bundle: TokenizerBundle {
            sampling_defaults: config.sampling_defaults,
            ..tokenizer.bundle
        },
        eos_ids: config
            .eos_ids
            .into_iter()
            .chain(tokenizer.eos_ids)
            .unique()
            .collect(),
        vocab_size: config.vocab_size.unwrap_or(tokenizer.vocab_size),
        context_length,
    };
    Ok(metadata.with_overrides(overrides))
}

fn read_tokenizer(path: &Path, model: &Path) -> Result<LoadedTokenizer, LoadError> {
    if path.is_file()
        && path
            .extension()
            .is_some_and(|extension| extension == "gguf")
    {
        read_gguf(path, None).map(|(_, tokenizer)| tokenizer)
    } else {
        tokenizer::load(path, model)
    }
}

fn read_gguf(
    path: &Path,
    custom_tokenizer: Option<&Path>,
) -> Result<(ModelConfig, LoadedTokenizer), LoadError> {
    let file =
        Gguf::parse(&map_file(path)?).map_err(|reason| LoadError::malformed(path, reason))?;
    let tokenizer = match custom_tokenizer {
        Some(custom) => {
            let mut custom = read_tokenizer(custom, path)?;
            tokenizer::gguf::complete_bundle(&file, &mut custom.bundle);
            custom
        }
        None => tokenizer::gguf::convert(&file).map_err(LoadError::tokenizer(path))?,
    };

    let context_length = file.unsigned(&format!("{}.context_length", file.architecture()));
    let config = ModelConfig {
        vocab_size: file
            .texts("tokenizer.ggml.tokens")
            .map(|tokens| tokens.len() as u32),
        context_length: context_length.and_then(|length| length.try_into().ok()),
        eos_ids: tokenizer::gguf::declared_eos_ids(&file).collect(),
        ..ModelConfig::default()
    };
    Ok((config, tokenizer))
}

/// Derives a model name: the Hub repository, or the file stem without its quantization suffix.
pub fn default_model_name(path: &Path) -> Result<ModelId, LoadError> {
    if let Some(id) = repo_from_snapshot(path).and_then(|repo| ModelId::new(&repo).ok()) {
        return Ok(id);
    }

    // Canonicalize only paths without a file name, such as `.`. Doing so always would follow
    // symlinks, whose targets may be named by a content hash.
    let full = match path.file_name() {
        Some(_) => path.to_owned(),
        None => path.canonicalize().unwrap_or_else(|_| path.to_owned()),
    };
    let part = if full.is_dir() {
        full.file_name()
    } else {
        full.file_stem()
    };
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

    ModelId::new(name)
        .map_err(|error| LoadError::Options(format!("{error}; set a served model name")))
}

/// Returns `ORG/NAME` if `snapshot` is in the Hugging Face Hub cache.
pub fn repo_from_snapshot(snapshot: &Path) -> Option<String> {
    let snapshots = snapshot.parent().filter(|dir| dir.ends_with("snapshots"))?;
    let name = snapshots
        .parent()?
        .file_name()?
        .to_str()?
        .strip_prefix("models--")?;
    Some(name.replacen("--", "/", 1))
}
