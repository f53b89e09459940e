//! The engines' APIs for token IDs: `/tokenize` and `/detokenize`, and vLLM's
//! `/inference/v1/generate` and SGLang's `/generate`, through which trainers send token IDs. The
//! latter two are parsed into text completions, so they work with any engine.

mod builder;
mod generate;
mod inference;
pub(crate) mod tokenize;

use std::sync::Arc;

use axum::Router;
use axum::routing::post;
use bytes::Bytes;
use starling_protocol::generate::GenerateError;

use crate::RequestLimits;
use crate::api::pipeline::source::{ApiRequest, BodyParser};
use crate::api::{models, pipeline};
use crate::chat::validate::ValidationError;
use crate::error::RequestError;
use crate::metrics::Route;
use crate::state::AppState;

/// Takes the body, its limits, and the model for a request that names none.
type Translate = fn(&[u8], &RequestLimits, Option<String>) -> Result<ApiRequest, RequestError>;

pub(crate) fn routes() -> Router<Arc<AppState>> {
    let handler = |translate: Translate| {
        let parser = move |app: &AppState, body: Bytes| new_parser(app, body, translate);
        post(move |app, context, request| {
            pipeline::serve(app, context, request, Route::Generate, parser)
        })
    };
    Router::new()
        .route("/inference/v1/generate", handler(inference::translate))
        .route("/generate", handler(generate::translate))
}

fn new_parser(app: &AppState, body: Bytes, translate: Translate) -> BodyParser {
    let limits = app.config.limits.request;
    let model = models::sole_model(app).ok();
    let is_unserved = model.is_none() && app.backend.models().is_empty();

    BodyParser::new(body.len(), move || {
        match translate(&body, &limits, model.clone()) {
            // A client that never names its model must retry while the workers restart.
            Err(RequestError::Validation(ValidationError::Missing(field)))
                if field == "model" && is_unserved =>
            {
                let message = "no model has a worker; retry, or set `model`".to_owned();
                Err(GenerateError::Unavailable(message).into())
            }
            result => result,
        }
    })
}
