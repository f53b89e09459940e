//! Serves a request that was translated to a chat or text completion.

use axum::response::Response;
use bytes::BytesMut;

use super::{ApiRequest, ReceivedRequest};
use crate::admit::admission::AdmissionPermit;
use crate::api::translate::Translation;
use crate::api::translate::field_paths::FieldPaths;
use crate::error::ApiError;
use crate::http::json_response;
use crate::state::{AppState, RequestContext};

pub(crate) async fn generate<R: ApiRequest>(
    app: &AppState,
    context: &RequestContext,
    mut permit: AdmissionPermit,
    mut received: ReceivedRequest,
    translation: Translation,
) -> Response {
    permit.retain_body(translation.body.len());
    permit.retain_until_drop(translation.adapter_bytes + translation.paths.heap_bytes());
    if let Err(error) = permit.set_memory(0) {
        return json_response::reject(&error.into(), permit);
    }
    received.body = translation.body;
    received.api_adapter = Some(translation.adapter);
    let response = Box::pin(received.generate::<R>(app, context, permit)).await;
    with_client_field_names(response, &translation.paths)
}

/// Rewrites an error response to name the field that the client sent.
pub(crate) fn with_client_field_names(mut response: Response, paths: &FieldPaths) -> Response {
    if let Some(error) = response.extensions_mut().get_mut::<ApiError>() {
        paths.rename(error);
        let mut body = BytesMut::new();
        error.write_json(&mut body);
        *response.body_mut() = body.freeze().into();
    }
    response
}
