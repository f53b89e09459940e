//! The stages of a generation request, which are the same for every API.
//!
//! | Stage | Takes | Gives |
//! |---|---|---|
//! | [`admit`] | An HTTP request | A typed request with a permit, an identity and a model |
//! | [`render`] | The typed request, for one model version | Prompts |
//! | [`route`] | Prompts | The stream of the worker that accepted them |
//! | [`generate`] | The stream | Output tokens |
//! | [`parse`] | Output tokens | Text, reasoning and tool calls |
//! | [`encode`] | Text, reasoning and tool calls | An HTTP response in the client's API |
//!
//! One pass from `render` to `encode` is an *attempt*. It can fail until the response starts, and
//! [`attempts`] then decides whether another follows, with another codec, a revised request or
//! another model version. Rendering consumes the typed request, so [`source`] provides it again.

pub(crate) mod admit;
mod attempts;
mod cold_start;
pub(crate) mod encode;
mod generate;
pub(crate) mod media_urls;
mod parse;
pub(crate) mod render;
mod route;
pub(crate) mod source;

use std::sync::Arc;

use axum::Extension;
use axum::body::Body;
use axum::extract::State;
use axum::response::Response;
use axum::routing::MethodRouter;
use bytes::Bytes;
use hyper::Request;

use crate::RequestLimits;
use crate::admit::admission::AdmissionPermit;
use crate::chat::preprocessed::PreprocessedRequest;
use crate::chat::request::ResponseMode;
use crate::chat::request::revision::Revision;
use crate::error::RequestError;
use crate::generate::output_stream::{FailedRequest, RequestMeta};
use crate::http::{json_response, rate_limit_headers};
use crate::metrics::Route;
use crate::metrics::fallback::Fallback;
use crate::state::{AppState, RequestContext};
use admit::{AdmittedRequest, ReceivedRequest};
use attempts::{Action, Attempt, Attempts, Event, Failure, Reason};
use render::media::PromptResolver;
use source::{ApiRequest, BodyParser};

/// Serves the `POST` requests whose body `parse` reads, and counts them under `route`.
pub(crate) fn post(
    route: Route,
    parse: fn(&[u8], &RequestLimits) -> Result<ApiRequest, RequestError>,
) -> MethodRouter<Arc<AppState>> {
    let new_parser = move |app: &AppState, body: Bytes| {
        let limits = app.config.limits.request;
        BodyParser::new(body.len(), move || parse(&body, &limits))
    };
    axum::routing::post(move |app, context, request| {
        serve(app, context, request, route, new_parser)
    })
}

/// Serves one request. `new_parser` gets its body.
pub(crate) async fn serve(
    State(app): State<Arc<AppState>>,
    Extension(context): Extension<RequestContext>,
    request: Request<Body>,
    route: Route,
    new_parser: impl FnOnce(&AppState, Bytes) -> BodyParser,
) -> Response {
    let mut permit = app.admission.begin_request(route);
    match admit::read(&app, &mut permit, request, new_parser).await {
        Ok((received, request, parser)) => {
            run(&app, &context, permit, received, request, parser).await
        }
        Err(error) => json_response::reject(&error, permit),
    }
}

/// Serves a `request` that `parser` can produce again.
pub(crate) async fn run(
    app: &AppState,
    context: &RequestContext,
    mut permit: AdmissionPermit,
    received: ReceivedRequest,
    mut request: ApiRequest,
    parser: BodyParser,
) -> Response {
    let paths = std::mem::take(&mut request.paths);
    permit.retain_until_drop(request.adapter_bytes + paths.heap_bytes());
    let reject = |error, permit| json_response::reject(&paths.attribute(error), permit);

    let mut attempts = Attempts::new(request.typed.revisions());
    let mut request = match admit::admit(app, context, &mut permit, received, request, parser).await
    {
        Ok(admitted) => admitted,
        Err(error) => return reject(error, permit),
    };

    let mut action = Action::SelectVersion;
    let mut response = loop {
        let event = match action {
            Action::SelectVersion => {
                let tried = attempts.tried_versions();
                route::select_version(app, context, &mut permit, &mut request, tried).await
            }
            Action::Attempt(attempt) => {
                let revisions = attempts.revisions();
                match run_attempt(app, context, permit, &mut request, &attempt, revisions).await {
                    Ok(response) => break response,
                    Err((event, returned)) => {
                        permit = returned;
                        event
                    }
                }
            }
            Action::Revise(revision) => {
                Event::Revised(Box::pin(revise(app, &mut permit, &mut request, revision)).await)
            }
            Action::Fail(error) => break reject(error, permit),
        };
        action = attempts.next(event);
    };

    if let Some(status) = app.backend.rate_limit_status(&request.identity) {
        rate_limit_headers::insert(response.headers_mut(), status);
    }
    response
}

/// Takes the request from `render` to `encode`. On error, the client has received no output.
/// `revisions` are those that may still follow.
#[expect(clippy::result_large_err, reason = "the error returns the permit")]
async fn run_attempt(
    app: &AppState,
    context: &RequestContext,
    mut permit: AdmissionPermit,
    request: &mut AdmittedRequest,
    attempt: &Attempt,
    revisions: &[Revision],
) -> Result<Response, (Event, AdmissionPermit)> {
    let Attempt { model, origin, .. } = attempt;
    if attempt.reason != Reason::NewVersion {
        tracing::debug!(reason = ?attempt.reason, codec = ?attempt.path, "attempting a request again");
    }
    if attempt.reason == Reason::MediaRejected {
        Fallback::MediaPassThrough.record();
    }

    route::constrain(request, attempt);
    let meta = RequestMeta {
        context,
        identity: &request.identity,
        routing: &request.routing,
        capacity: model.capacity,
        context_length: model.card.context_length,
        origin,
        api_adapter: request.adapter.as_deref(),
    };
    let mut resolver = PromptResolver {
        app,
        meta,
        model,
        resolved: None,
    };

    let source = &mut request.source;
    let cache_salt = request.cache_salt.as_deref();
    let job = render::render(source, cache_salt, attempt, &mut permit, &mut resolver).await;
    let has_limit = (job.as_ref()).is_ok_and(|job| job.params.max_tokens.is_some());

    let result = match job {
        Ok(job)
            if revisions.contains(&Revision::Truncate)
                && job.lacks_output_space(meta.context_length) =>
        {
            return Err((Event::LacksOutputSpace, permit));
        }
        Ok(job) => respond(app, meta, permit, job, revisions).await,
        Err(error) => Err(FailedRequest { error, permit }),
    };

    match result {
        Ok(response) => {
            let version = route::record_success(app, request.conversation, attempt);
            Ok(encode::announce_version(response, version, origin))
        }
        Err(FailedRequest { error, permit }) => {
            let failure = Failure {
                may_concern_media: resolver.record_failure(&error),
                has_limit,
                error,
            };
            Err((Event::Failed(failure), permit))
        }
    }
}

/// Takes rendered prompts from `route` to `encode`.
#[expect(clippy::result_large_err, reason = "the error returns the permit")]
async fn respond(
    app: &AppState,
    meta: RequestMeta<'_>,
    permit: AdmissionPermit,
    mut job: PreprocessedRequest,
    revisions: &[Revision],
) -> Result<Response, FailedRequest> {
    let mode = job.params.response_mode;
    let parser = parse::configure(&mut job);
    let metadata = encode::take_metadata(meta, &mut job);
    let mut stream = route::send(app, meta, permit, job, parser).await?;

    // An engine compiles a grammar only after its worker has accepted the request, and a stream
    // that has started cannot be attempted again.
    if mode != ResponseMode::Unary && revisions.contains(&Revision::DropDefaultStrict) {
        stream = generate::wait_for_output(stream).await?;
    }

    let encoder = encode::new_encoder(meta.api_adapter, metadata, mode, stream.num_choices());
    match mode {
        ResponseMode::Unary => {
            encode::document(app, generate::collect(stream).await?, encoder).await
        }
        ResponseMode::Stream { .. } => Ok(encode::events(app, stream, encoder)),
    }
}

/// Applies `revision` to the request, and returns the revisions that remain possible.
async fn revise(
    app: &AppState,
    permit: &mut AdmissionPermit,
    request: &mut AdmittedRequest,
    revision: Revision,
) -> Result<Vec<Revision>, RequestError> {
    let arrived_at = permit.arrived_at();
    let revising = request.source.revise(app, permit, revision);
    let remaining = app.with_timeout(arrived_at, revising).await?;
    if let Some(adapter) = &request.adapter {
        adapter.record_revision(revision);
    }
    Ok(remaining)
}
