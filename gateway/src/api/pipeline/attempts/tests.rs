//! One test for each transition, and for the bound on attempts.

use super::*;
use crate::chat::codec::selection::CodecPath::{Engine, EngineParser, Gateway, PassThrough};
use crate::chat::request::revision::Revision::{DropDefaultStrict, DropReasoningBudget, Truncate};
use crate::fixtures::cluster::card;

const OVERFLOW: &str = "maximum context length";

fn version(context_length: u32, processing: ProcessingMode) -> Arc<ServedModel> {
    let mut card = card("m", context_length);
    card.processing = processing;
    Arc::new(ServedModel {
        version: ModelVersion::from_card(&card),
        card,
        workers: 1,
        capacity: 1,
        codec: Default::default(),
    })
}

fn selected(context_length: u32, paths: &'static [CodecPath]) -> Event {
    Event::VersionSelected {
        model: version(context_length, ProcessingMode::Auto),
        paths: Ok(paths),
    }
}

/// Returns a request whose first attempt is pending.
fn start(paths: &'static [CodecPath], revisions: &[Revision]) -> Attempts {
    let mut attempts = Attempts::new(revisions.to_vec());
    let first = expect_attempt(attempts.next(selected(100, paths)));
    assert_eq!((first.path, first.reason), (paths[0], Reason::NewVersion));
    attempts
}

fn invalid(message: &str, param: Option<&str>) -> RequestError {
    let (message, param) = (message.to_owned(), param.map(str::to_owned));
    GenerateError::Invalid { message, param }.into()
}

fn unavailable() -> RequestError {
    GenerateError::Unavailable(String::new()).into()
}

fn failure(error: RequestError) -> Failure {
    Failure {
        error,
        has_limit: true,
        may_concern_media: false,
    }
}

fn failed(error: RequestError) -> Event {
    Event::Failed(failure(error))
}

#[track_caller]
fn expect_attempt(action: Action) -> Attempt {
    match action {
        Action::Attempt(attempt) => attempt,
        other => panic!("expected an attempt, not {other:?}"),
    }
}

#[track_caller]
fn expect_revision(action: Action) -> Revision {
    match action {
        Action::Revise(revision) => revision,
        other => panic!("expected a revision, not {other:?}"),
    }
}

#[track_caller]
fn expect_error(action: Action) -> RequestError {
    match action {
        Action::Fail(error) => error,
        other => panic!("expected an error, not {other:?}"),
    }
}

#[track_caller]
fn expect_next_version(action: Action) {
    assert!(matches!(action, Action::SelectVersion), "{action:?}");
}

#[test]
fn model_without_versions_fails() {
    let action = Attempts::new(Vec::new()).next(Event::NoVersion(unavailable()));
    assert_eq!(expect_error(action), unavailable());
}

#[test]
fn processing_mode_rules_out_paths() {
    let select = |mode, paths| {
        let model = version(100, mode);
        let paths = Ok(paths);
        Attempts::new(Vec::new()).next(Event::VersionSelected { model, paths })
    };

    let action = select(ProcessingMode::Engine, &[EngineParser, Engine, Gateway]);
    assert_eq!(expect_attempt(action).path, Engine);
    let action = select(ProcessingMode::Gateway, &[PassThrough, Gateway]);
    assert_eq!(expect_attempt(action).path, Gateway);
    expect_next_version(select(ProcessingMode::Gateway, &[PassThrough]));
}

#[test]
fn version_that_cannot_be_prepared_is_left() {
    let select = |error| {
        let model = version(100, ProcessingMode::Auto);
        let paths = Err(error);
        Attempts::new(Vec::new()).next(Event::VersionSelected { model, paths })
    };

    expect_next_version(select(PromptError::Media.into()));
    let deadline = RequestError::from(GenerateError::Deadline);
    assert_eq!(expect_error(select(deadline.clone())), deadline);
}

#[test]
fn limit_is_left_to_the_engine_once_and_only_in_pass_through() {
    let mut attempts = start(&[PassThrough], &[]);
    let second = expect_attempt(attempts.next(failed(invalid(OVERFLOW, None))));
    assert_eq!(second.limit, OutputLimit::LeftToEngine);
    expect_next_version(attempts.next(failed(invalid(OVERFLOW, None))));

    let next_version = expect_attempt(attempts.next(selected(200, &[Engine, Gateway])));
    assert_eq!(next_version.limit, OutputLimit::Requested);
    expect_next_version(attempts.next(failed(invalid(OVERFLOW, None))));

    let unlimited = Failure {
        has_limit: false,
        ..failure(invalid(OVERFLOW, None))
    };
    expect_next_version(start(&[PassThrough], &[]).next(Event::Failed(unlimited)));
}

#[test]
fn refused_template_variables_are_omitted_once() {
    let refusal = || failed(invalid("chat_template is not supported", None));
    let mut attempts = start(&[PassThrough], &[]);

    let second = expect_attempt(attempts.next(refusal()));
    assert!(second.model.codec.refuses_template_kwargs);
    expect_next_version(attempts.next(refusal()));
}

#[test]
fn revision_needs_its_error_and_the_requests_consent() {
    let all = [DropReasoningBudget, DropDefaultStrict, Truncate];
    for (revision, error) in [
        (
            DropReasoningBudget,
            invalid("", Some(REASONING_BUDGET_FIELD)),
        ),
        (DropDefaultStrict, invalid("", Some("structured_output"))),
        (Truncate, invalid(OVERFLOW, None)),
    ] {
        let action = start(&[Gateway], &all).next(failed(error.clone()));
        assert_eq!(expect_revision(action), revision);

        let others: Vec<_> = all.into_iter().filter(|it| *it != revision).collect();
        expect_next_version(start(&[Gateway], &others).next(failed(error)));
    }
}

#[test]
fn revised_request_keeps_its_path_and_is_not_revised_in_that_way_again() {
    let rejection = || failed(invalid("", Some("tools")));
    let mut attempts = start(&[Engine, Gateway], &[DropDefaultStrict]);
    expect_revision(attempts.next(rejection()));

    let revised = Event::Revised(Ok(vec![DropDefaultStrict]));
    let second = expect_attempt(attempts.next(revised));
    assert_eq!((second.path, second.reason), (Engine, Reason::Revised));
    assert_eq!(expect_attempt(attempts.next(rejection())).path, Gateway);
}

#[test]
fn truncation_repeats_until_nothing_is_left_to_drop() {
    let mut attempts = start(&[Gateway], &[Truncate]);
    for remaining in [vec![Truncate], Vec::new()] {
        let action = attempts.next(Event::LacksOutputSpace);
        assert_eq!(expect_revision(action), Truncate);
        expect_attempt(attempts.next(Event::Revised(Ok(remaining.clone()))));
        assert_eq!(attempts.revisions(), remaining);
    }
}

#[test]
fn failed_revision_fails_the_request() {
    let mut attempts = start(&[Gateway], &[Truncate]);
    expect_revision(attempts.next(Event::LacksOutputSpace));

    let action = attempts.next(Event::Revised(Err(unavailable())));
    assert_eq!(expect_error(action), unavailable());
}

#[test]
fn codec_paths_are_taken_in_order() {
    let mut attempts = start(&[EngineParser, Engine, Gateway], &[]);
    for path in [Engine, Gateway] {
        let next = expect_attempt(attempts.next(failed(invalid("", None))));
        assert_eq!((next.path, next.reason), (path, Reason::CodecRejected));
    }
    expect_next_version(attempts.next(failed(invalid("", None))));
}

#[test]
fn rejection_on_the_gateways_path_passes_through_only_with_media() {
    let paths = &[Gateway, PassThrough];
    expect_next_version(start(paths, &[]).next(failed(invalid("", None))));

    let with_media = Failure {
        may_concern_media: true,
        ..failure(invalid("", None))
    };
    let next = expect_attempt(start(paths, &[]).next(Event::Failed(with_media)));
    assert_eq!(
        (next.path, next.reason),
        (PassThrough, Reason::MediaRejected)
    );
}

#[test]
fn error_that_no_version_can_avoid_is_final() {
    let deadline = RequestError::from(GenerateError::Deadline);
    let action = start(&[Engine, Gateway], &[Truncate]).next(failed(deadline.clone()));
    assert_eq!(expect_error(action), deadline);
}

#[test]
fn retryable_error_is_reported_before_that_of_the_longest_context() {
    let report = |errors: [RequestError; 3]| {
        let mut attempts = Attempts::new(Vec::new());
        for (context_length, error) in [100, 300, 200].into_iter().zip(errors) {
            expect_attempt(attempts.next(selected(context_length, &[Gateway])));
            expect_next_version(attempts.next(failed(error)));
        }
        assert_eq!(attempts.tried_versions().len(), 3);
        expect_error(attempts.next(Event::NoVersion(GenerateError::Deadline.into())))
    };

    let [short, long, medium] = ["short", "long", "medium"].map(|text| invalid(text, None));
    assert_eq!(report([short, long.clone(), medium.clone()]), long);
    assert_eq!(report([unavailable(), long, medium]), unavailable());
}

/// Counts the attempts at a request whose every error invites every remedy that is left.
fn count_attempts(num_versions: usize, revisions: &[Revision]) -> usize {
    let mut attempts = Attempts::new(revisions.to_vec());
    let mut action = Action::SelectVersion;
    let mut count = 0;
    loop {
        let num_tried = attempts.tried_versions().len();
        let event = match action {
            Action::SelectVersion if num_tried == num_versions => Event::NoVersion(unavailable()),
            Action::SelectVersion => {
                selected(100 + num_tried as u32, &[PassThrough, Engine, Gateway])
            }
            Action::Attempt(attempt) => {
                count += 1;
                let overflows = attempt.limit == OutputLimit::Requested
                    || attempts.revisions().contains(&Truncate);
                let overflow = if overflows { OVERFLOW } else { "" };
                let message = format!("chat_template {REASONING_BUDGET_FIELD} {overflow}");
                failed(invalid(&message, None))
            }
            Action::Revise(_) => Event::Revised(Ok(revisions.to_vec())),
            Action::Fail(_) => return count,
        };
        action = attempts.next(event);
    }
}

#[test]
fn attempts_are_bounded() {
    let all = [DropReasoningBudget, DropDefaultStrict, Truncate];
    assert_eq!(count_attempts(1, &all[..2]), 7);
    assert_eq!(count_attempts(usize::MAX, &all[..2]), 42);
    assert_eq!(count_attempts(usize::MAX, &all), 106);
}
