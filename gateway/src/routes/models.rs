//! `GET /v1/models` and `GET /v1/models/{id}`, from what this node knows.

use std::cmp::Reverse;
use std::sync::Arc;

use axum::extract::Path;
use axum::extract::State;
use axum::extract::rejection::PathRejection;
use axum::response::Response;
use bytes::BytesMut;
use hyper::HeaderMap;
use starling_protocol::model::ModelCard;

use crate::state::App;
use crate::state::buffer;
use crate::error::Fault;
use crate::metrics::Route;
use crate::openai::json_writer;
use crate::http::json_response;

/// All models that can be asked for now.
pub(crate) async fn list(State(app): State<Arc<App>>, headers: HeaderMap) -> Response {
    let ticket = app.admission.arrive(Route::Models);
    if let Err(fault) = app.authorize(&headers) {
        return json_response::refuse(&fault.into(), ticket);
    }
    let mut out = buffer();
    out.extend_from_slice(b"{\"object\":\"list\",\"data\":[");
    // Each model is listed once, with its longest context.
    let mut models = app.backend.models();
    models.sort_by_key(|served| (served.card.id.clone(), Reverse(served.card.context_length)));
    models.dedup_by(|a, b| a.card.id == b.card.id);
    for (index, served) in models.iter().enumerate() {
        if index > 0 {
            out.extend_from_slice(b",");
        }
        write(&mut out, &served.card);
    }
    out.extend_from_slice(b"]}");
    json_response::document(out.freeze(), ticket)
}

/// One of them. Slashes in its name may be written as they are or as `%2F`.
pub(crate) async fn one(
    State(app): State<Arc<App>>,
    name: Result<Path<String>, PathRejection>,
    headers: HeaderMap,
) -> Response {
    let ticket = app.admission.arrive(Route::Models);
    // A name that is not UTF-8 is nobody's, like the empty one.
    let name = name.map_or_else(|_| String::new(), |Path(name)| name);
    let card = app.authorize(&headers).map_err(Fault::from).and_then(|_| app.card(&name));
    match card {
        Ok(card) => {
            let mut out = buffer();
            write(&mut out, &card);
            json_response::document(out.freeze(), ticket)
        }
        Err(fault) => json_response::refuse(&fault, ticket),
    }
}

fn write(out: &mut BytesMut, card: &ModelCard) {
    out.extend_from_slice(b"{\"id\":");
    json_writer::string(out, card.id.as_str());
    // Models have no date here; clients want a number.
    out.extend_from_slice(b",\"object\":\"model\",\"created\":0,\"owned_by\":\"starling\",\"max_model_len\":");
    json_writer::integer(out, u64::from(card.context_length));
    out.extend_from_slice(b"}");
}
