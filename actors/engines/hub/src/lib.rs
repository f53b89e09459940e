//! Downloads models from the Hugging Face Hub into the standard Hub cache.
//!
//! [`Hub::snapshot_download`] fetches only the files needed for serving. As in
//! `huggingface_hub`, a branch or tag is resolved again each time, and the cache stands in for a Hub
//! that fails or denies access. Requests are [retried](retry), and interrupted downloads resume.
//! Downloaded content is never executed, and the access token is never logged.

#![forbid(unsafe_code)]

mod cache;
mod client;
mod download;
mod retry;
mod source;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use thiserror::Error;

use self::cache::is_commit;
pub use self::cache::{FileStatus, HubModel, HubModelError, RepoCache};
use self::client::{HubClient, RemoteFile};
pub use self::client::{NetworkError, redact_url};
pub use self::source::ModelSource;

/// Configuration and tokenizer files, in download order. Only the first existing file of each
/// group is downloaded.
const METADATA_FILES: [&[&str]; 4] = [
    CONFIG_FILES,
    &["generation_config.json"],
    &["tokenizer_config.json"],
    TOKENIZER_FILES,
];
const CONFIG_FILES: &[&str] = &["config.json", "params.json"];
const TOKENIZER_FILES: &[&str] = &[
    "tokenizer.json",
    "tekken.json",
    "tiktoken.model",
    "tokenizer.model",
    "spiece.model",
];
/// A cached snapshot counts as complete even if these optional files were never looked up.
/// Whichever tool downloaded the tokenizer is assumed to have fetched them too if they exist.
const COMPANION_FILES: [&str; 5] = [
    "chat_template.jinja",
    "chat_template.json",
    "additional_chat_templates/tool_use.jinja",
    "special_tokens_map.json",
    "added_tokens.json",
];
/// Lists the shards of a sharded checkpoint.
const INDEX_FILE: &str = "model.safetensors.index.json";
/// Weights of an unsharded checkpoint.
const WEIGHTS_FILE: &str = "model.safetensors";

/// A Hub access token, redacted in debug output.
#[derive(Clone, PartialEq, Eq, derive_more::Debug)]
#[debug("AccessToken(..)")]
pub struct AccessToken(pub String);

/// Hub endpoint, cache location and timeouts.
#[derive(Debug, Clone)]
pub struct HubOptions {
    /// Base URL without a trailing slash.
    pub endpoint: String,
    /// Directory containing the `models--ORG--NAME` entries.
    pub cache: PathBuf,
    /// Grants access to private and gated models. Sent only to `endpoint`.
    pub token: Option<AccessToken>,
    /// Disables all network requests.
    pub offline: bool,
    /// Timeout of a file metadata request.
    pub metadata_timeout: Duration,
    /// Maximum time without data during a download.
    pub read_timeout: Duration,
    /// First retry delay, doubled after each attempt without progress.
    pub initial_backoff: Duration,
}

/// Which of a model's files to download.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DownloadScope {
    /// Configuration and tokenizer.
    Metadata,
    /// Configuration, tokenizer and weights.
    Full,
}

/// Why a model download failed.
#[derive(Debug, Error)]
pub enum HubError {
    /// The name is neither a local path nor an accessible repository.
    #[error(
        "{model}: no such local path, and no such model on {hub}; check the spelling, or set HF_TOKEN for a private model"
    )]
    ModelNotFound {
        /// Requested model.
        model: HubModel,
        /// Hub endpoint URL.
        hub: String,
    },
    /// The repository has no such revision.
    #[error("{model}: the model on {hub} has no revision {:?}; it must be a branch, a tag or a commit", .model.revision())]
    RevisionNotFound {
        /// Requested model.
        model: HubModel,
        /// Hub endpoint URL.
        hub: String,
    },
    /// The model requires accepting its terms of use.
    #[error(
        "{model}: the model is gated: accept its terms at {hub}/{}, then set HF_TOKEN to that account's token", .model.repo()
    )]
    Gated {
        /// Requested model.
        model: HubModel,
        /// Hub endpoint URL.
        hub: String,
    },
    /// The repository lacks a required file.
    #[error("{model}: the repository has no {file}; {hint}")]
    MissingFile {
        /// Requested model.
        model: HubModel,
        /// Name of the missing file.
        file: String,
        /// Explains which formats are supported.
        hint: &'static str,
    },
    /// A connection failure, timeout or transient server error, or offline mode.
    #[error("{model}: {hub} cannot be reached ({reason}) to update the cache {cache}")]
    Unreachable {
        /// Requested model.
        model: HubModel,
        /// Hub endpoint URL.
        hub: String,
        /// Underlying cause.
        reason: NetworkError,
        /// Cache directory that was searched.
        cache: PathBuf,
    },
    /// The Hub returned an unexpected status or a malformed response.
    #[error("{model}: unexpected response from {hub}: {reason}")]
    UnexpectedResponse {
        /// Requested model.
        model: HubModel,
        /// Hub endpoint URL.
        hub: String,
        /// HTTP status or description of the problem.
        reason: String,
    },
    /// A download failed checksum verification twice.
    #[error(
        "{model}: {file} failed checksum verification twice (expected {digest}) and was discarded"
    )]
    Checksum {
        /// Requested model.
        model: HubModel,
        /// Name of the corrupt file.
        file: String,
        /// Expected digest.
        digest: String,
    },
    /// The disk is full.
    #[error("{model}: {file} needs {} MB more than is free in {cache}; free up space or set HF_HUB_CACHE to another directory", .bytes.div_ceil(1_000_000))]
    DiskFull {
        /// Requested model.
        model: HubModel,
        /// File being downloaded.
        file: String,
        /// Additional bytes needed.
        bytes: u64,
        /// Cache directory.
        cache: PathBuf,
    },
    /// The cache cannot be read or written.
    #[error("{path}: {source}")]
    Io {
        /// Path being accessed.
        path: PathBuf,
        /// Underlying I/O error.
        source: std::io::Error,
    },
}

impl HubError {
    /// Returns whether the files are out of reach for good. After any other error, a later attempt
    /// with the same settings may succeed.
    pub fn is_permanent(&self) -> bool {
        matches!(
            self,
            Self::ModelNotFound { .. }
                | Self::RevisionNotFound { .. }
                | Self::Gated { .. }
                | Self::MissingFile { .. }
                | Self::Unreachable {
                    reason: NetworkError::Offline,
                    ..
                }
        )
    }
}

fn io_error(path: &Path) -> impl FnOnce(std::io::Error) -> HubError + '_ {
    move |source| HubError::Io {
        path: path.to_owned(),
        source,
    }
}

/// A model downloader backed by the local Hub cache.
#[derive(Debug, Clone)]
pub struct Hub {
    options: HubOptions,
}

/// The download of one model at one commit.
struct SnapshotDownload<'a> {
    client: HubClient<'a>,
    repo_cache: &'a RepoCache,
    commit: String,
}

impl Hub {
    /// Creates a downloader without performing I/O.
    pub fn new(options: HubOptions) -> Self {
        Self { options }
    }

    /// Returns the snapshot directory of `model`, downloading any missing files. `on_progress`
    /// receives the completed fraction, 0 to 1.
    pub async fn snapshot_download(
        &self,
        model: &HubModel,
        scope: DownloadScope,
        on_progress: &mut (dyn FnMut(f32) + Send),
    ) -> Result<PathBuf, HubError> {
        let repo_cache = RepoCache::new(&self.options.cache, model);
        let mut commit = repo_cache.commit(model.revision());
        let cached = commit
            .as_ref()
            .map_or(SnapshotStatus::Incomplete, |commit| {
                snapshot_status(&repo_cache, commit, scope)
            });

        let fetch = async {
            let mut client = HubClient::new(&self.options, model, cached)?;
            let current = client.resolve_commit().await?;
            // A Hub that has answered is worth waiting for.
            if !is_commit(model.revision()) {
                client.cached = SnapshotStatus::Incomplete;
            }

            let fetch = SnapshotDownload {
                client,
                repo_cache: &repo_cache,
                commit: commit.insert(current).clone(),
            };
            fetch.complete(scope, on_progress).await
        };
        let fetched = fetch.await;

        // Once the Hub has named a new commit, the earlier one is no substitute.
        let usable = commit.filter(|commit| {
            snapshot_status(&repo_cache, commit, scope) != SnapshotStatus::Incomplete
        });
        match (fetched, usable) {
            (Ok(snapshot), _) => Ok(snapshot),
            (Err(error @ HubError::RevisionNotFound { .. }), _) | (Err(error), None) => Err(error),
            (Err(error), Some(commit)) => {
                tracing::info!(%model, commit, reason = %error, "using the cached model");
                Ok(repo_cache.snapshot(&commit))
            }
        }
    }

    /// Returns whether the Hub resolves the revision of `model` to another commit than that of
    /// `snapshot`. An engine that gets no response uses its cache, so an error counts as no change.
    pub async fn has_moved(&self, model: &HubModel, snapshot: &Path) -> bool {
        let Ok(client) = HubClient::new(&self.options, model, SnapshotStatus::Complete) else {
            return false;
        };
        let current = client.resolve_commit().await;
        current.is_ok_and(|commit| !snapshot.ends_with(commit))
    }

    /// Downloads those of `files` that the revision has now, into a directory named by its commit.
    pub async fn download_files(
        &self,
        model: &HubModel,
        files: &[&str],
    ) -> Result<PathBuf, HubError> {
        let client = HubClient::new(&self.options, model, SnapshotStatus::Incomplete)?;
        let fetch = SnapshotDownload {
            commit: client.resolve_commit().await?,
            client,
            repo_cache: &RepoCache::new(&self.options.cache, model),
        };
        fetch.download_files(files, &mut |_| {}).await?;
        Ok(fetch.snapshot())
    }
}

impl SnapshotDownload<'_> {
    fn snapshot(&self) -> PathBuf {
        self.repo_cache.snapshot(&self.commit)
    }

    /// Downloads what the snapshot lacks, and only then points the cached revision at it.
    async fn complete(
        &self,
        scope: DownloadScope,
        on_progress: &mut (dyn FnMut(f32) + Send),
    ) -> Result<PathBuf, HubError> {
        if snapshot_status(self.repo_cache, &self.commit, scope) != SnapshotStatus::Complete {
            self.download_metadata(scope).await?;
            if scope == DownloadScope::Full {
                self.download_weights(on_progress).await?;
            }
        }

        let revision = self.client.model.revision();
        if self.repo_cache.commit(revision).as_ref() != Some(&self.commit) {
            record(&self.repo_cache.ref_path(revision), &self.commit);
        }
        Ok(self.snapshot())
    }

    async fn download_metadata(&self, scope: DownloadScope) -> Result<(), HubError> {
        self.download_files(&COMPANION_FILES, &mut |_| {}).await?;
        for group in METADATA_FILES {
            self.download_first(group).await?;
        }

        // A tokenizer repository has no configuration, and a model's tokenizer may be elsewhere.
        if scope == DownloadScope::Full || !has_any(self.repo_cache, &self.commit, TOKENIZER_FILES)
        {
            self.require_file(
                "config.json",
                "the model must be in Hugging Face transformers format",
            )?;
        }
        Ok(())
    }

    async fn download_weights(
        &self,
        on_progress: &mut (dyn FnMut(f32) + Send),
    ) -> Result<(), HubError> {
        self.download_files(&[INDEX_FILE], &mut |_| {}).await?;
        let files = weight_files(&self.snapshot())?;
        let files: Vec<_> = files.iter().map(String::as_str).collect();
        self.download_files(&files, on_progress).await?;

        for file in files {
            let hint = match file {
                WEIGHTS_FILE => {
                    "weights must be safetensors; serve a GGUF file with `starling up -- llama-server -m FILE`"
                }
                _ => "the checkpoint is incomplete, so choose another revision",
            };
            self.require_file(file, hint)?;
        }
        Ok(())
    }

    /// Returns metadata for the uncached files that exist on the Hub, and marks nonexistent files
    /// in the cache.
    async fn resolve_missing(&self, files: &[&str]) -> Result<Vec<(String, RemoteFile)>, HubError> {
        let mut found = Vec::new();
        for file in files {
            if self.repo_cache.file_status(&self.commit, file) != FileStatus::Unknown {
                continue;
            }
            match self.client.file_metadata(&self.commit, file).await? {
                Some(remote) => found.push(((*file).to_owned(), remote)),
                None => record(&self.repo_cache.no_exist_path(&self.commit, file), ""),
            }
        }
        Ok(found)
    }

    async fn download_files(
        &self,
        files: &[&str],
        on_progress: &mut (dyn FnMut(f32) + Send),
    ) -> Result<(), HubError> {
        let files = self.resolve_missing(files).await?;
        let total: u64 = files.iter().map(|(_, remote)| remote.size).sum();
        if total > 10_000_000 {
            let model = self.client.model;
            let cache = self.repo_cache.path();
            tracing::info!(%model, mb = total / 1_000_000, cache = %cache.display(), "downloading model");
        }
        let mut done_bytes = 0;
        for (file, remote) in &files {
            #[expect(clippy::cast_precision_loss, reason = "progress is approximate")]
            let mut on_bytes =
                |bytes: u64| on_progress((done_bytes + bytes) as f32 / total.max(1) as f32);
            download::download_file(self, file, remote, &mut on_bytes).await?;
            done_bytes += remote.size;
        }
        Ok(())
    }

    /// Downloads the first of `alternatives` that exists, if any.
    async fn download_first(&self, alternatives: &[&str]) -> Result<(), HubError> {
        for file in alternatives {
            self.download_files(&[file], &mut |_| {}).await?;
            if self.snapshot().join(file).exists() {
                break;
            }
        }
        Ok(())
    }

    fn require_file(&self, file: &str, hint: &'static str) -> Result<(), HubError> {
        if self.snapshot().join(file).exists() {
            return Ok(());
        }
        let model = self.client.model.clone();
        Err(HubError::MissingFile {
            model,
            file: file.to_owned(),
            hint,
        })
    }
}

/// Caches a response of the Hub. A read-only cache is still usable.
fn record(path: &Path, text: &str) {
    if let Err(error) = download::write_atomic(path, text) {
        tracing::debug!(%error, "failed to update the Hub cache");
    }
}

/// How much of a commit is in the cache.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum SnapshotStatus {
    Complete,
    /// Required files are cached, but some optional files were never looked up.
    Usable,
    Incomplete,
}

fn snapshot_status(repo_cache: &RepoCache, commit: &str, scope: DownloadScope) -> SnapshotStatus {
    let has_status =
        |file: &str, status: FileStatus| repo_cache.file_status(commit, file) == status;
    let has_weights = || {
        let files = weight_files(&repo_cache.snapshot(commit))
            .unwrap_or_else(|_| vec![INDEX_FILE.to_owned()]);
        files
            .iter()
            .all(|file| has_status(file, FileStatus::Cached))
    };

    let has_config = has_status("config.json", FileStatus::Cached);
    let has_tokenizer = has_any(repo_cache, commit, TOKENIZER_FILES);
    let has_required_files = match scope {
        DownloadScope::Metadata => has_config || has_tokenizer,
        DownloadScope::Full => has_config && has_weights(),
    };

    let is_resolved = |group: &[&str]| {
        let preferred = group
            .iter()
            .find(|file| !has_status(file, FileStatus::Absent));
        preferred.is_none_or(|file| has_status(file, FileStatus::Cached))
    };

    if has_required_files && METADATA_FILES.into_iter().all(is_resolved) {
        SnapshotStatus::Complete
    } else if has_required_files && has_tokenizer && has_any(repo_cache, commit, CONFIG_FILES) {
        SnapshotStatus::Usable
    } else {
        SnapshotStatus::Incomplete
    }
}

fn has_any(repo_cache: &RepoCache, commit: &str, files: &[&str]) -> bool {
    files
        .iter()
        .any(|file| repo_cache.file_status(commit, file) == FileStatus::Cached)
}

/// Returns the shards listed in the index, or the single weight file if there is no index.
fn weight_files(snapshot: &Path) -> Result<Vec<String>, HubError> {
    let path = snapshot.join(INDEX_FILE);
    if !path.exists() {
        return Ok(vec![WEIGHTS_FILE.to_owned()]);
    }

    let text = std::fs::read_to_string(&path).map_err(io_error(&path))?;
    let index: serde_json::Value = serde_json::from_str(&text).unwrap_or_default();
    let listed = index["weight_map"]
        .as_object()
        .into_iter()
        .flat_map(|map| map.values());
    let files: BTreeSet<String> = listed
        .filter_map(|file| file.as_str().map(str::to_owned))
        .collect();

    // Prevents path traversal.
    let is_safe_name = |file: &String| {
        file.ends_with(".safetensors") && !file.contains('/') && !file.starts_with('.')
    };
    if files.is_empty() || !files.iter().all(is_safe_name) {
        let error = std::io::Error::new(
            std::io::ErrorKind::InvalidData,
            "weight_map must name safetensors files",
        );
        return Err(io_error(&path)(error));
    }

    Ok(files.into_iter().collect())
}
