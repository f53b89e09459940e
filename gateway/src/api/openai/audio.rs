//! `POST /v1/audio/transcriptions` and `POST /v1/audio/translations`.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use axum::Extension;
use axum::body::Body;
use axum::extract::State;
use axum::response::Response;
use axum::routing::MethodRouter;
use bytes::{Bytes, BytesMut};
use futures::{TryStreamExt, stream};
use hyper::Request;
use hyper::header::{CONTENT_TYPE, HeaderValue};
use starling_protocol::generate::{GenerateError, NO_DEADLINE};
use starling_protocol::generate_call::GenerateCall;
use starling_protocol::pass_through::{DOCUMENT_CHUNK_BYTES, EngineApi};
use tokio::time::{Instant, timeout, timeout_at};

use super::unary;
use crate::admit::admission::AdmissionPermit;
use crate::api::pass_through::audio::AudioRequest;
use crate::api::pass_through::request::body_bytes;
use crate::api::pipeline::admit::{ReceivedRequest, resolve_model};
use crate::api::pipeline::encode::announce_weights;
use crate::error::{HttpError, RequestError};
use crate::generate::call::build_call;
use crate::generate::sse;
use crate::http::keep_alive::WaitingChunks;
use crate::http::request_record::{Interruption, RecordHandle};
use crate::http::{json_response, rate_limit_headers};
use crate::metrics::{Route, StatusClass};
use crate::state::{AppState, RequestContext};
use crate::{GenerationStream, RequestIdentity};

/// Serves `POST` requests for `api`, and counts them under `route`.
pub(crate) fn post(route: Route, api: EngineApi) -> MethodRouter<Arc<AppState>> {
    axum::routing::post(move |app, context, request| serve(app, context, request, route, api))
}

/// A request that is ready to be routed.
struct AudioCall {
    call: GenerateCall,
    identity: RequestIdentity,
    /// The client's name for the model.
    name: String,
    is_streaming: bool,
    /// The client's deadline or the total timeout, counted from the request's arrival.
    limit: Option<Duration>,
}

async fn serve(
    State(app): State<Arc<AppState>>,
    Extension(context): Extension<RequestContext>,
    request: Request<Body>,
    route: Route,
    api: EngineApi,
) -> Response {
    let mut permit = app.admission.begin_request(route);
    let audio = match prepare(&app, &context, &mut permit, request, api).await {
        Ok(audio) => audio,
        Err(error) => return json_response::reject(&error, permit),
    };

    let identity = audio.identity.clone();
    let origin = audio.call.origin.clone();
    let mut response = if audio.is_streaming {
        respond_streaming(&app, context.record.clone(), permit, audio).await
    } else {
        respond_unary(&app, permit, audio).await
    };
    if let Some(status) = app.backend.rate_limit_status(&identity) {
        rate_limit_headers::insert(response.headers_mut(), status);
    }
    announce_weights(response, &origin)
}

async fn prepare(
    app: &AppState,
    context: &RequestContext,
    permit: &mut AdmissionPermit,
    mut request: Request<Body>,
    api: EngineApi,
) -> Result<AudioCall, RequestError> {
    let arrived_at = permit.arrived_at();
    // The body reader would reject this content type, because it is not JSON.
    let content_type = request.headers_mut().remove(CONTENT_TYPE);
    let receiving = ReceivedRequest::receive(app, permit, request);
    let ReceivedRequest {
        caller,
        mut routing,
        body,
        priority,
        ..
    } = app.with_timeout(arrived_at, receiving).await?;
    let identity = caller.request_identity(priority, None)?;

    let boundary = parse_boundary(content_type)?;
    let cost = body.len();
    // The parsed fields and the rebuilt form are copies of the body.
    permit.set_memory(2 * cost)?;
    let job = move || AudioRequest::parse(api, body, boundary);
    let parsing = app.pool.run(permit.tenant(), cost, job);
    let mut audio = app.with_timeout(arrived_at, parsing).await??;
    permit.release_body();
    if audio.is_streaming {
        context.declare_stream(Box::new(WaitingChunks));
    }

    let name = std::mem::take(&mut audio.model);
    let model = resolve_model(app, context, permit, &name, &mut routing).await?;
    let card = unary::select_version(app, &model, &routing, api)?;
    permit.set_model(&model);

    let is_streaming = audio.is_streaming;
    let cache_salt = caller.cache_salt(audio.cache_salt.as_deref());
    let mut spec = audio.into_spec(&card);
    spec.cache_salt = cache_salt;
    permit.set_memory(body_bytes(&spec))?;

    let limits = [routing.timeouts.deadline, app.config.request_timeout];
    Ok(AudioCall {
        call: build_call(
            app,
            context,
            permit,
            &identity,
            &routing,
            spec,
            is_streaming,
        ),
        identity,
        name,
        is_streaming,
        limit: limits.into_iter().flatten().min(),
    })
}

pub(crate) fn parse_boundary(content_type: Option<HeaderValue>) -> Result<String, HttpError> {
    let boundary = content_type.and_then(|value| multer::parse_boundary(value.to_str().ok()?).ok());
    boundary.ok_or_else(|| HttpError::InvalidHeader {
        name: CONTENT_TYPE.to_string(),
        rule: "must be multipart/form-data with a boundary".to_owned(),
    })
}

async fn respond_unary(app: &AppState, mut permit: AdmissionPermit, audio: AudioCall) -> Response {
    let arrived_at = permit.arrived_at();
    let fetching = unary::fetch_document(app, &mut permit, audio.call, &audio.name);
    let transcript = match app.with_deadline(arrived_at, audio.limit, fetching).await {
        Ok(transcript) => transcript.bytes,
        Err(error) => return json_response::reject(&error, permit),
    };

    // Some engines answer the formats `text`, `srt` and `vtt` in plain text.
    let is_json = transcript.starts_with(b"{");
    let mut response = json_response::ok(transcript.into(), permit);
    if !is_json {
        let plain_text = HeaderValue::from_static("text/plain; charset=utf-8");
        response.headers_mut().insert(CONTENT_TYPE, plain_text);
    }
    response
}

async fn respond_streaming(
    app: &AppState,
    record: RecordHandle,
    permit: AdmissionPermit,
    audio: AudioCall,
) -> Response {
    let starting = unary::start_call(app, audio.call, &audio.name);
    let arrived_at = permit.arrived_at();
    let frames = match app.with_deadline(arrived_at, audio.limit, starting).await {
        Ok(frames) => frames,
        Err(error) => return json_response::reject(&error, permit),
    };

    // This outcome stands if the body is dropped before its end.
    record.update(|summary| summary.interruption = Some(Interruption::Disconnected));
    let transcript = TranscriptStream {
        frames,
        pending: BytesMut::new(),
        name: audio.name,
        idle_timeout: app.config.stream_idle_timeout,
        expiry: (arrived_at + audio.limit.unwrap_or(NO_DEADLINE)).into(),
        has_ended: false,
        record,
        permit,
    };
    let events = stream::unfold(Box::new(transcript), |mut transcript| async move {
        let bytes = transcript.next_write().await?;
        Some((Ok::<_, Infallible>(bytes), transcript))
    });
    sse::event_stream_response(Body::from_stream(events))
}

/// Relays an engine's server-sent events. Dropping it cancels the request.
struct TranscriptStream {
    frames: GenerationStream,
    /// The start of a line whose end has not arrived.
    pending: BytesMut,
    name: String,
    idle_timeout: Duration,
    expiry: Instant,
    has_ended: bool,
    record: RecordHandle,
    permit: AdmissionPermit,
}

impl TranscriptStream {
    /// Returns the next bytes of the response. A failure becomes its last event.
    async fn next_write(&mut self) -> Option<Bytes> {
        if self.has_ended {
            return None;
        }

        let lines = tokio::select! {
            () = self.permit.revoked() => Err(HttpError::ShuttingDown.into()),
            lines = timeout_at(self.expiry, self.next_lines()) => {
                lines.unwrap_or(Err(GenerateError::Deadline.into()))
            }
        };
        match lines {
            Ok(Some(lines)) => Some(rename_in_events(&lines, &self.name)),
            Ok(None) => {
                self.permit.set_outcome(StatusClass::Ok);
                self.record.update(|summary| summary.interruption = None);
                None
            }
            Err(error) => {
                let error = error.to_api_error();
                self.permit
                    .set_outcome(StatusClass::from_status(error.status.as_u16()));
                self.has_ended = true;
                self.record
                    .update(|summary| summary.interruption = Some((&error).into()));

                // The first line break ends an event that the failure may have interrupted.
                let mut event = BytesMut::from("\n");
                error.write_event(&mut event);
                Some(event.freeze())
            }
        }
    }

    /// Waits for one or more complete lines.
    async fn next_lines(&mut self) -> Result<Option<BytesMut>, RequestError> {
        loop {
            let next = timeout(self.idle_timeout, self.frames.try_next()).await;
            let Some(frame) = next.map_err(|_| RequestError::StreamIdle(self.idle_timeout))??
            else {
                return if self.pending.is_empty() {
                    Ok(None)
                } else {
                    Err(unary::malformed_response())
                };
            };

            let bytes = frame.parsed.unwrap_or_default().document;
            self.pending.extend_from_slice(&bytes);
            if let Some(last) = self.pending.iter().rposition(|byte| *byte == b'\n') {
                return Ok(Some(self.pending.split_to(last + 1)));
            }
            if self.pending.len() > DOCUMENT_CHUNK_BYTES {
                return Err(unary::malformed_response());
            }
        }
    }
}

/// Replaces the engine's name for the model in each line that holds a JSON object.
fn rename_in_events(lines: &[u8], name: &str) -> Bytes {
    let mut out = Vec::with_capacity(lines.len());
    for line in lines.split_inclusive(|byte| *byte == b'\n') {
        let data = line
            .strip_prefix(b"data: ")
            .filter(|data| data.starts_with(b"{"));
        match data.and_then(|data| unary::rename_model(data.to_vec(), name).ok()) {
            Some((event, _)) => out.extend([b"data: ".as_slice(), &event, b"\n"].concat()),
            None => out.extend_from_slice(line),
        }
    }
    out.into()
}
