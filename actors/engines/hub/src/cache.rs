//! Hub model names and read-only access to the Hub cache.
//!
//! The layout is shared with `huggingface_hub`:
//! `models--ORG--NAME/{refs,blobs,snapshots/COMMIT,.no_exist/COMMIT}`.

use std::path::{Path, PathBuf};
use std::str::FromStr;
use std::{fmt, fs};

use thiserror::Error;

const DEFAULT_REVISION: &str = "main";
/// Applies to the organization, name and revision separately.
const MAX_NAME_BYTES: usize = 96;

/// `ORG/NAME[@REVISION]`: a model on the hub. The revision is a branch, a tag or a commit.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HubModel {
    repo: String,
    revision: String,
}

/// An invalid Hub model name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
#[error("expected a Hub model name: ORG/NAME or ORG/NAME@REVISION")]
pub struct HubModelError;

impl HubModel {
    /// `ORG/NAME`.
    pub fn repo(&self) -> &str {
        &self.repo
    }

    /// A branch, a tag or a commit.
    pub fn revision(&self) -> &str {
        &self.revision
    }

    /// Returns the model at the commit of `snapshot`, one of its directories in the cache.
    #[must_use]
    pub fn at_snapshot(&self, snapshot: &Path) -> Self {
        let commit = snapshot.file_name().unwrap_or_default();
        Self {
            repo: self.repo.clone(),
            revision: commit.to_string_lossy().into_owned(),
        }
    }
}

impl fmt::Display for HubModel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.repo)?;
        if self.revision == DEFAULT_REVISION {
            Ok(())
        } else {
            write!(f, "@{}", self.revision)
        }
    }
}

pub(crate) fn is_commit(text: &str) -> bool {
    text.len() == 40 && text.bytes().all(|byte| byte.is_ascii_hexdigit())
}

/// Accepts only the characters that the Hub allows, and rejects path traversal.
fn is_valid_segment(text: &str) -> bool {
    let is_allowed = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'_' | b'-');
    let well_formed =
        !text.starts_with(['.', '-']) && !text.ends_with(['.', '-']) && !text.contains("..");
    (1..=MAX_NAME_BYTES).contains(&text.len()) && text.bytes().all(is_allowed) && well_formed
}

impl FromStr for HubModel {
    type Err = HubModelError;

    fn from_str(text: &str) -> Result<Self, HubModelError> {
        let (repo, revision) = text.split_once('@').unwrap_or((text, DEFAULT_REVISION));
        let (org, name) = repo.split_once('/').ok_or(HubModelError)?;
        // `--` is the separator in cache directory names.
        let valid_repo = [org, name]
            .iter()
            .all(|segment| is_valid_segment(segment) && !segment.contains("--"));
        let valid = valid_repo
            && revision.len() <= MAX_NAME_BYTES
            && revision.split('/').all(is_valid_segment);
        if valid {
            Ok(Self {
                repo: repo.to_owned(),
                revision: revision.to_owned(),
            })
        } else {
            Err(HubModelError)
        }
    }
}

/// Cache status of a file at one commit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FileStatus {
    /// The file is in the snapshot.
    Cached,
    /// The file is known not to exist at this commit.
    Absent,
    /// The file has not been looked up or downloaded.
    Unknown,
}

/// One repository's directory in the Hub cache.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RepoCache {
    cache: PathBuf,
    name: String,
}

impl RepoCache {
    /// Locates `model` under `cache`. The directory need not exist.
    pub fn new(cache: &Path, model: &HubModel) -> Self {
        Self {
            cache: cache.to_owned(),
            name: format!("models--{}", model.repo.replace('/', "--")),
        }
    }

    /// Returns the `models--ORG--NAME` directory.
    pub fn path(&self) -> PathBuf {
        self.cache.join(&self.name)
    }

    /// Returns the revision's snapshot directory if it exists. The snapshot may be incomplete.
    pub fn cached_snapshot(&self, revision: &str) -> Option<PathBuf> {
        Some(self.snapshot(&self.commit(revision)?)).filter(|dir| dir.exists())
    }

    /// Returns the file that stores a revision's commit hash.
    pub fn ref_path(&self, revision: &str) -> PathBuf {
        self.path().join("refs").join(revision)
    }

    /// Resolves a revision to a commit hash using the cached refs.
    pub fn commit(&self, revision: &str) -> Option<String> {
        if is_commit(revision) {
            return Some(revision.to_owned());
        }
        let text = fs::read_to_string(self.ref_path(revision)).ok()?;
        Some(text.trim().to_owned()).filter(|text| is_commit(text))
    }

    /// Returns a commit's snapshot directory, from which engines load the model.
    pub fn snapshot(&self, commit: &str) -> PathBuf {
        self.path().join("snapshots").join(commit)
    }

    /// Returns the content-addressed file that snapshots link to.
    pub fn blob_path(&self, digest: &str) -> PathBuf {
        self.path().join("blobs").join(digest)
    }

    /// Returns the file locked while a blob is downloaded.
    pub fn lock_path(&self, digest: &str) -> PathBuf {
        self.cache
            .join(".locks")
            .join(&self.name)
            .join(format!("{digest}.lock"))
    }

    /// Returns the marker recording that `file` does not exist at `commit`.
    pub fn no_exist_path(&self, commit: &str, file: &str) -> PathBuf {
        self.path().join(".no_exist").join(commit).join(file)
    }

    /// Looks up `file` at `commit` in the cache.
    pub fn file_status(&self, commit: &str, file: &str) -> FileStatus {
        if self.snapshot(commit).join(file).exists() {
            return FileStatus::Cached;
        }
        if self.no_exist_path(commit, file).exists() {
            FileStatus::Absent
        } else {
            FileStatus::Unknown
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_repo_and_optional_revision() {
        let model: HubModel = "HuggingFaceTB/SmolLM2-135M-Instruct".parse().unwrap();
        assert_eq!(
            (model.repo(), model.revision()),
            ("HuggingFaceTB/SmolLM2-135M-Instruct", "main")
        );
        assert_eq!(model.to_string(), "HuggingFaceTB/SmolLM2-135M-Instruct");
        let model: HubModel = "a/b.1_c@refs/pr/7".parse().unwrap();
        assert_eq!((model.repo(), model.revision()), ("a/b.1_c", "refs/pr/7"));
        assert_eq!(model.to_string(), "a/b.1_c@refs/pr/7");
    }

    #[test]
    fn rejects_paths_and_malformed_names() {
        for text in [
            "",
            "/",
            "gpt2",
            "a/",
            "/b",
            "a/b/c",
            "./b",
            "../b",
            "a/..",
            "~/b",
            "a/b@",
            "a/b@../x",
            "a/b@/x",
            "a b/c",
            "a--b/c",
            "a/b@x@y",
            "http://a/b",
            "a/-b",
            "a/ü",
        ] {
            assert_eq!(text.parse::<HubModel>(), Err(HubModelError), "{text:?}");
        }

        assert!(format!("a/{}", "b".repeat(97)).parse::<HubModel>().is_err());
    }

    #[test]
    fn resolves_refs_and_file_status() {
        let cache = tempfile::tempdir().unwrap();
        let model: HubModel = "org/name".parse().unwrap();
        let repo_cache = RepoCache::new(cache.path(), &model);
        assert_eq!(repo_cache.path(), cache.path().join("models--org--name"));

        let commit = "0123456789abcdef0123456789abcdef01234567";
        assert_eq!(
            (repo_cache.commit("main"), repo_cache.commit(commit)),
            (None, Some(commit.to_owned()))
        );

        for (path, text) in [
            (repo_cache.ref_path("main"), commit),
            (repo_cache.snapshot(commit).join("config.json"), "{}"),
            (repo_cache.no_exist_path(commit, "chat_template.jinja"), ""),
        ] {
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }
        assert_eq!(repo_cache.commit("main").as_deref(), Some(commit));
        let statuses = ["config.json", "chat_template.jinja", "tokenizer.json"]
            .map(|file| repo_cache.file_status(commit, file));
        assert_eq!(
            statuses,
            [FileStatus::Cached, FileStatus::Absent, FileStatus::Unknown]
        );

        let snapshot = repo_cache.cached_snapshot("main").unwrap();
        assert_eq!(snapshot, repo_cache.path().join("snapshots").join(commit));
        assert_eq!(repo_cache.cached_snapshot("v2"), None);
    }
}
