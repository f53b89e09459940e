//! Reads model metadata and tokenizers from GGUF files and Hugging Face directories, without
//! loading weights.

pub mod gguf;
pub mod gguf_tokenizer;
pub mod huggingface;
pub mod tensor_type;

use std::fs::File;
use std::path::Path;

use gguf::Gguf;
use gguf_tokenizer::GgufTokenizer;
use memmap2::Mmap;
use starling_ids::{ModelId, TokenId};
use starling_protocol::tokenizer::TokenizerBundle;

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

/// Reads the metadata of a model of any architecture.
pub fn read_metadata(path: &Path) -> Result<ModelMetadata, LoadError> {
    if path.is_dir() {
        return huggingface::read_metadata(path);
    }
    let malformed = |reason| LoadError::malformed(path, reason);
    let file = Gguf::parse(&map_file(path)?).map_err(malformed)?;
    let tokenizer = GgufTokenizer::build(&file).map_err(malformed)?;
    let key = format!("{}.context_length", file.architecture());
    let context = file
        .unsigned(&key)
        .ok_or_else(|| malformed(format!("metadata {key:?} is missing")))?;
    Ok(ModelMetadata {
        bundle: tokenizer.bundle,
        eos_ids: tokenizer.eos_ids,
        vocab_size: u32::try_from(tokenizer.vocab_size).unwrap_or(u32::MAX),
        context_length: u32::try_from(context).unwrap_or(u32::MAX),
    })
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repo_is_derived_from_snapshot_path() {
        let snapshot = Path::new("cache/models--org--name/snapshots/0123");
        assert_eq!(repo_from_snapshot(snapshot).as_deref(), Some("org/name"));
        assert_eq!(repo_from_snapshot(Path::new("cache")), None);
    }
}
