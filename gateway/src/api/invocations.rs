//! `POST /invocations`, the single inference path that Amazon SageMaker calls.

use std::sync::Arc;

use axum::Extension;
use axum::body::Body;
use axum::extract::State;
use axum::response::Response;
use hyper::Request;
use serde::Deserialize;
use serde::de::IgnoredAny;

use super::dispatch::ReceivedRequest;
use crate::chat::request::{ChatRequest, CompletionRequest};
use crate::http::json_response;
use crate::metrics::Route;
use crate::state::{AppState, RequestContext};

#[derive(Deserialize)]
struct BodyShape {
    prompt: Option<IgnoredAny>,
}

/// Serves a text completion if the body has a `prompt`, and otherwise a chat completion.
pub(crate) async fn invoke(
    State(app): State<Arc<AppState>>,
    Extension(context): Extension<RequestContext>,
    request: Request<Body>,
) -> Response {
    let mut permit = app.admission.begin_request(Route::Invocations);
    let arrived_at = permit.arrived_at();

    let receiving = async {
        let received = ReceivedRequest::receive(&app, &mut permit, request).await?;
        let body = received.body.clone();
        let job = move || {
            serde_json::from_slice(&body).is_ok_and(|shape: BodyShape| shape.prompt.is_some())
        };
        let has_prompt = app
            .pool
            .run(permit.tenant(), permit.body_bytes(), job)
            .await?;
        Ok((received, has_prompt))
    };

    match app.with_timeout(arrived_at, receiving).await {
        Ok((received, true)) => {
            Box::pin(received.generate::<CompletionRequest>(&app, &context, permit)).await
        }
        Ok((received, false)) => {
            Box::pin(received.generate::<ChatRequest>(&app, &context, permit)).await
        }
        Err(error) => json_response::reject(&error, permit),
    }
}
