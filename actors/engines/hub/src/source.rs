//! Tells a local model from one on the Hub.

use std::path::PathBuf;

use crate::cache::HubModel;

/// The location of a model.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ModelSource {
    /// A local GGUF file or model directory.
    Path(PathBuf),
    /// A Hugging Face Hub repository.
    Hub(HubModel),
}

impl ModelSource {
    /// Treats `text` as a path if it exists, ends in `.gguf` or is not a valid Hub model ID.
    pub fn resolve(text: &str) -> Self {
        let path = PathBuf::from(text);
        let is_gguf = path.extension() == Some("gguf".as_ref());
        match text.parse() {
            Ok(model) if !path.exists() && !is_gguf => Self::Hub(model),
            _ => Self::Path(path),
        }
    }
}
