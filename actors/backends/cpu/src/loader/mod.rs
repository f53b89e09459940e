//! Opens a Llama checkpoint in GGUF or Hugging Face format.

mod huggingface;
mod gguf;

use starling_engine::model_files::map;
use std::path::Path;
use starling_ids::TokenId;
use crate::llama_config::LlamaConfig;
use gguf::GgufModel;
use starling_engine::model_files::gguf_tokenizer::GgufTokenizer;
use super::weights::Tensors;
use starling_engine::LoadError;
use starling_protocol::tokenizer::TokenizerBundle;

/// A file or folder, opened and understood, weights still inside.
pub(crate) struct Opened {
    pub(crate) config: LlamaConfig,
    pub(crate) bundle: TokenizerBundle,
    pub(crate) eos_ids: Vec<TokenId>,
    pub(crate) tensors: Box<dyn Tensors>,
}

pub(crate) fn open(path: &Path) -> Result<Opened, LoadError> {
    if !path.is_dir() {
        return open_gguf(path);
    }
    let huggingface::HfFolder { config, bundle, eos_ids, tensors } = huggingface::open(path)?;
    Ok(Opened { config, bundle, eos_ids, tensors: Box::new(tensors) })
}

fn open_gguf(path: &Path) -> Result<Opened, LoadError> {
    let malformed = |reason| LoadError::Malformed { path: path.to_owned(), reason };
    let file = GgufModel::open(map(path)?).map_err(malformed)?;
    if file.header().architecture() != "llama" {
        let architecture = file.header().architecture().to_owned();
        return Err(LoadError::Architecture { path: path.to_owned(), architecture });
    }
    let GgufTokenizer { bundle, eos_ids, vocab } = GgufTokenizer::build(file.header()).map_err(malformed)?;
    let config = file.config(vocab).map_err(malformed)?;
    Ok(Opened { config, bundle, eos_ids, tensors: Box::new(file) })
}

/// Whether the model of a Hugging Face folder is one that this engine computes, by its `config.json` alone.
///
/// # Errors
/// Says what is not supported.
pub fn check(folder: &Path) -> Result<(), LoadError> {
    huggingface::understand(folder).map(drop)
}
