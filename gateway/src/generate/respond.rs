//! Runs a preprocessed request and writes its response, streaming or not.

use std::sync::Arc;

use axum::response::Response;
use bytes::BytesMut;
use hyper::header::HeaderValue;

use super::encoder::{ApiAdapter, ResponseEncoder};
use super::output_stream::{
    FailedRequest, OutputStream, OutputStreamParams, Postprocessing, RequestMeta,
};
use super::sse;
use crate::admit::admission::AdmissionPermit;
use crate::chat::codec::decoder::DecoderConfig;
use crate::chat::encode::completion_writer::{ResponseMetadata, ResponseWriter};
use crate::chat::preprocessed::{PreprocessedRequest, configure_postprocessing};
use crate::chat::request::ResponseMode;
use crate::http::json_response;
use crate::http::routing_headers::DECISION_RECORD_HEADER;
use crate::state::{AppState, unix_time_secs};

/// Candidate workers listed per routing decision in the response header. Kept low because proxies
/// limit headers to a few kilobytes.
const MAX_HEADER_CANDIDATES: usize = 3;

/// Roughly how many times faster a byte is serialized than tokenized. Serialization runs on the
/// tokenizer pool, which measures job cost in bytes to tokenize.
pub(crate) const SERIALIZE_SPEEDUP: usize = 32;

/// Sends the request to the workers and builds the response. On error, no event has been sent to
/// the client.
#[expect(clippy::result_large_err, reason = "the error returns the permit")]
pub(crate) async fn respond(
    app: &AppState,
    meta: RequestMeta<'_>,
    permit: AdmissionPermit,
    job: PreprocessedRequest,
) -> Result<Response, FailedRequest> {
    let postprocess = match &job.tokenizer {
        Some(tokenizer) => {
            let config = configure_postprocessing(tokenizer, &job.params, job.parser_config);
            Postprocessing::Gateway(Arc::new(config))
        }
        None => Postprocessing::Engine(DecoderConfig {
            stop_strings: job.params.stop_strings.into(),
            output: job.params.output,
            ends_calls_with_stop: job.ends_calls_with_stop,
        }),
    };

    let metadata = ResponseMetadata {
        request_id: meta.context.request_id,
        client_request_id: job.params.request_id,
        output: job.params.output,
        created_s: unix_time_secs(),
        model: job.params.model,
        context_length: meta.context_length,
        kind: job.kind,
        logprobs: job.params.logprobs.is_some(),
        decoder: job.tokenizer.map(|tokenizer| tokenizer.decoder().clone()),
        tool_call_id_seed: rand::random(),
        sampling: job.params.sampling,
    };

    let api_adapter = meta.api_adapter;
    let stream_params = OutputStreamParams {
        app,
        meta,
        kind: job.kind,
        prompt_field: job.prompt_field,
        structured_output_field: job.params.structured_output.map(|output| output.field),
        postprocess,
        prompt_outputs: job.prompt_outputs,
        streaming: matches!(job.params.response_mode, ResponseMode::Stream { .. }),
    };
    let mut stream = OutputStream::start(permit, stream_params, job.specs).await?;

    let mode = job.params.response_mode;
    // A server compiles a grammar only after its worker has accepted the request.
    if mode != ResponseMode::Unary
        && api_adapter.is_some_and(ApiAdapter::may_revise_constraint)
        && let Err(error) = stream.wait_for_output().await
    {
        let permit = stream.into_permit();
        return Err(FailedRequest { error, permit });
    }

    let include_usage = matches!(mode, ResponseMode::Stream { include_usage } if include_usage);
    let encoder = match api_adapter {
        Some(adapter) => adapter.encoder(metadata),
        None => Box::new(ResponseWriter::new(
            metadata,
            stream.num_choices(),
            include_usage,
        )),
    };

    if mode == ResponseMode::Unary {
        return respond_unary(app, stream, encoder).await;
    }

    stream.release_body();
    let keep_alive = app.config.limits.sse_keep_alive;
    Ok(sse::respond(stream, encoder, keep_alive))
}

#[expect(clippy::result_large_err, reason = "the error returns the permit")]
async fn respond_unary(
    app: &AppState,
    mut stream: OutputStream,
    mut encoder: Box<dyn ResponseEncoder>,
) -> Result<Response, FailedRequest> {
    let output = stream.collect().await;

    stream.record_end(None);
    let usage = stream.usage();
    let decision_records = stream.decision_records(MAX_HEADER_CANDIDATES);
    let permit = stream.into_permit();
    let output = match output {
        Ok(output) => output,
        Err(error) => return Err(FailedRequest { error, permit }),
    };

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
