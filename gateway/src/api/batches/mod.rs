//! OpenAI's Files and Batch APIs.
//!
//! `files` and `jobs` are the routes, and `documents` their JSON. The crate `starling-batches`
//! stores and runs the batches, and sends each line back through this gateway's routes.

pub(crate) mod documents;
mod files;
mod jobs;

use std::sync::Arc;

use axum::body::Body;
use axum::extract::State;
use axum::response::Response;
use axum::routing::{MethodFilter, MethodRouter, on};
use axum::{Extension, Router};
use futures::future::BoxFuture;
use hyper::Request;
use serde_json::Value;
use starling_batches::{BatchError, Batches, Id, MAX_LIFETIME_SECS, PageQuery};

use crate::admit::admission::AdmissionPermit;
use crate::admit::auth::identity::Caller;
use crate::chat::validate::{ValidationError, invalid_value};
use crate::error::RequestError;
use crate::http::json_response;
use crate::metrics::Route;
use crate::state::{AppState, RequestContext};

const FILE_PREFIX: &str = "file-";
const BATCH_PREFIX: &str = "batch_";
const MIN_LIFETIME_SECS: u64 = 3_600;

pub(crate) fn routes() -> Router<Arc<AppState>> {
    use MethodFilter as Method;

    let file = |method, handler| serve(method, Route::Files, handler);
    let batch = |method, handler| serve(method, Route::Batches, handler);
    Router::new()
        .route(
            "/v1/files",
            file(Method::POST, |call| Box::pin(files::create(call)))
                .merge(file(Method::GET, |call| Box::pin(files::list(call)))),
        )
        .route(
            "/v1/files/{id}",
            file(Method::GET, |call| Box::pin(files::retrieve(call)))
                .merge(file(Method::DELETE, |call| Box::pin(files::delete(call)))),
        )
        .route(
            "/v1/files/{id}/content",
            file(Method::GET, |call| Box::pin(files::content(call))),
        )
        .route(
            "/v1/batches",
            batch(Method::POST, |call| Box::pin(jobs::create(call)))
                .merge(batch(Method::GET, |call| Box::pin(jobs::list(call)))),
        )
        .route(
            "/v1/batches/{id}",
            batch(Method::GET, |call| Box::pin(jobs::retrieve(call))),
        )
        .route(
            "/v1/batches/{id}/cancel",
            batch(Method::POST, |call| Box::pin(jobs::cancel(call))),
        )
}

/// An admitted request to one of the routes.
struct Call<'a> {
    app: &'a AppState,
    batches: &'a Batches,
    caller: Caller,
    permit: &'a mut AdmissionPermit,
    request: Request<Body>,
}

enum Reply {
    Document(Value),
    Download(files::Download),
}

type Handler = for<'a> fn(Call<'a>) -> BoxFuture<'a, Result<Reply, RequestError>>;

fn serve(method: MethodFilter, route: Route, handler: Handler) -> MethodRouter<Arc<AppState>> {
    let serve = move |State(app): State<Arc<AppState>>,
                      context: Extension<RequestContext>,
                      request| async move {
        let mut permit = app.admission.begin_request(route);
        let closed = permit.revoked();
        let reply = tokio::select! {
            reply = admit_and_handle(&app, &mut permit, request, handler) => reply,
            () = closed => Err(crate::error::HttpError::ShuttingDown.into()),
        };
        respond(reply, &context, permit)
    };
    on(method, serve)
}

async fn admit_and_handle(
    app: &AppState,
    permit: &mut AdmissionPermit,
    request: Request<Body>,
    handler: Handler,
) -> Result<Reply, RequestError> {
    // A joining node may learn of API keys only now.
    app.backend.wait_until_joined().await?;
    let caller = app.authenticate(request.headers())?;
    app.admit(permit, &caller, &request)?;

    let call = Call {
        app,
        batches: app.config.batches.as_ref().ok_or(BatchError::NoStore)?,
        caller,
        permit,
        request,
    };
    handler(call).await
}

fn respond(
    reply: Result<Reply, RequestError>,
    context: &RequestContext,
    permit: AdmissionPermit,
) -> Response {
    match reply {
        Ok(Reply::Document(document)) => json_response::ok(document.to_string().into(), permit),
        Ok(Reply::Download(download)) => download.into_response(context.record.clone(), permit),
        Err(error) => json_response::reject(&error, permit),
    }
}

impl Call<'_> {
    /// Returns the ID in `/v1/KIND/ID`.
    fn id(&self, prefix: &str) -> Option<Id> {
        parse_id(self.request.uri().path().split('/').nth(3)?, prefix)
    }

    fn parameter(&self, name: &str) -> Option<String> {
        let query = self.request.uri().query().unwrap_or_default();
        let mut pairs = url::form_urlencoded::parse(query.as_bytes());
        pairs.find_map(|(key, value)| (key == name).then(|| value.into_owned()))
    }

    fn page_query(
        &self,
        prefix: &str,
        default_limit: usize,
        max_limit: usize,
    ) -> Result<PageQuery, ValidationError> {
        let limit = self.parameter("limit");
        let limit = limit.map_or(Some(default_limit), |text| text.parse().ok());
        let limit = limit.filter(|limit| (1..=max_limit).contains(limit));

        let parse_cursor = |text: String| {
            parse_id(&text, prefix)
                .ok_or_else(|| invalid_value("after", "must be the ID of a listed entry"))
        };
        Ok(PageQuery {
            after: self.parameter("after").map(parse_cursor).transpose()?,
            limit: limit.ok_or_else(|| {
                invalid_value("limit", format!("must be between 1 and {max_limit}"))
            })?,
            is_ascending: match self.parameter("order").as_deref() {
                None | Some("desc") => false,
                Some("asc") => true,
                Some(_) => return Err(invalid_value("order", "must be \"asc\" or \"desc\"")),
            },
        })
    }
}

fn parse_id(text: &str, prefix: &str) -> Option<Id> {
    text.strip_prefix(prefix)?.parse().ok()
}

/// Validates `param.anchor` and `param.seconds`, and returns the file's lifetime in seconds.
fn parse_lifetime(
    param: &str,
    anchor: Option<&str>,
    seconds: Option<&str>,
) -> Result<u64, ValidationError> {
    if (anchor, seconds) == (None, None) {
        return Ok(MAX_LIFETIME_SECS);
    }
    if anchor != Some("created_at") {
        return Err(invalid_value(
            format!("{param}.anchor"),
            "must be \"created_at\"",
        ));
    }

    let seconds = seconds.and_then(|text| text.parse().ok());
    let seconds = seconds.filter(|secs| (MIN_LIFETIME_SECS..=MAX_LIFETIME_SECS).contains(secs));
    let rule = format!("must be between {MIN_LIFETIME_SECS} and {MAX_LIFETIME_SECS}");
    seconds.ok_or_else(|| invalid_value(format!("{param}.seconds"), rule))
}
