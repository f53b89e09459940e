//! Opens a Llama checkpoint in GGUF or Hugging Face format.

mod gguf;
mod huggingface;

use std::path::Path;

use starling_engine::LoadError;
use starling_engine::model_files::{ModelMetadata, ModelOverrides};

use super::weights::TensorProvider;
use crate::llama_config::LlamaConfig;

/// A parsed checkpoint whose weights are not loaded yet.
pub(crate) struct ParsedCheckpoint {
    pub(crate) config: LlamaConfig,
    pub(crate) metadata: ModelMetadata,
    pub(crate) tensors: Box<dyn TensorProvider>,
}

pub(crate) fn open(path: &Path, overrides: &ModelOverrides) -> Result<ParsedCheckpoint, LoadError> {
    let parsed = if path.is_dir() {
        huggingface::open(path, overrides)?
    } else {
        gguf::open(path, overrides)?
    };
    let limit = parsed.config.context_length;
    if parsed.metadata.context_length as usize > limit {
        return Err(LoadError::Options(format!(
            "--max-model-len must not exceed the model's context length, {limit}"
        )));
    }
    Ok(parsed)
}

/// Checks that this backend supports the model in a Hugging Face directory. Reads only
/// `config.json`.
///
/// # Errors
/// Fails if the file is unreadable or describes an unsupported model.
pub fn check_supported(dir: &Path) -> Result<(), LoadError> {
    huggingface::read_config(dir).map(drop)
}
