//! Identifies the checkpoint that a remote engine has loaded.
//!
//! No engine API reports a weight digest, so the identity is the hub commit or content digest of the
//! files that the engine has loaded. If they are unreadable, it combines `--model` with their path.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::time::SystemTime;

use starling_engine::LoadError;
use starling_engine::identity::{Checkpoint, IdentityOptions};
use starling_engine::model_files::repo_from_snapshot;
use starling_kv_connector::{LoadedFiles, WeightSource};
use starling_protocol::weights::WeightsTag;

use crate::shared::state::provenance::Provenance;

/// The local model files used to identify a remote engine's checkpoint.
#[derive(Debug, Clone)]
pub(crate) struct CheckpointSource {
    /// The resolved value of `--model`.
    path: PathBuf,
    pub(crate) options: IdentityOptions,
    /// The commit or digest of `path` when the tokenizer was loaded from it. Empty if there
    /// are no local files.
    pub(crate) loaded_id: String,
    /// Whether `path` was then the snapshot of `main` in the Hugging Face cache.
    was_main: bool,
}

impl CheckpointSource {
    /// Identifies the files at `path`. Blocks while they are hashed.
    pub(crate) fn load(
        path: &Path,
        options: &IdentityOptions,
        progress: &mut dyn FnMut(f32),
    ) -> Result<Self, LoadError> {
        Ok(Self {
            loaded_id: commit_or_digest(path, options, progress)?,
            path: path.to_owned(),
            was_main: is_main_snapshot(path) == Some(true),
            options: options.clone(),
        })
    }

    /// Identifies the checkpoint only by the path that the engine reports.
    pub(crate) fn without_files(options: &IdentityOptions) -> Self {
        Self {
            path: PathBuf::new(),
            options: options.clone(),
            loaded_id: String::new(),
            was_main: false,
        }
    }

    /// Computes [`starling_protocol::model::ModelCard::checkpoint`] for an engine that reports
    /// `engine_path`. May block.
    ///
    /// Fails if the files changed since [`Self::load`]. The engine could then hold either set of
    /// weights, and the worker's tokenizer and template may be stale.
    pub(crate) fn identify(&self, engine_path: Option<&str>) -> Result<String, LoadError> {
        if self.loaded_id.is_empty() {
            if let Some(declared) = &self.options.weights_id {
                return Ok(declared.clone());
            }
            let path = engine_path.unwrap_or_default();
            let weights = identify_weights(Path::new(path), &self.options);
            return Ok(weights.unwrap_or_else(|| path.to_owned()));
        }

        self.ensure_unchanged(engine_path)?;
        if let Some(declared) = &self.options.weights_id {
            return Ok(declared.clone());
        }

        let distinct_engine_path = engine_path
            .filter(|path| !self.is_same_model(path))
            .map(Path::new);
        let weights = distinct_engine_path.unwrap_or(&self.path);
        let is_identifiable = has_known_weights(weights);
        if !is_identifiable && self.options.revision.is_none() {
            tracing::warn!(
                path = %weights.display(),
                "cannot read the engine's weights, so changes to them go undetected; set --label revision=NAME"
            );
        }

        match distinct_engine_path {
            Some(path) if is_identifiable => commit_or_digest(path, &self.options, &mut |_| {}),
            Some(path) => Ok(format!("{} {}", self.loaded_id, path.display())),
            None => Ok(self.loaded_id.clone()),
        }
    }

    /// Like [`Self::identify`], for an engine whose weights may have been updated.
    pub(crate) fn identify_loaded(&self, provenance: &Provenance) -> Result<String, LoadError> {
        let found = self.identify_by_provenance(provenance)?;

        // An update may also load the first weights again.
        let is_startup = provenance.is_startup() || found == self.loaded_id;
        let declared = self.options.weights_id.clone().filter(|_| is_startup);
        Ok(declared.unwrap_or(found))
    }

    fn identify_by_provenance(&self, provenance: &Provenance) -> Result<String, LoadError> {
        let (source, update) = match provenance {
            Provenance::Startup(path) => return self.identify(path.as_deref()),
            Provenance::Unknown(update) => return Ok(unidentified(*update)),
            Provenance::Tagged(WeightsTag::UNKNOWN, _) => {
                return Ok(format!("unidentified-{:016x}", rand::random::<u64>()));
            }
            Provenance::Tagged(tag, _) => return Ok(tag.to_string()),
            Provenance::Declared { version, path } => {
                let path = path.as_deref().unwrap_or_default();
                let base = identify_weights(Path::new(path), &self.options);
                let base = base.unwrap_or_else(|| format!("{} {path}", self.loaded_id));
                return Ok(format!("{base} {version}"));
            }
            Provenance::Checkpoint { source, update } => (source, *update),
        };

        // A restart, unlike an update, can also bring another tokenizer or chat template.
        if update == 0 && !self.loaded_id.is_empty() {
            self.ensure_unchanged(match source {
                WeightSource::HubCommit(commit) if *commit != self.loaded_id => {
                    commit.split('@').next()
                }
                _ => None,
            })?;
        }

        match source {
            WeightSource::HubCommit(commit) => Ok(commit.clone()),
            // The engine runs in another container.
            WeightSource::Files(files) if update == 0 && !files.path.exists() => {
                self.identify(files.path.to_str())
            }
            WeightSource::Files(files) => {
                let digest = identify_weights(&files.path, &self.options);
                let digest = digest.filter(|_| is_unmodified(files));
                Ok(digest.unwrap_or_else(|| unidentified(rand::random())))
            }
        }
    }

    /// Returns whether the engine may have loaded the model's repository at another commit than the
    /// one from which the node has its tokenizer.
    pub(crate) fn may_differ_in_commit(&self, provenance: &Provenance) -> bool {
        let engine_repo = match provenance {
            Provenance::Startup(path) => path.as_deref(),
            Provenance::Checkpoint {
                source: WeightSource::HubCommit(commit),
                update: 0,
            } if *commit != self.loaded_id => commit.split('@').next(),
            _ => None,
        };
        engine_repo.is_some() && engine_repo == repo_from_snapshot(&self.path).as_deref()
    }

    /// Returns the directory of the model that the engine calls `engine_path`.
    pub(crate) fn resolve(&self, engine_path: Option<&str>) -> PathBuf {
        let distinct = engine_path.filter(|path| !self.is_same_model(path));
        let path = distinct.map_or(self.path.as_path(), Path::new);
        std::path::absolute(path).unwrap_or_default()
    }

    /// Returns whether the files have changed since [`Self::load`]. May block.
    pub(crate) fn is_outdated(&self, engine_path: Option<&str>) -> bool {
        !self.loaded_id.is_empty() && self.ensure_unchanged(engine_path).is_err()
    }

    fn ensure_unchanged(&self, engine_path: Option<&str>) -> Result<(), LoadError> {
        if commit_or_digest(&self.path, &self.options, &mut |_| {})? != self.loaded_id {
            let reason = "the model files changed; restart both the engine and this worker";
            return Err(LoadError::malformed(&self.path, reason));
        }

        // An engine that was given a repository name resolves `main` again when it restarts.
        if self.was_main
            && engine_path == repo_from_snapshot(&self.path).as_deref()
            && is_main_snapshot(&self.path) == Some(false)
        {
            let reason = "the model's main branch moved; restart both the engine and this worker";
            return Err(LoadError::malformed(&self.path, reason));
        }

        Ok(())
    }

    fn is_same_model(&self, engine_path: &str) -> bool {
        let resolved = Path::new(engine_path).canonicalize().ok();
        repo_from_snapshot(&self.path).is_some_and(|repo| repo == engine_path)
            || (resolved.is_some() && resolved == self.path.canonicalize().ok())
    }
}

fn unidentified(update: u64) -> String {
    tracing::warn!(
        "cannot identify the engine's weights, so this worker shares no KV blocks or streams with others; load a complete checkpoint that the node can read, or set --label revision=NAME and declare a weight version after each update"
    );
    format!("unidentified-{update:016x}")
}

/// Returns whether the files are still those that the engine read.
pub(crate) fn is_unmodified(files: &LoadedFiles) -> bool {
    files.stats.iter().all(|(path, loaded)| {
        path.metadata().is_ok_and(|file| {
            let modified = file
                .mtime()
                .saturating_mul(1_000_000_000)
                .saturating_add(file.mtime_nsec());
            (file.len(), modified) == *loaded
        })
    })
}

/// Returns the hub commit or content digest of the weights at `path`, or `None` if there are none
/// that this process can read. May block.
fn identify_weights(path: &Path, options: &IdentityOptions) -> Option<String> {
    has_known_weights(path).then(|| commit_or_digest(path, options, &mut |_| {}).ok())?
}

fn has_known_weights(path: &Path) -> bool {
    hub_commit(path).is_some() || Checkpoint::list(path).is_ok_and(|files| files.has_weights())
}

fn commit_or_digest(
    path: &Path,
    options: &IdentityOptions,
    progress: &mut dyn FnMut(f32),
) -> Result<String, LoadError> {
    match hub_commit(path) {
        // Use the commit instead of hashing the files. The local Hugging Face cache has the weights
        // only if the engine shares it, so a digest would differ between machines.
        Some(commit) => Ok(commit),
        None => Checkpoint::list(path)?.digest(
            options.digest_cache.as_deref(),
            SystemTime::now(),
            progress,
        ),
    }
}

/// Returns whether the cached `main` ref names `snapshot`, or `None` if there is no such ref.
fn is_main_snapshot(snapshot: &Path) -> Option<bool> {
    let commit = std::fs::read_to_string(snapshot.parent()?.with_file_name("refs/main")).ok()?;
    Some(snapshot.file_name()? == commit.trim())
}

fn hub_commit(path: &Path) -> Option<String> {
    let commit = path.file_name()?.to_str()?;
    Some(format!("{}@{commit}", repo_from_snapshot(path)?))
}

#[cfg(test)]
mod tests {
    use super::*;

    const SNAPSHOT: &str = "cache/models--org--name/snapshots/abc";

    fn identify(path: &Path, engine_path: Option<&str>) -> String {
        CheckpointSource::load(path, &IdentityOptions::default(), &mut |_| {})
            .unwrap()
            .identify(engine_path)
            .unwrap()
    }

    #[test]
    fn declared_id_names_the_first_weights_but_not_those_of_an_update() {
        let options = IdentityOptions {
            weights_id: Some("same".to_owned()),
            ..IdentityOptions::default()
        };
        let source = CheckpointSource::load(Path::new(SNAPSHOT), &options, &mut |_| {}).unwrap();
        let identify = |provenance| source.identify_loaded(&provenance).unwrap();
        let load = |commit: &str, update| Provenance::Checkpoint {
            source: WeightSource::HubCommit(commit.to_owned()),
            update,
        };

        assert_eq!(identify(Provenance::Startup(Some("/other".into()))), "same");
        assert_eq!(identify(load("org/name@abc", 0)), "same");
        assert_eq!(identify(load("org/name@def", 1)), "org/name@def");
        assert_eq!(identify(load("org/name@abc", 2)), "same");
    }

    #[test]
    fn hub_model_is_identified_by_commit_and_by_what_the_engine_loaded() {
        assert_eq!(
            identify(Path::new(SNAPSHOT), Some("org/name")),
            "org/name@abc"
        );
        assert_eq!(
            identify(Path::new(SNAPSHOT), Some("org/name-AWQ")),
            "org/name@abc org/name-AWQ"
        );
    }

    #[test]
    fn local_weights_are_identified_by_content_even_if_the_tokenizer_is_from_the_hub() {
        for tokenizer in [None, Some(Path::new(SNAPSHOT))] {
            let [first, copy, retrained] = ["a", "a", "b"].map(|weights| {
                let directory = tempfile::tempdir().unwrap();
                std::fs::write(directory.path().join("model.safetensors"), weights).unwrap();
                identify(
                    tokenizer.unwrap_or(directory.path()),
                    directory.path().to_str(),
                )
            });
            assert_eq!(first, copy);
            assert_ne!(first, retrained);
        }
    }

    #[test]
    fn files_overwritten_after_a_reload_do_not_identify_it() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("model.safetensors");
        std::fs::write(&path, "new").unwrap();
        let file = std::fs::File::open(&path).unwrap();
        file.set_modified(SystemTime::UNIX_EPOCH).unwrap();
        let source = WeightSource::Files(LoadedFiles {
            path: directory.path().to_owned(),
            stats: [(path.clone(), (3, 0))].into(),
        });
        let reload = Provenance::Checkpoint { source, update: 1 };
        let worker = CheckpointSource::without_files(&IdentityOptions::default());

        assert_eq!(
            worker.identify_loaded(&reload).unwrap(),
            identify(directory.path(), None)
        );
        std::fs::write(&path, "old").unwrap();
        assert!(
            worker
                .identify_loaded(&reload)
                .unwrap()
                .starts_with("unidentified")
        );
    }

    #[test]
    fn moved_main_branch_is_detected() {
        let root = tempfile::tempdir().unwrap();
        let snapshot = root.path().join(SNAPSHOT);
        let refs = root.path().join("cache/models--org--name/refs");
        std::fs::create_dir_all(&refs).unwrap();
        std::fs::write(refs.join("main"), "abc").unwrap();
        let source =
            CheckpointSource::load(&snapshot, &IdentityOptions::default(), &mut |_| {}).unwrap();
        assert!(source.identify(Some("org/name")).is_ok());
        std::fs::write(refs.join("main"), "def").unwrap();
        assert!(source.identify(Some("org/name")).is_err());
        // A worker that starts on an older commit is pinned to it.
        assert_eq!(identify(&snapshot, Some("org/name")), "org/name@abc");
    }
}
