//! The engines' APIs for token IDs: `/tokenize` and `/detokenize`, and vLLM's
//! `/inference/v1/generate` and SGLang's `/generate`, through which trainers send token IDs. The
//! latter two are translated to text completions, so they work with any engine.

mod builder;
mod generate;
mod inference;
pub(crate) mod tokenize;

use std::sync::Arc;

use axum::body::Body;
use axum::extract::State;
use axum::response::Response;
use axum::routing::post;
use axum::{Extension, Router};
use hyper::Request;
use starling_protocol::generate::GenerateError;

use crate::api::dispatch::{ReceivedRequest, translated};
use crate::api::models;
use crate::api::translate::{Result, Translation};
use crate::chat::request::CompletionRequest;
use crate::chat::validate::ValidationError;
use crate::chat::validate::json_parser::ValueBudget;
use crate::http::json_response;
use crate::metrics::Route;
use crate::state::{AppState, RequestContext};

/// Takes the body, its limit, and the model for a request that names none.
type Translate = fn(&[u8], ValueBudget, Option<String>) -> Result<Translation>;

pub(crate) fn routes() -> Router<Arc<AppState>> {
    let handler = |translate: Translate| {
        post(move |app, context, request| serve(app, context, request, translate))
    };
    Router::new()
        .route("/inference/v1/generate", handler(inference::translate))
        .route("/generate", handler(generate::translate))
}

async fn serve(
    State(app): State<Arc<AppState>>,
    Extension(context): Extension<RequestContext>,
    request: Request<Body>,
    translate: Translate,
) -> Response {
    let mut permit = app.admission.begin_request(Route::Generate);
    let arrived_at = permit.arrived_at();

    let receiving = async {
        let received = ReceivedRequest::receive(&app, &mut permit, request).await?;
        let body = received.body.clone();
        let budget = ValueBudget::new(app.config.limits.request.max_json_values);
        let model = models::sole_model(&app).ok();
        let is_unserved = model.is_none() && app.backend.models().is_empty();

        let job = move || translate(&body, budget, model);
        let translating = app.pool.run(permit.tenant(), permit.body_bytes(), job);
        match translating.await? {
            Ok(translation) => Ok((received, translation)),
            // A client that never names its model must retry while the workers restart.
            Err(ValidationError::Missing(field)) if field == "model" && is_unserved => {
                Err(GenerateError::Unavailable(
                    "no model has a worker; retry, or set `model`".to_owned(),
                )
                .into())
            }
            Err(error) => Err(error.into()),
        }
    };

    match app.with_timeout(arrived_at, receiving).await {
        Ok((received, translation)) => {
            translated::generate::<CompletionRequest>(&app, &context, permit, received, translation)
                .await
        }
        Err(error) => json_response::reject(&error, permit),
    }
}
