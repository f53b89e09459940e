//! Identifies the checkpoint that an external engine has loaded.
//!
//! No engine API reports a weight digest. The identity therefore combines `--model` (its hub commit, or else its
//! content digest) with the model path that the engine reports. It is recomputed whenever the engine reconnects,
//! because the engine may have restarted with new weights.

use std::{
    path::{Path, PathBuf},
    time::SystemTime,
};

use crate::{hub, identity::Checkpoint, loader::LoadError};

/// The local files that identify an external engine's checkpoint.
#[derive(Debug, Clone)]
pub(super) struct CheckpointSource {
    /// The resolved value of `--model`.
    pub(super) path: PathBuf,
    pub(super) digest_cache: Option<PathBuf>,
}

impl CheckpointSource {
    /// Returns false if neither a hub commit nor weight files identify the weights.
    pub(super) fn identifies_weights(&self) -> Result<bool, LoadError> {
        Ok(self.hub_commit().is_some() || Checkpoint::list(&self.path)?.has_weights())
    }

    /// Computes [`crate::ModelCard::checkpoint`]. Blocks while weight files are hashed.
    pub(super) fn identify(
        &self,
        engine_path: Option<&str>,
        progress: &mut dyn FnMut(f32),
    ) -> Result<String, LoadError> {
        let local = match self.hub_commit() {
            // Weights in the hub cache are ignored: they are present only if the engine shares that cache.
            Some(commit) => commit,
            None => Checkpoint::list(&self.path)?.digest(self.digest_cache.as_deref(), SystemTime::now(), progress)?,
        };
        Ok(match engine_path.filter(|path| !self.is_same_model(path)) {
            Some(path) => format!("{local} {path}"),
            None => local,
        })
    }

    fn hub_commit(&self) -> Option<String> {
        Some(format!("{}@{}", hub::repo_of(&self.path)?, self.path.file_name()?.to_str()?))
    }

    fn is_same_model(&self, engine_path: &str) -> bool {
        let resolved = Path::new(engine_path).canonicalize().ok();
        hub::repo_of(&self.path).is_some_and(|repo| repo == engine_path)
            || (resolved.is_some() && resolved == self.path.canonicalize().ok())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn identify(path: &Path, engine_path: Option<&str>) -> String {
        CheckpointSource { path: path.to_owned(), digest_cache: None }.identify(engine_path, &mut |_| {}).unwrap()
    }

    #[test]
    fn hub_model_is_identified_by_commit_and_by_what_the_engine_loaded() {
        let snapshot = Path::new("cache/models--org--name/snapshots/abc");
        assert_eq!(identify(snapshot, Some("org/name")), "org/name@abc");
        assert_eq!(identify(snapshot, Some("org/name-AWQ")), "org/name@abc org/name-AWQ");
    }

    #[test]
    fn local_model_is_identified_by_content_wherever_it_is() {
        let [first, copy, retrained] = ["a", "a", "b"].map(|weights| {
            let directory = tempfile::tempdir().unwrap();
            std::fs::write(directory.path().join("model.safetensors"), weights).unwrap();
            identify(directory.path(), directory.path().to_str())
        });
        assert_eq!(first, copy);
        assert_ne!(first, retrained);
    }
}
