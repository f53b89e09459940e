//! Serves generation requests that arrive from cluster members instead of over HTTP. They pass
//! through the same router, so admission, limits, metrics and logs apply.

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::body::Body;
use axum::response::Response;
use bytes::Bytes;
use futures::stream::BoxStream;
use futures::{StreamExt, TryStreamExt, stream};
use hyper::Request;
use hyper::header::CONTENT_TYPE;
use serde_json::Value;
use starling_ids::baggage::Baggage;
use starling_protocol::generate::GenerateError;
use tower::ServiceExt as _;

use crate::admit::auth::identity::PRIORITY_HEADER;
use crate::api::pipeline::encode::MODEL_VERSION_HEADER;
use crate::chat::request::session::normalize_name;
use crate::chat::validate::invalid_value;
use crate::error::{ApiError, JSON_CONTENT_TYPE, RequestError};
use crate::generate::sse::split_events;
use crate::http::timeout_headers::TIMEOUT_HEADER;
use crate::state::AppState;

/// A request from a cluster member, which is trusted to name its tenant.
#[derive(derive_more::Debug)]
pub struct InProcessRequest {
    /// The route, such as `/v1/chat/completions`.
    pub path: &'static str,
    /// The JSON body.
    #[debug(skip)]
    pub body: Bytes,
    /// A tenant of the API keys, or empty.
    pub tenant: String,
    /// Scheduling priority. Zero selects the tenant's default.
    pub priority: i32,
    /// The caller's name for the session.
    pub session: Option<String>,
    /// Time until the caller's deadline.
    pub time_left: Duration,
    /// The W3C `traceparent`.
    pub trace_parent: Option<String>,
    /// The W3C baggage.
    pub baggage: Baggage,
}

/// A response document, or the chunks of a stream. Each has the added field `model_version`.
pub type InProcessResponse = BoxStream<'static, Result<Value, ApiError>>;

/// Calls a gateway from its own process. Cheap to clone.
#[derive(Clone)]
pub struct InProcessClient {
    pub(crate) app: Arc<AppState>,
    pub(crate) router: Router,
}

impl InProcessClient {
    /// Resolves when an HTTP client would have the status.
    pub async fn call(&self, request: InProcessRequest) -> Result<InProcessResponse, ApiError> {
        let request = self
            .to_http(request)
            .map_err(|error| error.to_api_error())?;
        let Ok(response) = self.router.clone().oneshot(request).await;
        match response.extensions().get::<ApiError>() {
            Some(error) => Err(error.clone()),
            None => Ok(parse_response(response)),
        }
    }

    fn to_http(&self, request: InProcessRequest) -> Result<Request<Body>, RequestError> {
        let caller = self.app.config.api_keys.find_tenant(&request.tenant);
        let rule = "must be empty or the tenant of an API key, of at most 64 visible characters";
        let caller = caller.ok_or_else(|| invalid_value("tenant", rule))?;

        let session = request
            .session
            .and_then(|name| normalize_name(name.as_bytes()));
        let priority = (request.priority != 0).then(|| request.priority.to_string());
        let timeout_ms = request.time_left.as_millis().max(1);
        let headers = [
            (self.app.config.session_header.as_str(), session),
            (PRIORITY_HEADER, priority),
            (TIMEOUT_HEADER, Some(timeout_ms.to_string())),
            ("traceparent", request.trace_parent),
            (
                "baggage",
                Some(request.baggage.to_header()).filter(|text| !text.is_empty()),
            ),
        ];

        let mut builder = Request::post(request.path).extension(caller);
        for (name, value) in headers {
            if let Some(value) = value {
                builder = builder.header(name, value);
            }
        }
        let built = builder.body(request.body.into());
        Ok(built.map_err(|_| invalid_value("traceparent", "must be ASCII text"))?)
    }
}

fn parse_response(response: Response) -> InProcessResponse {
    let headers = response.headers();
    let is_stream = headers.get(CONTENT_TYPE) != Some(&JSON_CONTENT_TYPE.1);
    let version = headers
        .get(MODEL_VERSION_HEADER)
        .and_then(|value| value.to_str().ok());
    let version = Value::from(version.unwrap_or_default());

    // The gateway writes a document, and each event, within one chunk.
    let split = move |chunk: Bytes| {
        let documents: Vec<_> = if is_stream {
            split_events(&chunk).filter_map(event_data).collect()
        } else {
            vec![chunk]
        };
        stream::iter(documents).map(Ok::<_, ApiError>)
    };
    let parse = move |json: Bytes| {
        let mut document: Value = serde_json::from_slice(&json).map_err(internal)?;
        if let Some(message) = document["error"]["message"].as_str() {
            return Err(internal(message));
        }
        document["model_version"] = version.clone();
        Ok(document)
    };

    let chunks = response.into_body().into_data_stream().map_err(internal);
    let documents = chunks.map_ok(split).try_flatten();
    documents.map(move |json| parse(json?)).boxed()
}

fn event_data(event: Bytes) -> Option<Bytes> {
    let data = event.strip_prefix(b"data: ")?;
    data.starts_with(b"{").then(|| event.slice_ref(data))
}

fn internal(message: impl ToString) -> ApiError {
    let error = RequestError::from(GenerateError::Internal(message.to_string()));
    error.to_api_error()
}
