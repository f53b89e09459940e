//! `GET /openapi.json`: the OpenAPI document.
//!
//! The document is maintained by hand, because requests are not parsed with derived types. A unit
//! test compares its operations with the router, and `make test-clients` checks responses against
//! its schemas.

use axum::response::IntoResponse;

use crate::error::JSON_CONTENT_TYPE;

pub(crate) async fn document() -> impl IntoResponse {
    ([JSON_CONTENT_TYPE], include_str!("openapi.json"))
}
