//! Route: takes rendered prompts, and gives the [`OutputStream`] of the worker that accepted them.
//!
//! The gateway selects a model version, and the [backend](crate::Backend) one of its workers.
//! Several versions may share a name, for example during a rolling update. Their tokenizers can
//! differ, so the version is selected before the request is rendered.

use std::sync::Arc;

use starling_metrics::Metric;
use starling_protocol::constraints::RoutingConstraints;
use starling_protocol::model::{ModelVersion, ServedModel};
use starling_protocol::pass_through::ProcessingMode;

use super::admit::AdmittedRequest;
use super::attempts::{Attempt, Event};
use super::media_urls;
use crate::admit::admission::AdmissionPermit;
use crate::chat::codec::selection::{self, CodecPath};
use crate::chat::preprocessed::PreprocessedRequest;
use crate::chat::request::ResponseMode;
use crate::error::RequestError;
use crate::generate::output_stream::{
    FailedRequest, OutputStream, OutputStreamParams, Postprocessing, RequestMeta,
};
use crate::state::version_affinity::ConversationKey;
use crate::state::{AppState, RequestContext};

/// Selects the preferred version that is not among `tried`, and the codec paths to try on it.
pub(super) async fn select_version(
    app: &AppState,
    context: &RequestContext,
    permit: &mut AdmissionPermit,
    request: &mut AdmittedRequest,
    tried: &[ModelVersion],
) -> Event {
    let Some(model) = next_version(app, request, tried).map(Arc::new) else {
        return Event::NoVersion(app.unserved_model_error(request.model.as_str()));
    };

    let id = &model.card.id;
    context
        .record
        .update(|summary| summary.model = Some(id.clone()));
    permit.set_model(id);

    let paths = select_paths(app, permit, request, &model).await;
    Event::VersionSelected { model, paths }
}

/// Queries the backend on every call, because a new version may have appeared while the request
/// was queued.
fn next_version(
    app: &AppState,
    request: &AdmittedRequest,
    tried: &[ModelVersion],
) -> Option<ServedModel> {
    let constraints = RoutingConstraints {
        adapter: request.routing.adapter.clone(),
        conversation: Some(request.conversation.id()),
        parsers: None,
        ..request.routing.constraints.clone()
    };
    let mut candidates = app.backend.versions(&request.model, &constraints);
    candidates.retain(|served| !tried.contains(&served.version));
    if candidates.len() > 1 {
        app.version_affinity
            .lock()
            .rank(&mut candidates, request.conversation, rand::random());
    }
    candidates.into_iter().next()
}

/// Returns the codec paths to try. First fetches the request's media from its URLs, unless the
/// version takes only text.
async fn select_paths(
    app: &AppState,
    permit: &mut AdmissionPermit,
    request: &mut AdmittedRequest,
    model: &ServedModel,
) -> Result<&'static [CodecPath], RequestError> {
    let typed = request.source.get(app, permit).await?;
    let paths = selection::select(typed, &model.codec);

    if model.card.processing != ProcessingMode::Gateway && media_urls::has_urls(typed.messages()) {
        let arrived_at = permit.arrived_at();
        let deadline = request.routing.timeouts.deadline;
        let fetching = Box::pin(request.source.fetch_media(app, permit));
        app.with_deadline(arrived_at, deadline, fetching).await?;
    }
    Ok(paths)
}

/// Restricts the request to the workers that can serve `attempt`.
pub(super) fn constrain(request: &mut AdmittedRequest, attempt: &Attempt) {
    let model = &attempt.model;
    let has_two_paths = model.card.processing == ProcessingMode::Auto;
    let is_engine_parsed = matches!(attempt.path, CodecPath::Engine | CodecPath::EngineParser);

    let constraints = &mut request.routing.constraints;
    constraints.conversation = has_two_paths.then_some(request.conversation.id());
    constraints.parsers = is_engine_parsed.then_some(model.codec.parsers);
}

/// Hands the prompts to the backend. Resolves once a worker has accepted the first.
#[expect(clippy::result_large_err, reason = "the error returns the permit")]
pub(super) fn send<'a>(
    app: &'a AppState,
    meta: RequestMeta<'a>,
    permit: AdmissionPermit,
    job: PreprocessedRequest,
    postprocess: Postprocessing,
) -> impl Future<Output = Result<OutputStream, FailedRequest>> {
    let params = OutputStreamParams {
        app,
        meta,
        kind: job.kind,
        prompt_field: job.prompt_field,
        structured_output_field: job.params.structured_output.map(|output| output.field),
        postprocess,
        prompt_outputs: job.prompt_outputs,
        streaming: job.params.response_mode != ResponseMode::Unary,
    };
    OutputStream::start(permit, params, job.specs)
}

/// Returns the version that serves `attempt`, and prefers it for the conversation's later turns.
pub(super) fn record_success(
    app: &AppState,
    conversation: ConversationKey,
    attempt: &Attempt,
) -> ModelVersion {
    let codec: &'static str = attempt.path.into();
    metrics::counter!(Metric::GatewayCodecRequests.name(), "codec" => codec).increment(1);

    // The request may have followed a change of weights.
    let weights = attempt.origin.weights();
    let version = weights.map_or(attempt.model.version, |weights| weights.version);
    app.version_affinity.lock().record(conversation, version);
    version
}
