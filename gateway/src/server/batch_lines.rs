//! Serves the lines of batches through the gateway's routes, so that validation, records and usage
//! are those of any request.

use axum::response::Response;
use futures::future::BoxFuture;
use hyper::{Request, StatusCode};
use starling_batches::{LineExecutor, LineRequest, LineResponse, Submitter};
use starling_ids::ModelId;
use tower::ServiceExt as _;

use super::in_process::InProcessClient;
use crate::admit::auth::identity::Caller;
use crate::error::{ApiError, HttpError, RequestError};
use crate::state::REQUEST_ID_HEADER;

impl LineExecutor for InProcessClient {
    fn may_serve(&self, submitter: &Submitter, model: &str) -> bool {
        let backend = &self.app.backend;
        ModelId::new(model).is_ok_and(|id| {
            backend.awaits_first_model()
                || backend.is_known_model(&id)
                || backend.is_deployed(&id)
                || backend.resolve_alias(&id).is_some()
                || !backend.adapter_parents(model, &submitter.tenant).is_empty()
        })
    }

    fn execute(&self, line: LineRequest) -> BoxFuture<'static, LineResponse> {
        let caller = self.app.config.api_keys.find_tenant(&line.submitter.tenant);
        let Some(caller) = caller else {
            let error = RequestError::from(HttpError::Unauthorized).to_api_error();
            return Box::pin(read_response(error.to_response()));
        };

        // A rate limit shares out capacity that others want, and a batch takes none of that.
        let caller = Caller {
            min_priority: line.priority,
            tokens_per_minute: None,
            scopes: Vec::new(),
            cache_group: line.submitter.cache_group,
            key_name: line.submitter.key_name,
            ..caller
        };
        let request = Request::post(<&str>::from(line.endpoint))
            .extension(caller)
            .extension(line.until_routed)
            .body(axum::body::Body::from(line.body));
        let request = request.expect("an endpoint is a valid path");

        let router = self.router.clone();
        Box::pin(async move {
            let Ok(response) = router.oneshot(request).await;
            read_response(response).await
        })
    }
}

async fn read_response(response: Response) -> LineResponse {
    let (head, body) = response.into_parts();
    let request_id = head.headers.get(REQUEST_ID_HEADER);
    let request_id = request_id.and_then(|value| value.to_str().ok());
    let error = head
        .extensions
        .get::<ApiError>()
        .filter(|error| is_transient(error));

    LineResponse {
        status: head.status.as_u16(),
        request_id: request_id.unwrap_or_default().to_owned(),
        // A document is already in memory, so reading it cannot fail.
        body: axum::body::to_bytes(body, usize::MAX)
            .await
            .unwrap_or_default(),
        transient_error: error.map(|error| error.reason().to_owned()),
    }
}

/// The batch's model and its tenant's keys existed when it began, so either may only be restarting.
fn is_transient(error: &ApiError) -> bool {
    error.status.is_server_error()
        || error.status == StatusCode::TOO_MANY_REQUESTS
        || ["model_not_found", "invalid_api_key", "missing_key_file"].contains(&error.code)
}
