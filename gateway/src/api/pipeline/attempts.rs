//! Decides what follows a failed attempt at a request. Performs no I/O.
//!
//! The caller starts with [`Action::SelectVersion`], and passes the outcome of each action to
//! [`Attempts::next`] until an attempt responds or the action is [`Action::Fail`].
//!
//! A failure gets the first of these remedies that fits its error:
//!
//! | Remedy | At most |
//! |---|---|
//! | Leave the output limit to the engine | Once per version |
//! | Omit the template variables that the engine refuses | Once per version |
//! | Drop a reasoning budget, or the default of strict tools | Once each per request |
//! | Truncate the conversation | [`MAX_TRUNCATIONS`] times per request |
//! | Take the next codec path | 3 paths per version |
//! | Take the next model version | [`MAX_VERSIONS`] versions per request |
//!
//! # How often a request is sent
//!
//! An attempt renders the request once, and hands it to the backend at most once. With one model
//! version, a request has at most **7** attempts. Each further version adds 5, up to **42**, and
//! `truncation: auto` adds 64, up to **106**. No attempt follows one whose response has started.
//!
//! To render, an attempt may also ask engines for two renderings, and for the tokens of each new
//! media item. Those calls generate nothing. A request with several prompts or choices is handed
//! over in [several calls](crate::generate::batch). Retries on other workers, failover and
//! migration happen within one call, behind the [backend](crate::Backend).

use std::sync::Arc;

use starling_protocol::generate::GenerateError;
use starling_protocol::model::{ModelVersion, ServedModel};
use starling_protocol::origin::ResponseOrigin;
use starling_protocol::pass_through::ProcessingMode;

use crate::api::pass_through::should_fall_back;
use crate::chat::codec::selection::CodecPath;
use crate::chat::render::PromptError;
use crate::chat::request::extensions::REASONING_BUDGET_FIELD;
use crate::chat::request::revision::Revision;
use crate::chat::validate::ValidationError;
use crate::error::RequestError;

const MAX_VERSIONS: usize = 8;
/// Each truncation drops at least an eighth, so these shrink a conversation 5,000-fold.
const MAX_TRUNCATIONS: usize = 64;

/// The outcome of an [`Action`].
#[derive(Debug)]
pub(super) enum Event {
    VersionSelected {
        model: Arc<ServedModel>,
        /// The codec paths in order of preference, or why the version cannot serve the request.
        paths: Result<&'static [CodecPath], RequestError>,
    },
    /// No untried version is left. The error applies if there never was one.
    NoVersion(RequestError),
    /// The attempt was not sent, because a truncation would leave more space for its output.
    LacksOutputSpace,
    Failed(Failure),
    /// Has the revisions that the revised request allows.
    Revised(Result<Vec<Revision>, RequestError>),
}

/// An attempt that failed before its response started.
#[derive(Debug)]
pub(super) struct Failure {
    pub(super) error: RequestError,
    /// Whether the attempt was sent with an output limit.
    pub(super) has_limit: bool,
    /// Whether media on the token path may have caused the error.
    pub(super) may_concern_media: bool,
}

/// What to do next with a request.
#[derive(Debug)]
pub(super) enum Action {
    /// Select a version that is not among [`Attempts::tried_versions`].
    SelectVersion,
    Attempt(Attempt),
    Revise(Revision),
    Fail(RequestError),
}

/// One way to render and send a request.
#[derive(Debug, Clone)]
pub(super) struct Attempt {
    pub(super) model: Arc<ServedModel>,
    /// Shared by the attempts on one version.
    pub(super) origin: ResponseOrigin,
    pub(super) path: CodecPath,
    pub(super) limit: OutputLimit,
    pub(super) reason: Reason,
}

/// The output limit that an attempt sends.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum OutputLimit {
    Requested,
    /// No limit of the client's is sent, so the engine generates until the context is full.
    LeftToEngine,
}

/// Why an attempt is made.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Reason {
    NewVersion,
    LimitRejected,
    TemplateKwargsRejected,
    Revised,
    MediaRejected,
    CodecRejected,
}

/// The attempts at one request.
#[derive(Debug)]
pub(super) struct Attempts {
    state: State,
    /// The revisions that the request still allows.
    revisions: Vec<Revision>,
    num_truncations: usize,
    /// The versions that have failed.
    tried_versions: Vec<ModelVersion>,
    /// The error to report if no version serves the request.
    best_error: Option<(ErrorRank, RequestError)>,
}

/// The action whose outcome is pending.
#[derive(Debug)]
enum State {
    Selecting,
    Attempting(Plan),
    Revising(Plan),
    Failed,
}

/// The latest attempt on a version, and the codec paths that follow its own.
#[derive(Debug)]
struct Plan {
    attempt: Attempt,
    fallbacks: &'static [CodecPath],
}

/// Prefers an error that the client can retry, and then that of the longest context.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
struct ErrorRank {
    is_retryable: bool,
    context_length: u32,
}

impl Attempts {
    /// `revisions` are those that the request allows.
    pub(super) fn new(revisions: Vec<Revision>) -> Self {
        Self {
            state: State::Selecting,
            revisions,
            num_truncations: 0,
            tried_versions: Vec::new(),
            best_error: None,
        }
    }

    pub(super) fn tried_versions(&self) -> &[ModelVersion] {
        &self.tried_versions
    }

    /// Returns the revisions that may still follow.
    pub(super) fn revisions(&self) -> &[Revision] {
        &self.revisions
    }

    /// Takes the outcome of the previous action, and returns the next.
    ///
    /// # Panics
    ///
    /// If the previous action cannot have this outcome.
    pub(super) fn next(&mut self, event: Event) -> Action {
        match (std::mem::replace(&mut self.state, State::Failed), event) {
            (State::Selecting, Event::VersionSelected { model, paths }) => {
                match paths.and_then(|paths| Plan::new(&model, paths)) {
                    Ok(plan) => self.attempt(plan, Reason::NewVersion),
                    Err(error) => self.leave_version(&model, error),
                }
            }
            (State::Selecting, Event::NoVersion(error)) => {
                Action::Fail(self.best_error.take().map_or(error, |(_, best)| best))
            }
            (State::Attempting(plan), Event::LacksOutputSpace)
                if self.revisions.contains(&Revision::Truncate) =>
            {
                self.revise(plan, Revision::Truncate)
            }
            (State::Attempting(plan), Event::Failed(failure)) => self.recover(plan, failure),
            (State::Revising(plan), Event::Revised(Ok(allowed))) => {
                self.revisions.retain(|it| allowed.contains(it));
                self.attempt(plan, Reason::Revised)
            }
            (State::Revising(_), Event::Revised(Err(error))) => Action::Fail(error),
            (state, event) => unreachable!("{event:?} cannot follow {state:?}"),
        }
    }

    fn recover(&mut self, mut plan: Plan, failure: Failure) -> Action {
        let Failure {
            error,
            has_limit,
            may_concern_media,
        } = failure;
        let attempt = &mut plan.attempt;

        // In pass-through, only the engine knows the prompt's length, and can fit the limit to it.
        if attempt.path == CodecPath::PassThrough
            && attempt.limit == OutputLimit::Requested
            && has_limit
            && error.is_engine_context_overflow()
        {
            attempt.limit = OutputLimit::LeftToEngine;
            return self.attempt(plan, Reason::LimitRejected);
        }

        // Only an engine with token routes can be asked beforehand whether it takes the variables
        // that stand for `thinking` and `reasoning_effort`.
        if !attempt.model.codec.refuses_template_kwargs && error.is_rejected_param("chat_template")
        {
            Arc::make_mut(&mut attempt.model)
                .codec
                .refuses_template_kwargs = true;
            return self.attempt(plan, Reason::TemplateKwargsRejected);
        }

        if let Some(&revision) = self.revisions.iter().find(|it| remedies(**it, &error)) {
            return self.revise(plan, revision);
        }

        let mode = attempt.model.card.processing;
        if (may_concern_media || is_codec_specific(attempt.path, mode, &error))
            && let Some((path, fallbacks)) = split_first_path(plan.fallbacks, mode)
        {
            attempt.path = path;
            plan.fallbacks = fallbacks;
            let reason = if may_concern_media {
                Reason::MediaRejected
            } else {
                Reason::CodecRejected
            };
            return self.attempt(plan, reason);
        }

        self.leave_version(&attempt.model, error)
    }

    fn attempt(&mut self, mut plan: Plan, reason: Reason) -> Action {
        plan.attempt.reason = reason;
        let attempt = plan.attempt.clone();
        self.state = State::Attempting(plan);
        Action::Attempt(attempt)
    }

    fn revise(&mut self, plan: Plan, revision: Revision) -> Action {
        self.num_truncations += usize::from(revision == Revision::Truncate);
        if revision != Revision::Truncate || self.num_truncations == MAX_TRUNCATIONS {
            self.revisions.retain(|it| *it != revision);
        }
        self.state = State::Revising(plan);
        Action::Revise(revision)
    }

    fn leave_version(&mut self, model: &ServedModel, error: RequestError) -> Action {
        if !is_version_specific(&error) {
            return Action::Fail(error);
        }

        let rank = ErrorRank {
            is_retryable: error.to_api_error().retry_after.is_some(),
            context_length: model.card.context_length,
        };
        let (rank, error) = match self.best_error.take() {
            Some(best) if best.0 > rank => best,
            _ => (rank, error),
        };

        self.tried_versions.push(model.version);
        if self.tried_versions.len() == MAX_VERSIONS {
            return Action::Fail(error);
        }
        self.best_error = Some((rank, error));
        self.state = State::Selecting;
        Action::SelectVersion
    }
}

impl Plan {
    fn new(model: &Arc<ServedModel>, paths: &'static [CodecPath]) -> Result<Self, RequestError> {
        // Only `ProcessingMode::Gateway` can rule out all paths. SGLang's disaggregation implies
        // that mode, but its codec is still compared.
        let Some((path, fallbacks)) = split_first_path(paths, model.card.processing) else {
            let reason = "only the engine's chat API can serve them, which cannot be disaggregated; see `starling status`";
            return Err(PromptError::Rejected(reason.to_owned()).into());
        };

        let attempt = Attempt {
            model: model.clone(),
            origin: ResponseOrigin::default(),
            path,
            limit: OutputLimit::Requested,
            reason: Reason::NewVersion,
        };
        Ok(Self { attempt, fallbacks })
    }
}

/// Returns the first path that `mode` allows, and the paths after it.
fn split_first_path(
    paths: &'static [CodecPath],
    mode: ProcessingMode,
) -> Option<(CodecPath, &'static [CodecPath])> {
    let index = paths.iter().position(|path| path.is_allowed_in(mode))?;
    Some((paths[index], &paths[index + 1..]))
}

/// Returns whether `revision` might let a request succeed that failed with `error`.
fn remedies(revision: Revision, error: &RequestError) -> bool {
    match revision {
        Revision::Truncate => error.is_context_overflow(),
        Revision::DropReasoningBudget => error.is_rejected_param(REASONING_BUDGET_FIELD),
        Revision::DropDefaultStrict => {
            may_concern_constraint(error) && !error.is_context_overflow()
        }
    }
}

/// Returns whether the gateway or an engine may have rejected the constraint of a request's tools.
fn may_concern_constraint(error: &RequestError) -> bool {
    let param = match error {
        RequestError::Validation(error) => error.param(),
        RequestError::Generate(GenerateError::Invalid { param, .. }) => param.as_deref(),
        _ => return false,
    };
    let fields = ["tool", "response_format", "structured_output"];
    param.is_none_or(|param| fields.iter().any(|field| param.starts_with(field)))
}

/// Returns whether another codec might serve a request that failed with `error` on `path`.
fn is_codec_specific(path: CodecPath, mode: ProcessingMode, error: &RequestError) -> bool {
    let is_rejected = matches!(
        error,
        RequestError::Generate(GenerateError::Invalid { .. })
            | RequestError::Prompt(PromptError::Rejected(_))
            | RequestError::Validation(ValidationError::Unsupported { .. })
    );
    should_fall_back(mode, error)
        || (path != CodecPath::Gateway && is_rejected && !error.is_engine_context_overflow())
}

/// Returns whether another model version might serve a request that failed with `error`.
fn is_version_specific(error: &RequestError) -> bool {
    use GenerateError::{ContextLength, Invalid, Overloaded, Unavailable, WorkerLost};
    match error {
        RequestError::Validation(_) | RequestError::Prompt(_) => true,
        RequestError::Generate(error) => matches!(
            error,
            ContextLength { .. }
                | Invalid { .. }
                | Overloaded { .. }
                | Unavailable(_)
                | WorkerLost { .. }
        ),
        _ => false,
    }
}

#[cfg(test)]
mod tests;
