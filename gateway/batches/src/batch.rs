//! The saved state of a batch, and its transitions. I/O-free.
//!
//! ```text
//! validating -> in_progress -> finalizing -> completed | expired
//!     |              '-------> cancelling -> cancelled
//!     '-> failed
//! ```
//!
//! A batch can also expire or be cancelled while it is validating. It then has no results.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use crate::content::Content;
use crate::id::Id;

/// The time within which a batch must end. OpenAI's API offers no other.
pub const COMPLETION_WINDOW_SECS: u64 = 24 * 3_600;

/// The route of all lines of a batch.
#[derive(
    Debug,
    Clone,
    Copy,
    PartialEq,
    Eq,
    Serialize,
    Deserialize,
    strum::Display,
    strum::EnumString,
    strum::IntoStaticStr,
    strum::VariantNames,
)]
#[expect(missing_docs, reason = "each is its path")]
pub enum Endpoint {
    #[strum(serialize = "/v1/chat/completions")]
    Chat,
    #[strum(serialize = "/v1/completions")]
    Completions,
    #[strum(serialize = "/v1/responses")]
    Responses,
    #[strum(serialize = "/v1/embeddings")]
    Embeddings,
}

/// A batch's status in OpenAI's API.
#[derive(
    Debug,
    Clone,
    Copy,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Serialize,
    Deserialize,
    strum::Display,
    strum::VariantArray,
)]
#[strum(serialize_all = "snake_case")]
#[expect(missing_docs, reason = "see the module's diagram")]
pub enum Status {
    Validating,
    InProgress,
    Finalizing,
    Cancelling,
    Completed,
    Failed,
    Expired,
    Cancelled,
}

impl Status {
    /// Returns whether the status is the last.
    pub fn has_ended(self) -> bool {
        self >= Self::Completed
    }
}

/// What the API key that created a batch gives to its lines.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Submitter {
    /// The tenant that owns the batch.
    pub tenant: String,
    /// The key's name in request records and usage.
    pub key_name: String,
    /// The keys with which the lines share a prefix cache.
    pub cache_group: Option<String>,
}

/// What is fixed when a batch is created.
#[derive(derive_more::Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BatchSpec {
    /// The batch.
    pub id: Id,
    /// Who created it.
    pub submitter: Submitter,
    /// The route of its lines.
    pub endpoint: Endpoint,
    /// The file with its lines.
    pub input_file: Id,
    /// The client's own labels.
    #[debug(skip)]
    pub metadata: Option<BTreeMap<String, String>>,
    /// The seconds for which the files with its results are kept.
    pub output_lifetime_secs: u64,
    pub(crate) input: Content,
}

impl BatchSpec {
    /// Returns the end of the completion window, in seconds since the Unix epoch.
    pub fn expires_at(&self) -> u64 {
        self.id.created_at() + COMPLETION_WINDOW_SECS
    }
}

/// A fault of an input file.
#[derive(derive_more::Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct InputError {
    /// Machine-readable.
    pub code: String,
    /// The cause and the remedy.
    #[debug(skip)]
    pub message: String,
    /// The field at fault.
    pub param: Option<String>,
    /// Counts from 1, with the blank lines, as an editor does.
    pub line: Option<u32>,
}

/// The tokens of a batch's successful lines.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Usage {
    /// All prompt tokens.
    pub input_tokens: u64,
    /// The prompt tokens that were cached.
    pub cached_tokens: u64,
    /// All output tokens.
    pub output_tokens: u64,
    /// The output tokens of reasoning.
    pub reasoning_tokens: u64,
}

/// A set of lines, by their index among those that are not blank.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct LineSet(Vec<u64>);

impl LineSet {
    pub(crate) fn contains(&self, index: u32) -> bool {
        let word = self.0.get(index as usize / 64);
        word.is_some_and(|word| word >> (index % 64) & 1 == 1)
    }

    pub(crate) fn insert(&mut self, index: u32) {
        let word = index as usize / 64;
        self.0.resize(self.0.len().max(word + 1), 0);
        self.0[word] |= 1 << (index % 64);
    }
}

/// All that a batch has done so far. The lines that are done and the chunks with their results are
/// saved together, which is why each line has exactly one result.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Progress {
    /// The model of all lines; `None` until the input is found valid.
    pub model: Option<String>,
    /// The lines; 0 until the input is found valid.
    pub total: u32,
    /// The lines in the output file.
    pub completed: u32,
    /// The lines in the error file.
    pub failed: u32,
    /// The tokens of the completed lines.
    pub usage: Usage,
    /// Why the input is invalid.
    pub input_errors: Vec<InputError>,
    /// The error for which lines are being retried, if none has ended since.
    pub delay: Option<String>,
    pub(crate) done: LineSet,
    pub(crate) output: Content,
    pub(crate) errors: Content,
}

/// Why a batch ends before all its lines have run.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum StopReason {
    Cancelled,
    Expired,
}

/// The IDs that the files with a batch's results get, unless they are empty.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct ResultFiles {
    pub(crate) output: Id,
    pub(crate) errors: Id,
}

/// A batch as of its last checkpoint.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Batch {
    /// What was asked for.
    pub spec: BatchSpec,
    /// The current status.
    pub status: Status,
    /// When each status began, in seconds since the Unix epoch.
    pub times: BTreeMap<Status, u64>,
    /// What has been done.
    pub progress: Progress,
    pub(crate) stop: Option<StopReason>,
    /// Set once no further result will be written.
    pub(crate) files: Option<ResultFiles>,
}

impl Batch {
    pub(crate) fn new(spec: BatchSpec) -> Self {
        Self {
            progress: Progress {
                model: None,
                total: 0,
                completed: 0,
                failed: 0,
                usage: Usage::default(),
                input_errors: Vec::new(),
                delay: None,
                done: LineSet::default(),
                output: Content::empty(format!("{}-output", spec.id)),
                errors: Content::empty(format!("{}-errors", spec.id)),
            },
            spec,
            status: Status::Validating,
            times: BTreeMap::new(),
            stop: None,
            files: None,
        }
    }

    /// Returns the file with the successful lines, once there is one.
    pub fn output_file(&self) -> Option<Id> {
        let files = self.files.filter(|_| self.status.has_ended())?;
        (self.progress.completed > 0).then_some(files.output)
    }

    /// Returns the file with the failed lines, once there is one.
    pub fn error_file(&self) -> Option<Id> {
        let files = self.files.filter(|_| self.status.has_ended())?;
        (self.progress.failed > 0).then_some(files.errors)
    }

    pub(crate) fn record(&mut self, progress: Progress, now: u64) {
        self.progress = progress;
        if self.status == Status::Validating && self.progress.total > 0 {
            self.enter(Status::InProgress, now);
        }
    }

    /// Records that no further result will be written.
    pub(crate) fn finalize(&mut self, files: ResultFiles, now: u64) {
        self.files = Some(files);
        self.progress.delay = None;
        if self.status == Status::InProgress {
            self.enter(Status::Finalizing, now);
        }
    }

    /// Records that the files with the results can be read.
    pub(crate) fn end(&mut self, now: u64) {
        let status = match self.stop {
            Some(StopReason::Cancelled) => Status::Cancelled,
            _ if !self.progress.input_errors.is_empty() => Status::Failed,
            Some(StopReason::Expired) => Status::Expired,
            None => Status::Completed,
        };
        self.progress.done = LineSet::default();
        self.enter(status, now);
    }

    /// Returns whether the batch is cancelled or being cancelled.
    pub(crate) fn cancel(&mut self, now: u64) -> bool {
        if self.stop.is_none() && self.files.is_none() {
            self.stop = Some(StopReason::Cancelled);
            self.enter(Status::Cancelling, now);
        }
        self.stop == Some(StopReason::Cancelled)
    }

    pub(crate) fn expire_if_due(&mut self, now: u64) {
        if self.files.is_none() && now >= self.spec.expires_at() {
            self.stop.get_or_insert(StopReason::Expired);
        }
    }

    fn enter(&mut self, status: Status, now: u64) {
        self.status = status;
        self.times.insert(status, now);
    }
}

/// Returns whether a batch will miss its window at its speed so far. The first half of the window
/// does not count, because the idle hours of a day may all lie in the second.
pub(crate) fn is_behind_schedule(spec: &BatchSpec, progress: &Progress, now: u64) -> bool {
    let age = now.saturating_sub(spec.id.created_at());
    let num_done = u64::from(progress.completed + progress.failed);
    2 * age >= COMPLETION_WINDOW_SECS
        && num_done * COMPLETION_WINDOW_SECS < u64::from(progress.total) * age
}
