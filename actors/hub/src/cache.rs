//! Models by their name on the Hugging Face hub, and where the hub's standard cache keeps them.
//!
//! The layout is that of the hub's own tools, so that what one of them fetched is found here, and the other way round:
//! `models--ORG--NAME/{refs,blobs,snapshots/COMMIT,.no_exist/COMMIT}`. Called by the node, which fetches what is not there, and by
//! whoever looks for a model that is. Never: opens a connection or writes.

use std::fmt;
use std::fs;
use std::path::Path;
use std::path::PathBuf;
use std::str::FromStr;

use thiserror::Error;

/// The revision without another word.
const MAIN: &str = "main";
/// Longest organisation, name or revision, bytes.
const WORD_MAX: usize = 96;

/// `ORG/NAME[@REVISION]`: a model on the hub. The revision is a branch, a tag or a commit.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HubModel {
    repo: String,
    revision: String,
}

/// Text that names no model on the hub.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Error)]
#[error("a model on the hub is written ORG/NAME or ORG/NAME@REVISION")]
pub struct HubModelError;

impl HubModel {
    /// `ORG/NAME`.
    #[must_use]
    pub fn repo(&self) -> &str {
        &self.repo
    }

    /// A branch, a tag or a commit.
    #[must_use]
    pub fn revision(&self) -> &str {
        &self.revision
    }
}

impl fmt::Display for HubModel {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.repo)?;
        if self.revision == MAIN { Ok(()) } else { write!(f, "@{}", self.revision) }
    }
}

/// A part of a name: the letters that the hub allows, and nothing that a path reads as a way out.
fn is_word(text: &str) -> bool {
    let plain = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'.' | b'_' | b'-');
    let inner = !text.starts_with(['.', '-']) && !text.ends_with(['.', '-']) && !text.contains("..");
    (1..=WORD_MAX).contains(&text.len()) && text.bytes().all(plain) && inner
}

impl FromStr for HubModel {
    type Err = HubModelError;

    fn from_str(text: &str) -> Result<Self, HubModelError> {
        let (repo, revision) = text.split_once('@').unwrap_or((text, MAIN));
        let (org, name) = repo.split_once('/').ok_or(HubModelError)?;
        // `--` joins the two in the name of a folder.
        let named = [org, name].iter().all(|word| is_word(word) && !word.contains("--"));
        let right = named && revision.len() <= WORD_MAX && revision.split('/').all(is_word);
        if right { Ok(Self { repo: repo.to_owned(), revision: revision.to_owned() }) } else { Err(HubModelError) }
    }
}

/// What the cache knows of a file in one commit.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Known {
    /// It is there.
    Here,
    /// The commit has none.
    Absent,
    /// Nobody asked for it yet.
    Unasked,
}

/// The folder of one model in the cache.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct HubFolder {
    cache: PathBuf,
    name: String,
}

impl HubFolder {
    /// The folder of `model` below `cache`; it need not exist.
    #[must_use]
    pub fn of(cache: &Path, model: &HubModel) -> Self {
        Self { cache: cache.to_owned(), name: format!("models--{}", model.repo.replace('/', "--")) }
    }

    /// The folder itself.
    #[must_use]
    pub fn path(&self) -> PathBuf {
        self.cache.join(&self.name)
    }

    /// What was fetched of a revision, all of it or a part; `None` when nothing was.
    #[must_use]
    pub fn fetched(&self, revision: &str) -> Option<PathBuf> {
        Some(self.snapshot(&self.commit(revision)?)).filter(|folder| folder.exists())
    }

    /// The file that tells which commit a revision is.
    #[must_use]
    pub fn reference(&self, revision: &str) -> PathBuf {
        self.path().join("refs").join(revision)
    }

    /// The commit that a revision was when it was fetched; a commit is itself.
    #[must_use]
    pub fn commit(&self, revision: &str) -> Option<String> {
        let is_commit = |text: &str| text.len() == 40 && text.bytes().all(|byte| byte.is_ascii_hexdigit());
        if is_commit(revision) {
            return Some(revision.to_owned());
        }
        let text = fs::read_to_string(self.reference(revision)).ok()?;
        Some(text.trim().to_owned()).filter(|text| is_commit(text))
    }

    /// The files of a commit, under their names: what an engine loads.
    #[must_use]
    pub fn snapshot(&self, commit: &str) -> PathBuf {
        self.path().join("snapshots").join(commit)
    }

    /// The content with a digest, which snapshots link to.
    #[must_use]
    pub fn blob(&self, digest: &str) -> PathBuf {
        self.path().join("blobs").join(digest)
    }

    /// The file that whoever fetches that content holds locked.
    #[must_use]
    pub fn lock(&self, digest: &str) -> PathBuf {
        self.cache.join(".locks").join(&self.name).join(format!("{digest}.lock"))
    }

    /// The mark that a commit has no such file.
    #[must_use]
    pub fn absence(&self, commit: &str, file: &str) -> PathBuf {
        self.path().join(".no_exist").join(commit).join(file)
    }

    /// What is known of a file.
    #[must_use]
    pub fn knows(&self, commit: &str, file: &str) -> Known {
        if self.snapshot(commit).join(file).exists() {
            return Known::Here;
        }
        if self.absence(commit, file).exists() { Known::Absent } else { Known::Unasked }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_has_an_organisation_and_perhaps_a_revision() {
        let model: HubModel = "HuggingFaceTB/SmolLM2-135M-Instruct".parse().unwrap();
        assert_eq!((model.repo(), model.revision()), ("HuggingFaceTB/SmolLM2-135M-Instruct", "main"));
        assert_eq!(model.to_string(), "HuggingFaceTB/SmolLM2-135M-Instruct");
        let model: HubModel = "a/b.1_c@refs/pr/7".parse().unwrap();
        assert_eq!((model.repo(), model.revision()), ("a/b.1_c", "refs/pr/7"));
        assert_eq!(model.to_string(), "a/b.1_c@refs/pr/7");
    }

    #[test]
    fn paths_and_slips_are_no_names() {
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
    fn the_cache_says_which_commit_a_branch_was_and_which_files_it_has() {
        let cache = tempfile::tempdir().unwrap();
        let model: HubModel = "org/name".parse().unwrap();
        let folder = HubFolder::of(cache.path(), &model);
        assert_eq!(folder.path(), cache.path().join("models--org--name"));
        let commit = "0123456789abcdef0123456789abcdef01234567";
        assert_eq!((folder.commit("main"), folder.commit(commit)), (None, Some(commit.to_owned())));
        for (path, text) in [
            (folder.reference("main"), commit),
            (folder.snapshot(commit).join("config.json"), "{}"),
            (folder.absence(commit, "chat_template.jinja"), ""),
        ] {
            fs::create_dir_all(path.parent().unwrap()).unwrap();
            fs::write(path, text).unwrap();
        }
        assert_eq!(folder.commit("main").as_deref(), Some(commit));
        let known = ["config.json", "chat_template.jinja", "tokenizer.json"].map(|file| folder.knows(commit, file));
        assert_eq!(known, [Known::Here, Known::Absent, Known::Unasked]);
        let snapshot = folder.fetched("main").unwrap();
        assert_eq!(snapshot, folder.path().join("snapshots").join(commit));
        assert_eq!(folder.fetched("v2"), None);
    }
}
