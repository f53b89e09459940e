//! `GET /v1/models` and `GET /v1/models/{id}`, served from local state.

use std::cmp::Reverse;
use std::sync::Arc;

use axum::extract::rejection::PathRejection;
use axum::extract::{Path, State};
use axum::response::Response;
use bytes::BytesMut;
use hyper::HeaderMap;
use starling_protocol::model::ModelCard;

use crate::http::json_response;
use crate::metrics::Route;
use crate::openai::json_writer;
use crate::openai::response::write_comma_separated;
use crate::state::{AppState, response_buffer};

/// Lists the routable models.
pub(crate) async fn list(State(app): State<Arc<AppState>>, headers: HeaderMap) -> Response {
    let permit = app.admission.begin_request(Route::Models);
    if let Err(error) = app.authenticate(&headers) {
        return json_response::reject(&error.into(), permit);
    }
    let mut out = response_buffer();
    out.extend_from_slice(b"{\"object\":\"list\",\"data\":[");
    // A model may be served in several versions. List it once, with the longest context length
    // among them.
    let mut models = app.backend.models();
    models.sort_by_key(|served| (served.card.id.clone(), Reverse(served.card.context_length)));
    models.dedup_by(|a, b| a.card.id == b.card.id);
    let cards = models.iter().map(|served| &served.card);
    write_comma_separated(&mut out, cards, write_model);
    out.extend_from_slice(b"]}");
    json_response::ok(out.freeze(), permit)
}

/// Returns one model. Slashes in its name may be literal or `%2F`.
pub(crate) async fn retrieve(
    State(app): State<Arc<AppState>>,
    name: Result<Path<String>, PathRejection>,
    headers: HeaderMap,
) -> Response {
    let permit = app.admission.begin_request(Route::Models);
    // A name that is not UTF-8 is rejected like an empty one.
    let name = name.map_or_else(|_| String::new(), |Path(name)| name);
    if let Err(error) = app.authenticate(&headers) {
        return json_response::reject(&error.into(), permit);
    }
    match app.model_card(&name) {
        Ok(card) => {
            let mut out = response_buffer();
            write_model(&mut out, &card);
            json_response::ok(out.freeze(), permit)
        }
        Err(error) => json_response::reject(&error, permit),
    }
}

fn write_model(out: &mut BytesMut, card: &ModelCard) {
    out.extend_from_slice(b"{\"id\":");
    json_writer::write_string(out, card.id.as_str());
    // Models have no creation time, but clients require the field.
    out.extend_from_slice(
        b",\"object\":\"model\",\"created\":0,\"owned_by\":\"starling\",\"max_model_len\":",
    );
    json_writer::write_integer(out, u64::from(card.context_length));
    out.extend_from_slice(b"}");
}
