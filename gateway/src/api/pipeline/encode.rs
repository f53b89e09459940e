//! Encode: takes parsed output, and gives the HTTP response in the client's API, as one JSON
//! document or as server-sent events.

use axum::response::Response;
use bytes::BytesMut;
use hyper::header::HeaderValue;
use starling_protocol::model::ModelVersion;
use starling_protocol::origin::ResponseOrigin;

use super::generate::FinishedRequest;
use crate::chat::encode::completion_writer::{ResponseMetadata, ResponseWriter};
use crate::chat::preprocessed::PreprocessedRequest;
use crate::chat::request::ResponseMode;
use crate::generate::encoder::{ApiAdapter, ResponseEncoder};
use crate::generate::output_stream::{FailedRequest, OutputStream, RequestMeta};
use crate::generate::sse;
use crate::http::json_response;
use crate::http::routing_headers::{DECISION_RECORD_HEADER, WEIGHTS_VERSION_HEADER};
use crate::state::{AppState, unix_time_secs};

/// The response header that names the model version.
pub(crate) const MODEL_VERSION_HEADER: &str = "x-starling-model-version";

/// Roughly how many times faster a byte is serialized than tokenized. Serialization runs on the
/// tokenizer pool, which measures job cost in bytes to tokenize.
pub(crate) const SERIALIZE_SPEEDUP: usize = 32;

/// Takes the request's fields that the response needs out of `job`.
pub(super) fn take_metadata(
    meta: RequestMeta<'_>,
    job: &mut PreprocessedRequest,
) -> ResponseMetadata {
    let params = &mut job.params;
    let tokenizer = job.tokenizer.as_ref();
    if let Some(id) = &params.request_id {
        (meta.context.record).update(|summary| summary.response_id = Some(id.clone()));
    }
    ResponseMetadata {
        request_id: meta.context.request_id,
        client_request_id: params.request_id.take(),
        output: params.output,
        created_s: unix_time_secs(),
        model: std::mem::take(&mut params.model),
        context_length: meta.context_length,
        kind: job.kind,
        logprobs: params.logprobs.is_some(),
        decoder: tokenizer.map(|tokenizer| tokenizer.decoder().clone()),
        tool_call_id_seed: rand::random(),
        sampling: params.sampling,
    }
}

/// Returns the encoder of the client's API.
pub(super) fn new_encoder(
    adapter: Option<&dyn ApiAdapter>,
    metadata: ResponseMetadata,
    mode: ResponseMode,
    num_choices: usize,
) -> Box<dyn ResponseEncoder> {
    let include_usage = matches!(mode, ResponseMode::Stream { include_usage } if include_usage);
    match adapter {
        Some(adapter) => adapter.encoder(metadata),
        None => Box::new(ResponseWriter::new(metadata, num_choices, include_usage)),
    }
}

/// Responds with an event for each delta of `stream`.
pub(super) fn events(
    app: &AppState,
    mut stream: OutputStream,
    encoder: Box<dyn ResponseEncoder>,
) -> Response {
    // No attempt follows one whose response has started.
    stream.release_body();
    sse::respond(stream, encoder, app.config.limits.sse_keep_alive)
}

/// Responds with one JSON document.
#[expect(clippy::result_large_err, reason = "the error returns the permit")]
pub(super) async fn document(
    app: &AppState,
    finished: FinishedRequest,
    mut encoder: Box<dyn ResponseEncoder>,
) -> Result<Response, FailedRequest> {
    let FinishedRequest {
        output,
        usage,
        decision_records,
        permit,
    } = finished;

    let estimated_bytes = permit.memory_bytes();
    let serialize = move || {
        let mut out = BytesMut::with_capacity(estimated_bytes);
        encoder.write_response(&mut out, output, &usage);
        out.freeze()
    };
    let cost = estimated_bytes / SERIALIZE_SPEEDUP;
    let mut response = match app.pool.run(permit.tenant(), cost, serialize).await {
        Ok(document) => json_response::ok(document, permit),
        Err(error) => return Err(FailedRequest { error, permit }),
    };

    // The JSON is all ASCII, including its node names, so it is always a valid header value.
    if let Some(value) = decision_records.and_then(|line| HeaderValue::try_from(line).ok()) {
        response.headers_mut().insert(DECISION_RECORD_HEADER, value);
    }
    Ok(response)
}

/// Names the model version and its weights in headers.
pub(super) fn announce_version(
    mut response: Response,
    version: ModelVersion,
    origin: &ResponseOrigin,
) -> Response {
    if let Ok(value) = HeaderValue::try_from(version.to_string()) {
        response.headers_mut().insert(MODEL_VERSION_HEADER, value);
    }
    announce_weights(response, origin)
}

/// Names the weights in a header, if a worker has accepted the request.
pub(crate) fn announce_weights(mut response: Response, origin: &ResponseOrigin) -> Response {
    if let Some(value) = origin.announce().map(HeaderValue::from) {
        response.headers_mut().insert(WEIGHTS_VERSION_HEADER, value);
    }
    response
}
