//! Opens a Llama checkpoint in GGUF or Hugging Face format.

mod gguf;
mod huggingface;

use std::path::Path;

use starling_engine::LoadError;
use starling_ids::TokenId;
use starling_protocol::tokenizer::TokenizerBundle;

use super::weights::TensorProvider;
use crate::llama_config::LlamaConfig;

/// A parsed checkpoint whose weights are not loaded yet.
pub(crate) struct ParsedCheckpoint {
    pub(crate) config: LlamaConfig,
    pub(crate) bundle: TokenizerBundle,
    pub(crate) eos_ids: Vec<TokenId>,
    pub(crate) tensors: Box<dyn TensorProvider>,
}

pub(crate) fn open(path: &Path) -> Result<ParsedCheckpoint, LoadError> {
    if path.is_dir() {
        huggingface::open(path)
    } else {
        gguf::open(path)
    }
}

/// Checks that this backend supports the model in a Hugging Face directory. Reads only
/// `config.json`.
///
/// # Errors
/// Fails if the file is unreadable or describes an unsupported model.
pub fn check_supported(dir: &Path) -> Result<(), LoadError> {
    huggingface::read_config(dir).map(drop)
}
