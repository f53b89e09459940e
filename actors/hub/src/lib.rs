//! Brings a model that is named `ORG/NAME` from the Hugging Face hub into its standard cache, once.
//!
//! [`Hub::folder`] is called by a starting node and by `starling fetch`. It decides which files are needed and which of them the
//! cache has; `client` asks the hub, `download` brings one file. What is cached is used as it is, without asking the hub: a
//! branch that moves on there changes nothing here, so that all nodes which start again serve what they served.
//! Never: fetches a file that nobody reads, runs what it fetched, or logs the token. Bounds: each answer and each silence has a
//! deadline ([`HubOptions`]); a file that breaks off is gone on with, and given up after [`download::TRIES`] tries without news.

#![forbid(unsafe_code)]

mod cache;
mod client;
mod download;
#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::fmt;
use std::path::Path;
use std::path::PathBuf;
use std::time::Duration;

pub use self::cache::HubFolder;
pub use self::cache::HubModel;
pub use self::cache::Known;
use thiserror::Error;

pub use self::cache::HubModelError;
use self::client::Client;
use self::client::Remote;

/// The small files, in the order in which they are fetched: what a tokenizer, a chat template and an engine's sizes are made of.
const TEXTS: [&str; 5] =
    ["config.json", "generation_config.json", "tokenizer_config.json", "chat_template.jinja", "tokenizer.json"];
/// The one of them that whoever fetched `tokenizer_config.json` asked for as well.
const TEMPLATE: &str = "chat_template.jinja";
/// Lists the weight files of a model that has several.
const INDEX: &str = "model.safetensors.index.json";
/// The weights of a model that has one file of them.
const WEIGHTS: &str = "model.safetensors";

/// A secret that shows in no log.
#[derive(Clone, PartialEq, Eq)]
pub struct Token(pub String);

impl fmt::Debug for Token {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("Token(..)")
    }
}

/// Where the hub and its cache are, as the hub's own tools are told.
#[derive(Debug, Clone)]
pub struct HubOptions {
    /// The hub's address, without a slash at its end.
    pub endpoint: String,
    /// The folder with `models--ORG--NAME`.
    pub cache: PathBuf,
    /// Opens private and gated models. Only the endpoint sees it.
    pub token: Option<Token>,
    /// Never ask the hub.
    pub offline: bool,
    /// Longest wait for an answer about a file.
    pub answer: Duration,
    /// Longest silence while a file comes.
    pub silence: Duration,
    /// Pause before a broken download is tried again; it doubles.
    pub pause: Duration,
}

/// What is wanted of a model.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Part {
    /// Configuration and tokenizer.
    Texts,
    /// Those and the weights.
    Whole,
}

/// Why a model could not be brought. Each names it and says what would be right.
#[derive(Debug, Error)]
pub enum HubError {
    /// Neither a path nor a model.
    #[error(
        "{model}: no such file or folder here, and no such model on {hub}; check the spelling, and for a private one give its token in HF_TOKEN"
    )]
    NoModel {
        /// The name.
        model: HubModel,
        /// The hub's address.
        hub: String,
    },
    /// The model is there, the revision is not.
    #[error("{model}: the model on {hub} has no revision {:?}; it must be a branch, a tag or a commit", .model.revision())]
    NoRevision {
        /// The name.
        model: HubModel,
        /// The hub's address.
        hub: String,
    },
    /// Its owner wants terms to be accepted first.
    #[error(
        "{model}: the model is gated: accept its terms at {hub}/{}, then give the token of that account in HF_TOKEN", .model.repo()
    )]
    Gated {
        /// The name.
        model: HubModel,
        /// The hub's address.
        hub: String,
    },
    /// It is another kind of model.
    #[error("{model}: the model on the hub has no {file}; {need}")]
    NoFile {
        /// The name.
        model: HubModel,
        /// What is missing.
        file: &'static str,
        /// What would do.
        need: &'static str,
    },
    /// No connection, or none that lasts.
    #[error("{model}: {hub} cannot be reached ({reason}), and the cache {cache} does not have all of the model")]
    Away {
        /// The name.
        model: HubModel,
        /// The hub's address.
        hub: String,
        /// What failed.
        reason: String,
        /// Where it was looked for.
        cache: PathBuf,
    },
    /// Another answer than one of the above.
    #[error("{model}: {hub} answers {reason}")]
    Refused {
        /// The name.
        model: HubModel,
        /// The hub's address.
        hub: String,
        /// The status, or what is wrong with the answer.
        reason: String,
    },
    /// What came is not what the hub has.
    #[error("{model}: {file} came twice with another checksum than the hub's {digest}; nothing was kept")]
    Checksum {
        /// The name.
        model: HubModel,
        /// The file.
        file: String,
        /// What it should be.
        digest: String,
    },
    /// The disk is full.
    #[error("{model}: {file} needs {} MB more than is free in {cache}; make room, or name another folder in HF_HUB_CACHE", .bytes.div_ceil(1_000_000))]
    Room {
        /// The name.
        model: HubModel,
        /// The file.
        file: String,
        /// What is missing.
        bytes: u64,
        /// Where.
        cache: PathBuf,
    },
    /// The cache cannot be read or written.
    #[error("{path}: {source}")]
    Io {
        /// Which file.
        path: PathBuf,
        /// What the system said.
        source: std::io::Error,
    },
}

fn io(path: &Path) -> impl FnOnce(std::io::Error) -> HubError + '_ {
    move |source| HubError::Io { path: path.to_owned(), source }
}

/// A hub and its cache on this machine.
#[derive(Debug, Clone)]
pub struct Hub {
    options: HubOptions,
}

/// One fetch: a model at one commit.
struct Fetch<'a> {
    client: Client<'a>,
    folder: &'a HubFolder,
    commit: String,
}

impl Hub {
    /// Nothing is asked or opened yet.
    #[must_use]
    pub fn new(options: HubOptions) -> Self {
        Self { options }
    }

    /// The folder with the wanted part of `model`, fetched when the cache does not have it. `heard` gets the share done, 0 to 1.
    pub async fn folder(
        &self,
        model: &HubModel,
        part: Part,
        heard: &mut (dyn FnMut(f32) + Send),
    ) -> Result<PathBuf, HubError> {
        let folder = HubFolder::of(&self.options.cache, model);
        let commit = folder.commit(model.revision());
        let cached = commit.as_deref().map_or(Cached::Part, |commit| cached(&folder, commit, part));
        if let (Cached::Whole, Some(commit)) = (&cached, &commit) {
            return Ok(folder.snapshot(commit));
        }
        match (self.fetch(model, &folder, commit.clone(), part, heard).await, commit) {
            (Err(HubError::Away { reason, .. }), Some(commit)) if cached == Cached::Enough => {
                tracing::info!(%model, reason, "the hub was not asked for files that the model may do without");
                Ok(folder.snapshot(&commit))
            }
            (fetched, _) => fetched,
        }
    }

    async fn fetch(
        &self,
        model: &HubModel,
        folder: &HubFolder,
        commit: Option<String>,
        part: Part,
        heard: &mut (dyn FnMut(f32) + Send),
    ) -> Result<PathBuf, HubError> {
        let client = Client::new(&self.options, model)?;
        let commit = match commit {
            Some(commit) => commit,
            None => client.commit().await?,
        };
        let fetch = Fetch { client, folder, commit };
        download::write(&folder.reference(model.revision()), &fetch.commit)?;
        let texts = fetch.missing(&TEXTS).await?;
        fetch.bring(texts, &mut |_| {}).await?;
        fetch.demand("config.json", "a model for transformers or vLLM has one")?;
        fetch.demand("tokenizer.json", "only tokenizers in this form are supported")?;
        if part == Part::Whole {
            let index = fetch.missing(&[INDEX]).await?;
            fetch.bring(index, &mut |_| {}).await?;
            let files = weight_files(&fetch.snapshot())?;
            let files = fetch.missing(&files.iter().map(String::as_str).collect::<Vec<_>>()).await?;
            fetch.bring(files, heard).await?;
            if !fetch.snapshot().join(INDEX).exists() {
                fetch.demand(WEIGHTS, "weights must be safetensors; a GGUF file is given by its path")?;
            }
        }
        Ok(fetch.snapshot())
    }
}

impl Fetch<'_> {
    fn snapshot(&self) -> PathBuf {
        self.folder.snapshot(&self.commit)
    }

    /// Those files that nobody asked for yet and that the hub has; what it does not have is noted in the cache.
    async fn missing(&self, files: &[&str]) -> Result<Vec<(String, Remote)>, HubError> {
        let mut found = Vec::new();
        for file in files {
            if self.folder.knows(&self.commit, file) != Known::Unasked {
                continue;
            }
            match self.client.look(&self.commit, file).await? {
                Some(remote) => found.push(((*file).to_owned(), remote)),
                None => download::write(&self.folder.absence(&self.commit, file), "")?,
            }
        }
        Ok(found)
    }

    /// Downloads files one after the other.
    async fn bring(&self, files: Vec<(String, Remote)>, heard: &mut (dyn FnMut(f32) + Send)) -> Result<(), HubError> {
        let total: u64 = files.iter().map(|(_, remote)| remote.size).sum();
        if total > 10_000_000 {
            let (model, cache) = (self.client.model, self.folder.path());
            tracing::info!(%model, mb = total / 1_000_000, cache = %cache.display(), "fetching the model, once");
        }
        let mut before = 0;
        for (file, remote) in &files {
            #[expect(clippy::cast_precision_loss, reason = "a share for people")]
            let mut told = |bytes: u64| heard((before + bytes) as f32 / total.max(1) as f32);
            download::bring(self, file, remote, &mut told).await?;
            before += remote.size;
        }
        Ok(())
    }

    fn demand(&self, file: &'static str, need: &'static str) -> Result<(), HubError> {
        let there = self.snapshot().join(file).exists();
        let model = self.client.model.clone();
        if there { Ok(()) } else { Err(HubError::NoFile { model, file, need }) }
    }
}

/// How much of a commit is in the cache.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Cached {
    /// All that there is.
    Whole,
    /// What cannot be done without; whoever fetched it did not ask for the rest.
    Enough,
    /// Less.
    Part,
}

fn cached(folder: &HubFolder, commit: &str, part: Part) -> Cached {
    let is = |file: &str, known: Known| folder.knows(commit, file) == known;
    let weights = || {
        let files = weight_files(&folder.snapshot(commit)).unwrap_or_else(|_| vec![INDEX.to_owned()]);
        files.iter().all(|file| is(file, Known::Here))
    };
    if !is("config.json", Known::Here) || !is("tokenizer.json", Known::Here) || (part == Part::Whole && !weights()) {
        return Cached::Part;
    }
    let asked = |file: &&str| **file == *TEMPLATE || !is(file, Known::Unasked);
    if TEXTS.iter().all(asked) { Cached::Whole } else { Cached::Enough }
}

/// The weight files that a snapshot's index lists; without an index the one there is.
fn weight_files(snapshot: &Path) -> Result<Vec<String>, HubError> {
    let path = snapshot.join(INDEX);
    if !path.exists() {
        return Ok(vec![WEIGHTS.to_owned()]);
    }
    let text = std::fs::read_to_string(&path).map_err(io(&path))?;
    let index: serde_json::Value = serde_json::from_str(&text).unwrap_or_default();
    let listed = index["weight_map"].as_object().into_iter().flat_map(|map| map.values());
    let files: BTreeSet<String> = listed.filter_map(|file| file.as_str().map(str::to_owned)).collect();
    // A name with a path could point anywhere.
    let plain = |file: &String| file.ends_with(".safetensors") && !file.contains('/') && !file.starts_with('.');
    if files.is_empty() || !files.iter().all(plain) {
        let wrong = std::io::Error::new(std::io::ErrorKind::InvalidData, "weight_map must name safetensors files");
        return Err(io(&path)(wrong));
    }
    Ok(files.into_iter().collect())
}
