//! Reads model metadata and tokenizers from GGUF files and Hugging Face directories, without loading weights.

pub mod gguf_tokenizer;
pub mod gguf;
pub mod huggingface;
pub mod tensor_type;

use std::fs::File;
use std::path::Path;
use memmap2::Mmap;
use starling_ids::ModelId;
use starling_ids::TokenId;
use gguf::Gguf;
use gguf_tokenizer::GgufTokenizer;
use crate::error::LoadError;
use starling_protocol::tokenizer::TokenizerBundle;

/// Maps a file into memory.
#[expect(unsafe_code, reason = "memory mapping has no safe API")]
pub fn map(path: &Path) -> Result<Mmap, LoadError> {
    let io = |source| LoadError::Io { path: path.to_owned(), source };
    let file = File::open(path).map_err(io)?;
    // SAFETY: the map is read only; a file that another process truncates meanwhile ends this one with SIGBUS, as
    // with every program that maps its input.
    unsafe { Mmap::map(&file) }.map_err(io)
}

/// What an engine borrows of a real model whose weights it does not read.
pub struct Borrowed {
    /// Tokenizer and chat template.
    pub bundle: TokenizerBundle,
    /// End-of-sequence tokens.
    pub eos_ids: Vec<TokenId>,
    /// Number of token IDs.
    pub vocab_size: u32,
    /// Maximum sequence length in tokens.
    pub context_length: u32,
}

/// The tokenizer of a model of any architecture, which another engine computes: weights are not looked at.
pub fn voice_from(path: &Path) -> Result<Borrowed, LoadError> {
    if path.is_dir() {
        return huggingface::voice(path);
    }
    let malformed = |reason| LoadError::Malformed { path: path.to_owned(), reason };
    let file = Gguf::parse(&map(path)?).map_err(malformed)?;
    let GgufTokenizer { bundle, eos_ids, vocab } = GgufTokenizer::build(&file).map_err(malformed)?;
    let key = format!("{}.context_length", file.architecture());
    let context = file.unsigned(&key).ok_or_else(|| malformed(format!("metadata {key:?} is missing")))?;
    let (vocab_size, context_length) =
        (u32::try_from(vocab).unwrap_or(u32::MAX), u32::try_from(context).unwrap_or(u32::MAX));
    Ok(Borrowed { bundle, eos_ids, vocab_size, context_length })
}

/// The name a folder or file suggests: on the hub, or a file's stem without the suffix that tells the quantization.
pub fn suggested_name(path: &Path) -> Result<ModelId, LoadError> {
    if let Some(id) = repo_of(path).and_then(|repo| ModelId::new(&repo).ok()) {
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

/// `ORG/NAME` of the model whose files are in `snapshot`, when that lies in the Hugging Face Hub cache.
#[must_use]
pub fn repo_of(snapshot: &Path) -> Option<String> {
    let snapshots = snapshot.parent().filter(|folder| folder.ends_with("snapshots"))?;
    let name = snapshots.parent()?.file_name()?.to_str()?.strip_prefix("models--")?;
    Some(name.replacen("--", "/", 1))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn repo_is_derived_from_snapshot_path() {
        let snapshot = Path::new("cache/models--org--name/snapshots/0123");
        assert_eq!(repo_of(snapshot).as_deref(), Some("org/name"));
        assert_eq!(repo_of(Path::new("cache")), None);
    }
}
