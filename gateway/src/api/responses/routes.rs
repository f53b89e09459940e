//! `POST /v1/responses`, and the routes that read, cancel and delete stored responses.

use std::sync::Arc;

use axum::body::Body;
use axum::extract::State;
use axum::response::Response;
use axum::routing::{MethodFilter, MethodRouter, on, post};
use axum::{Extension, Router};
use bytes::Bytes;
use futures::FutureExt;
use hyper::Request;
use serde_json::json;
use tokio::sync::oneshot;

use super::background::follow::EventFollower;
use super::background::start::{self, NewResponse};
use super::background::terminate::cancel;
use super::encoder::{ResponseTarget, is_background};
use super::input_items::PageQuery;
use super::request::{PREVIOUS_RESPONSE_ID, Reference, ResponsesRequest, TranslatedRequest};
use super::save::save_before_end;
use super::storage::{ResponseStorage, read_all, to_http_error, to_lines};
use crate::admit::admission::AdmissionPermit;
use crate::api::pipeline;
use crate::api::pipeline::admit::ReceivedRequest;
use crate::chat::validate::invalid_value;
use crate::error::{HttpError, RequestError};
use crate::generate::recording::Recording;
use crate::http::json_response;
use crate::metrics::Route;
use crate::state::{AppState, RequestContext, unix_time_secs};
use starling_response_store::{LogHandle, ResponseId, Section, Selection};

/// The name that errors give the ID in a path.
const RESPONSE_ID: &str = "response_id";

type Storage = Extension<ResponseStorage>;

pub(crate) fn routes(storage: ResponseStorage) -> Router<Arc<AppState>> {
    let by_id = on_stored(MethodFilter::GET, Operation::Retrieve)
        .merge(on_stored(MethodFilter::DELETE, Operation::Delete));
    Router::new()
        .route("/v1/responses", post(create))
        .route("/v1/responses/{id}", by_id)
        .route(
            "/v1/responses/{id}/cancel",
            on_stored(MethodFilter::POST, Operation::Cancel),
        )
        .route(
            "/v1/responses/{id}/input_items",
            on_stored(MethodFilter::GET, Operation::ListInput),
        )
        .route_layer(Extension(storage))
}

async fn create(
    State(app): State<Arc<AppState>>,
    storage: Storage,
    Extension(context): Extension<RequestContext>,
    request: Request<Body>,
) -> Response {
    let mut permit = app.admission.begin_request(Route::Responses);
    let arrived_at = permit.arrived_at();
    let work = translate(&app, &storage, &mut permit, request);
    let (new, log) = match app.with_timeout(arrived_at, work).await {
        Ok(new) => new,
        Err(error) => return json_response::reject(&error, permit),
    };

    let id = new.translated.response.target.id;
    (context.record).update(|summary| summary.response_id = Some(id.to_string()));

    match log {
        Some(log) if new.translated.response.is_background() => {
            Box::pin(start::start(app, &storage, context, permit, new, log)).await
        }
        log => {
            let TranslatedRequest {
                request,
                parser,
                response: encoding,
            } = new.translated;
            let response =
                pipeline::run(&app, &context, permit, new.received, request, parser).await;
            match log {
                Some(log) => save_before_end(response, encoding, log).await,
                None => response,
            }
        }
    }
}

/// Also returns the log that will hold the response, if it is stored.
async fn translate(
    app: &AppState,
    storage: &ResponseStorage,
    permit: &mut AdmissionPermit,
    request: Request<Body>,
) -> Result<(NewResponse, Option<LogHandle>), RequestError> {
    let received = ReceivedRequest::receive(app, permit, request).await?;
    let tenant = &received.caller.tenant;
    let limits = app.config.limits;

    let body = received.body.clone();
    let mut bytes = body.len();
    let parse = move || ResponsesRequest::parse(body, limits.request);
    let mut request = app.pool.run(permit.tenant(), bytes, parse).await??;
    permit.set_memory(request.heap_bytes)?;

    for reference in request.references_mut() {
        reference.items = resolve(storage, permit, tenant, reference).await?;
        bytes += reference.items.len();
        let max = limits.max_body_size;
        if bytes > max {
            let rule = format!("expands the request beyond {max} bytes (--max-body-size)");
            return Err(invalid_value(&reference.param, rule).into());
        }
    }

    let log = request.store.then(|| storage.create(tenant)).flatten();
    if request.background && log.is_none() {
        let rule = "requires `store: true`, and a gateway whose --response-store-size is not 0";
        return Err(invalid_value("background", rule).into());
    }
    let target = ResponseTarget {
        id: log.as_ref().map_or_else(ResponseId::random, |log| log.id),
        is_stored: log.is_some(),
        created_s: unix_time_secs(),
        earlier_output: request.background.then(Recording::default),
    };

    let streams = request.streams;
    let cost = request.cost();
    let translate = move || request.translate(target);
    let translated = app.pool.run(permit.tenant(), cost, translate).await??;
    let new = NewResponse {
        received,
        translated,
        streams,
    };
    Ok((new, log))
}

/// Fetches the items that `reference` stands for.
async fn resolve(
    storage: &ResponseStorage,
    permit: &mut AdmissionPermit,
    tenant: &str,
    reference: &Reference,
) -> Result<Bytes, RequestError> {
    let param = &reference.param;
    let target = if param == PREVIOUS_RESPONSE_ID {
        ResponseId::parse(&reference.id).map(|id| (id, Selection::Conversation))
    } else {
        ResponseId::parse_item_id(&reference.id)
            .map(|(id, position)| (id, Selection::Item(position)))
    };
    let not_stored = || HttpError::NotStored(param.clone());
    let (id, selection) = target.ok_or_else(not_stored)?;

    let mut reader = storage
        .open(id, tenant)
        .ok_or_else(not_stored)?
        .reader(selection);
    let items = read_all(&mut reader, permit, param).await?;
    if !reader.is_ended() {
        let rule = "names a response that is still being generated; wait until it has ended";
        return Err(invalid_value(param, rule).into());
    }
    if items.is_empty() {
        return Err(not_stored().into());
    }
    Ok(to_lines(items.iter().map(|(_, item)| item)))
}

/// An operation on the response that a path names.
#[derive(Clone, Copy)]
enum Operation {
    Retrieve,
    ListInput,
    Cancel,
    Delete,
}

fn on_stored(method: MethodFilter, operation: Operation) -> MethodRouter<Arc<AppState>> {
    on(
        method,
        move |State(app): State<Arc<AppState>>, storage: Storage, request: Request<Body>| async move {
            let mut permit = app.admission.begin_request(Route::StoredResponses);
            let query = request.uri().query().unwrap_or_default().to_owned();
            let opened = open(&app, &storage, &mut permit, request)
                .and_then(|log| Ok((log, first_event(&query)?)));

            match (opened, operation) {
                (Err(error), _) => json_response::reject(&error, permit),
                (Ok((log, Some(first))), Operation::Retrieve) => {
                    stream(&app, &log, first, permit).await
                }
                (Ok((log, _)), _) => {
                    let arrived_at = permit.arrived_at();
                    let work = run_operation(&app, &storage, &log, &mut permit, &query, operation);
                    match app.with_timeout(arrived_at, Box::pin(work)).await {
                        Ok(document) => json_response::ok(document, permit),
                        Err(error) => json_response::reject(&error, permit),
                    }
                }
            }
        },
    )
}

/// Admits a request, and returns the log that its path names.
fn open(
    app: &AppState,
    storage: &ResponseStorage,
    permit: &mut AdmissionPermit,
    request: Request<Body>,
) -> Result<LogHandle, RequestError> {
    let caller = app.authenticate(request.headers())?;
    app.admit(permit, &caller, &request)?;

    let id = request.uri().path().split('/').find_map(ResponseId::parse);
    let log = id.and_then(|id| storage.open(id, &caller.tenant));
    Ok(log.ok_or_else(|| HttpError::NotStored(RESPONSE_ID.into()))?)
}

/// Returns the sequence number at which to start, if `query` asks for a stream.
fn first_event(query: &str) -> Result<Option<usize>, RequestError> {
    let mut pairs = query.split('&').filter_map(|pair| pair.split_once('='));
    if !pairs
        .clone()
        .any(|(name, value)| name == "stream" && value.eq_ignore_ascii_case("true"))
    {
        return Ok(None);
    }
    let Some((name, value)) = pairs.find(|(name, _)| *name == "starting_after") else {
        return Ok(Some(0));
    };

    let first = value
        .parse::<isize>()
        .ok()
        .and_then(|last| usize::try_from(last.checked_add(1)?).ok());
    let invalid = || invalid_value(name, "must be the sequence number of an event");
    Ok(Some(first.ok_or_else(invalid)?))
}

async fn stream(
    app: &AppState,
    log: &LogHandle,
    first: usize,
    permit: AdmissionPermit,
) -> Response {
    let arrived_at = permit.arrived_at();
    let mut follower = EventFollower::new(log, first, permit);
    let reading = async { Ok(follower.has_events().await?) };
    let error = match app.with_timeout(arrived_at, reading).await {
        Ok(true) => return follower.into_response(app.config.limits.sse_keep_alive),
        Ok(false) => invalid_value(
            "stream",
            "requires a response that was created with `background: true`",
        )
        .into(),
        Err(error) => error,
    };
    json_response::reject(&error, follower.into_permit())
}

async fn run_operation(
    app: &AppState,
    storage: &ResponseStorage,
    log: &LogHandle,
    permit: &mut AdmissionPermit,
    query: &str,
    operation: Operation,
) -> Result<Bytes, RequestError> {
    let id = log.id;
    let to_error = |error| to_http_error(error, RESPONSE_ID);
    match operation {
        Operation::Retrieve => read_document(log, permit).await,
        Operation::ListInput => {
            let page = PageQuery::parse(query)?;
            let mut reader = log.reader(Selection::Only(Section::InputItem));
            let items = read_all(&mut reader, permit, RESPONSE_ID).await?;
            let lines = to_lines(items.iter().map(|(_, item)| item));
            let bytes = lines.len();
            let select = move || page.select(id, &lines).to_string().into();
            app.pool.run(permit.tenant(), bytes, select).await
        }
        Operation::Cancel => {
            // Runs to its end even if the client disconnects, because it first stops the job.
            let (sender, cancelled) = oneshot::channel();
            storage
                .spawn(cancel(log.clone()).map(|result| sender.send(result).unwrap_or_default()));
            cancelled
                .await
                .map_err(|_| HttpError::ShuttingDown)?
                .map_err(to_error)?;

            let document = read_document(log, permit).await?;
            if !is_background(&document) {
                let rule = "must name a response that was created with `background: true`";
                return Err(invalid_value(RESPONSE_ID, rule).into());
            }
            Ok(document)
        }
        Operation::Delete => {
            log.delete().await.map_err(to_error)?;
            let deleted = json!({"id": id.to_string(), "object": "response", "deleted": true});
            Ok(deleted.to_string().into())
        }
    }
}

async fn read_document(
    log: &LogHandle,
    permit: &mut AdmissionPermit,
) -> Result<Bytes, RequestError> {
    let mut reader = log.reader(Selection::Only(Section::Document));
    let latest = read_all(&mut reader, permit, RESPONSE_ID).await?.pop();
    Ok(latest
        .ok_or_else(|| HttpError::NotStored(RESPONSE_ID.into()))?
        .1)
}
