//! Opens a Llama checkpoint in GGUF or Hugging Face format.

mod gguf;
mod huggingface;

use std::path::Path;

use gguf::GgufModel;
use starling_engine::LoadError;
use starling_engine::model_files::gguf_tokenizer::GgufTokenizer;
use starling_engine::model_files::map_file;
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
    if !path.is_dir() {
        return open_gguf(path);
    }
    let huggingface::HfCheckpoint {
        config,
        bundle,
        eos_ids,
        tensors,
    } = huggingface::open(path)?;
    Ok(ParsedCheckpoint {
        config,
        bundle,
        eos_ids,
        tensors: Box::new(tensors),
    })
}

fn open_gguf(path: &Path) -> Result<ParsedCheckpoint, LoadError> {
    let malformed = |reason| LoadError::Malformed {
        path: path.to_owned(),
        reason,
    };
    let file = GgufModel::open(map_file(path)?).map_err(malformed)?;
    if file.header().architecture() != "llama" {
        let architecture = file.header().architecture().to_owned();
        return Err(LoadError::Architecture {
            path: path.to_owned(),
            architecture,
        });
    }
    let GgufTokenizer {
        bundle,
        eos_ids,
        vocab_size,
    } = GgufTokenizer::build(file.header()).map_err(malformed)?;
    let config = file.config(vocab_size).map_err(malformed)?;
    Ok(ParsedCheckpoint {
        config,
        bundle,
        eos_ids,
        tensors: Box::new(file),
    })
}

/// Checks that this backend supports the model in a Hugging Face directory. Reads only
/// `config.json`.
///
/// # Errors
/// Fails if the file is unreadable or describes an unsupported model.
pub fn check_supported(dir: &Path) -> Result<(), LoadError> {
    huggingface::read_config(dir).map(drop)
}
